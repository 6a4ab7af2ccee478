"""Describes optax's optimizers and schedules, without importing optax.

That import would load JAX, and make checking a file slow. Start with `signatures.py`,
which reads the functions' arguments from `signatures.json`, and adds their valid ranges
from `ranges.py`. `check_call.py` checks a user's call against them. `traits.py` says
which optimizers restrict how training is distributed, and `varied.py` which of their
numbers can change without another compilation.
"""
