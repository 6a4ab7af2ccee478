"""Recomputes multi-process (island) runs in NumPy from their event logs."""
