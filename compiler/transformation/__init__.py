"""Replica averaging as optax transformations, for hand-written training loops.

The factories are published as `diamond.exchange`. The ones in `gradients` run before
the optimizer and can be chained with it. The ones in `parameters` run after
`optax.apply_updates`. All must be applied inside `jax.shard_map`.
"""
