"""Simulates the patterns of communication: all-reduce, parameter server and gossip.

Start reading at `registry.py`, which selects the module for a pattern. `gossip.py`
takes its graphs from `topologies.py`. `adasum.py`, `majority.py` and `robust.py`
replace the mean of an all-reduce with another reduction, and `masked.py` quantizes it
for secure aggregation. Each module's docstring states its equations.
"""
