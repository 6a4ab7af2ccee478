"""Exchanges: algorithms that synchronize model replicas along one mesh axis."""
