"""Consistency rules: synchronous, stale and periodic synchronization of replicas."""
