"""Writes the report of `diamondc explain`, which says what a run will do and cost.

The report is made from the *plan*, the compiler's intermediate representation, so
nothing is run. Start with `explain.py`, which has the sections on the mesh, the
communication and the memory. `explain_stages.py` adds a pipeline's schedule, and
`explain_offload.py` the copies to and from host memory. If the user has described the
hardware, `explain_runs.py` then predicts the time and the price of the run, and
`interruptions.py` the time that failing hosts cost.
"""
