"""What a run does with its held-out examples besides computing their metrics.

`evaluations.py` chooses the best checkpoint, and decides when to stop early.
`site_metrics.py` evaluates at sites that keep their examples, and adds up their sums.
The area under the ROC curve is no such sum, so `binned_auroc.py` has each site count
its scores in bins, which `bins.py` pools so that no small count leaves.
"""
