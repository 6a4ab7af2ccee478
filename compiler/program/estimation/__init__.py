"""Estimates a step's operations and memory from its trace, without compiling it.

Start with `estimates.py`, which adds them to a plan. `abstract_step.py` traces the
step, `count_work.py` counts its operations, and `liveness.py` finds its peak memory.
"""
