"""The area under the ROC curve of the fitted rows, from counts in bins of scores."""

import numpy as np

from diamond.runtime.sums.bins import NUM_SCORE_BINS, bound_auroc, count_by_label
from diamond.runtime.sums.contract import Arrays, StudyRows
from diamond.runtime.sums.linear_model import LinearModel


def count_scores(model: LinearModel, params: Arrays, rows: StudyRows) -> Arrays:
    """Returns `[ends, classes, bins]` for all rows of a site."""
    _, (scores,) = model.make_design(params, rows)
    # Bins are equal in the probability that classes of one size would give a row.
    chances = (1 + np.tanh((scores - params["log_odds"]) / 2)) / 2
    bins = np.minimum(chances * NUM_SCORE_BINS, NUM_SCORE_BINS - 1).astype(int)
    labels = np.where(rows.weights > 0, rows.y, -1)
    return {"binned_scores": count_by_label(bins, labels, rows.min_rows, rows.weights)}


def find_auroc(model: LinearModel, params: Arrays, totals: Arrays) -> Arrays:
    """Returns the area, and how far it may be from that of the exact scores."""
    return {"auroc": bound_auroc(totals["binned_scores"])}
