"""Writes the report of `diamondc explain`, which says what a run will do and cost.

The report is made from the *plan*, the compiler's intermediate representation, so
nothing is run. Start with `explain.py`, which has the sections on the mesh, the
communication and the memory. `explain_offload.py` adds those on state in host memory.
If the user has described the hardware, `explain_runs.py` then predicts the time and the
price of the run, and `interruptions.py` the time that failing hosts cost.
"""
