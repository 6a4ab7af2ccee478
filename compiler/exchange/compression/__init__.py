"""Gradient compression: quantization, sparsification and low-rank approximation."""
