"""Causal attention on one device. `whole.py` defines it."""
