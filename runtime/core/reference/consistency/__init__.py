"""Simulates the consistency rules, which say what replicas exchange, and when.

`registry.py` selects a rule's module, whose docstring states its equations. Start
reading at `synchronous.py`, which is plain data parallelism, and then read `local.py`.
`outer.py`, `correction.py`, `periods.py`, `streaming.py` and `fragments.py` add the
options of `local`. `delays.py` and `versions.py` serve the rules with stale parameters.
"""
