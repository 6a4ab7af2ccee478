"""Differential privacy beside Opacus, and an audit with planted canaries."""
