"""Fits linear, logistic, Poisson and Cox regressions from statistics summed by site.

Start with `regression.py`. A model of `families.py` gives the sums of its loss and of
two derivatives, and `newton.py` takes a step with their totals. `closing.py` adds one
pass at the solution, and `regression_tables.py` writes the tables of the result.
`cox.py` does the same with the sums of `risk_sets.py`, and `design.py` derives the
features of any of them from a scheme's `terms`.
"""
