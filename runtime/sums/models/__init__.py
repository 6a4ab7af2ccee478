"""The models that learn by sums and are no regressions, with one module for each.

`kmeans.py` is the shortest, and shows how a model keeps `sums/contract.py`.
"""
