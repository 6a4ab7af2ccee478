"""The compiler: plans a training scheme, lowers it to JAX, and verifies the HLO."""
