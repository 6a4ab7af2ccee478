"""Writes the report of `diamondc explain`, which describes a run without training it.

Start with `explain_scheme` in `explanation.py`, which gathers the estimates of
`assembly/estimates/`. `sections.py` has the text on a replica that is one program, and
`json_report.py` has the same as data.
"""
