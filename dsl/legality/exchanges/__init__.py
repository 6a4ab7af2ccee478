"""Legality rules for a `replicas` block, one module for each topic."""
