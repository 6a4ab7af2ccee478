"""The time of a step, against PyTorch, hand-written JAX and other checkouts."""
