"""Isolates the code that depends on the JAX version, on XLA, or on the processor.

Nothing here knows a scheme or a plan. `compat/` is the folder to check when upgrading
JAX. `convolutions/` and `fused_update.py` make steps faster on CPUs.
`labels.py` names the operations of a trace for its readers.
"""
