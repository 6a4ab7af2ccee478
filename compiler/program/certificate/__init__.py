"""Checks that a compiled program sends exactly what the compiler has predicted.

The prediction is the *plan*, Diamond's intermediate representation, and the compiled
program is the optimized HLO that XLA prints. Start with `certify.py`, which takes these
steps:

1. `hlo.py` extracts the collectives from the HLO. `hlo_groups.py` finds their mesh
   axes, `hlo_module.py` how often they run, and `hlo_parts.py` separates those that XLA
   has merged.
2. `transfers.py` puts the collectives and the plan's messages into one form.
3. `certify.py` compares the totals, and returns a `Certificate` if they agree.
"""
