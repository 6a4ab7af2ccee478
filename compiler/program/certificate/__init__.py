"""Checks that a compiled program sends exactly what its plan says.

Start with `certify.py`. `hlo.py` extracts the collectives from the compiler's output,
and `transfers.py` puts those and the plan's messages into one form to compare them.
"""
