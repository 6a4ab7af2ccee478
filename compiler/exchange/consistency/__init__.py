"""Consistency rules: synchronous, stale and periodic exchanges between replicas."""
