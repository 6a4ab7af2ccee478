"""Combines the held-out metrics of several sites, and acts on a run's evaluations.

A *site* is one holder of data. `site_metrics.py` evaluates each site's examples where
they are, and adds up the sums of their metrics. The area under the ROC curve is no such
sum, so `binned_auroc.py` has each site count its scores in bins, which `bins.py` pools
so that no small count leaves the site. From the results, `evaluations.py` chooses the
best checkpoint and decides when to stop early. Start reading at `site_metrics.py`.
"""
