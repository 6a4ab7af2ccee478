"""Fits statistical models whose only use of the data is to sum over its rows.

A *site* is one holder of data, such as a hospital, whose rows must stay with it. A
regression needs only the gradient and the Hessian of its loss, which are sums over
rows, so sites can fit one model together by exchanging sums. A run repeats one *pass*
until the model says that it is done:

1. Each site cuts its rows into chunks, and adds up their statistics (`rows.py`).
2. An all-reduce adds the sites' sums, and gives every site the totals (`passes.py`).
3. Each site updates the parameters from those totals, with the same result.

Start with `tasks/sums_contract.py`, which says what a model must provide, and then read
`models/kmeans.py` as an example. `build.py` makes the model that a *scheme*, the user's
declaration of the run, asks for, and `method.py` hands it to the training loop.

`regressions/` has the linear, logistic, Poisson and Cox models, and `models/` has the
others. They share the arithmetic of `moments.py`, and get the names of their features
from `columns.py`. `joined.py` fits several models in the same passes, and `explain.py`
describes a run for `diamondc explain`.
"""
