"""Holds the models that learn by sums and are no regressions, one in each module.

Start with `kmeans.py`, which shows how a model provides what `tasks/sums_contract.py`
asks for. `describe.py` computes descriptive statistics, `kaplan_meier.py` survival
curves, `components.py` principal components, and `factors.py` a matrix factorization.
"""
