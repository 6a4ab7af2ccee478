"""The area under the ROC curve of the fitted rows, from counts in bins of their scores.

Bins leave the order of some pairs of rows open. Those count as ties, so the area errs
by at most half their share. Under a policy, a site joins neighbouring bins until each
has enough rows. It counts these rows at both ends of their range, to keep the bound.
"""

import numpy as np

from diamond.runtime.sums.bins import find_pool_ranges
from diamond.runtime.sums.contract import Arrays, FitError, StudyRows
from diamond.runtime.sums.linear_model import LinearModel

NUM_BINS = 512


def count_scores(model: LinearModel, params: Arrays, rows: StudyRows) -> Arrays:
    """Returns `[ends, classes, bins]` for all rows of a site."""
    _, (scores,) = model.make_design(params, rows)
    # Bins are equal in the probability that classes of one size would give a row.
    chances = (1 + np.tanh((scores - params["log_odds"]) / 2)) / 2
    bins = np.minimum(chances * NUM_BINS, NUM_BINS - 1).astype(int)
    counts = np.zeros((2, 2, NUM_BINS))
    for label in range(2):
        is_own = (rows.y == label) & (rows.weights > 0)
        own = bins[is_own]
        if 0 < len(own) < rows.min_rows:
            raise FitError(
                f"a site has fewer than the {rows.min_rows} rows of a class that its "
                "policy asks for behind a count: remove `auroc`"
            )
        for end, moved in enumerate(find_pool_ranges(own, rows.min_rows)):
            counts[end, label] = np.bincount(moved, rows.weights[is_own], NUM_BINS)
    return {"binned_scores": counts}


def find_auroc(model: LinearModel, params: Arrays, totals: Arrays) -> Arrays:
    """Returns the area, and how far it may be from that of the exact scores."""
    counts = totals["binned_scores"]
    lowest, highest = counts / counts.sum(-1, keepdims=True)
    right, wrong = (lowest[k, 1:] @ np.cumsum(highest[1 - k])[:-1] for k in (1, 0))
    return {"auroc": np.array([1 + right - wrong, max(1 - right - wrong, 0)]) / 2}
