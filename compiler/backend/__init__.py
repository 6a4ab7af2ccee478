"""Isolates the code that depends on the JAX version, on XLA, or on the processor.

Nothing here knows a scheme or a plan. `compat/` is the folder to check when upgrading
JAX. `labels.py` names the operations of a trace for its readers.
"""
