"""Steps that are written by hand in plain JAX, for `against_jax.py`."""
