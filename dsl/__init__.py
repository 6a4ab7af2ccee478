"""The front end: parses, checks and prints `.diamond` files without importing JAX."""
