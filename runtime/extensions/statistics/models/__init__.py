"""Holds the statistical models other than regressions, such as k-means and PCA.

Start with `kmeans.py`, which shows how a model provides what `tasks/sums_contract.py`
asks for. `describe.py` computes descriptive statistics, `kaplan_meier.py` survival
curves, `components.py` principal components, and `factors.py` a matrix factorization.
"""
