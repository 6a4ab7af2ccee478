"""The training step of one device, and its lowering to `shard_map` over the mesh."""
