"""Fits statistical models whose only use of the data is to sum over its rows.

A *site* is one holder of data, such as a hospital, whose rows must stay with it. A
regression needs only the gradient and the Hessian of its loss, which are sums over
rows, so sites can fit one model together by exchanging sums. A run repeats one *pass*
until the model says that it is done:

1. Each site cuts its rows into chunks, and adds up their statistics (`rows.py`).
2. An all-reduce adds the sites' sums, and gives every site the totals (`passes.py`).
3. Each site updates the parameters from those totals, with the same result.

Start with `contract.py`, which says what a model must provide, and then read
`kmeans.py` as an example. `build.py` makes the model that a *scheme*, the user's
declaration of the run, asks for.

The regressions are put together in `regression.py` and `cox.py`. `design.py` derives
their features, `linear_model.py` and `families.py` define the models, `newton.py` fits
them, `closing.py` adds robust errors, and `regression_tables.py` reports the result.
The other models are in `describe.py`, `kaplan_meier.py`, `components.py` and
`factors.py`.
"""
