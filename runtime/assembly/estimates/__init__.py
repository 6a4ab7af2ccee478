"""Estimates a run without training it: whether it fits, its time and its price."""
