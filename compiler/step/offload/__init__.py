"""Blocks in turn: a step whose state stays in host memory, as `train.offload` asks."""
