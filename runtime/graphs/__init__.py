"""PyTorch models as graphs of ATen operators, which JAX runs without PyTorch."""
