"""Drift corrections for local SGD on heterogeneous data."""
