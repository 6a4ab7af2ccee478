"""Adds a closing pass over the rows, for robust standard errors and the AUROC.

Robust standard errors stay valid if the model is wrong about the variance of the rows,
and clustered ones also if rows are correlated. They and the AUROC, the area under the
ROC curve, need the final coefficients, so their sums are taken once the regression has
converged. So are those of a Cox model's test of proportional hazards
(`proportionality.py`). Both kinds of errors come from the sandwich estimator:

    covariance = factor * H^-1 (sum_g s_g s_g^T) H^-1

H is the Hessian, and s_g the gradient of the loss of cluster g. A *cluster* is a set of
rows that may be correlated, such as one patient's visits. With `errors = clustered`,
rows that share a value in the table's `group` column form a cluster. With
`errors = robust`, each row is a cluster of its own.

The factor corrects for small samples. With G clusters, it is G / (G - 1). For least
squares with n rows and k coefficients, it is also multiplied by (n - 1) / (n - k).
These are the defaults of R's `sandwich::vcovCL`. For a Cox model the factor is 1, as in
R's `coxph`.
"""

import numpy as np

from diamond.runtime.core.data.dataset import CLUSTER
from diamond.runtime.core.tasks.sums_contract import Arrays, StudyRows, Sums
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.core.training.evaluation.bins import (
    NUM_SCORE_BINS,
    bound_auroc,
    count_by_label,
)
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions.linear_model import (
    LinearModel,
    count_coefficients,
)
from diamond.runtime.extensions.statistics.regressions.newton import unpack_hessian
from diamond.runtime.extensions.statistics.regressions.proportionality import (
    make_zero_trends,
    sum_trends,
)


def add_closing_pass(sums: Sums, model: LinearModel) -> Sums:
    """Returns the model `sums` with a closing pass, if its settings ask for one.

    A model's statistics must have the same shapes in every pass, so the additional sums
    are zeros until the fit has converged.
    """
    is_robust = model.term.errors != "classical"
    has_auroc = getattr(model.term, "auroc", False)
    has_test = getattr(model.term, "proportionality", None)
    trends = make_zero_trends(model) if has_test else {}
    if not (is_robust or has_auroc or trends):
        return sums
    state: Arrays = {k: np.zeros(()) for k in ("is_closed", "clusters", "log_odds")}
    # The AUROC is computed from histograms of the rows' scores, or linear predictors,
    # so it is not exact. The two values are the AUROC and a bound on its error.
    state["auroc"] = np.zeros(2)

    def statistics(params: Arrays, rows: StudyRows) -> Arrays:
        totals = sums.statistics(params, rows)
        if is_robust:
            gradients = _find_cluster_gradients(model, params, rows)
            totals["gradient_products"] = moments.pack_triangle(gradients @ gradients.T)
            totals["clusters"] = np.array(gradients.shape[1], float)
        if has_auroc:
            totals["binned_scores"] = _count_scores(model, params, rows)
        if trends:
            totals |= sum_trends(model, params, rows)
        return totals

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if not params["is_done"]:
            return params | sums.update(params, totals)
        after = params | {"is_closed": np.ones(())} | {k: totals[k] for k in trends}
        if is_robust:
            after |= _find_sandwich(model, params, totals)
        if has_auroc:
            after["auroc"] = bound_auroc(totals["binned_scores"])
        return after

    def needs_whole_site(params: Arrays) -> bool:
        # A cluster's gradient must be summed over all its rows before it is squared.
        # A site's policy may forbid small counts, and the AUROC's histograms then merge
        # bins with too few rows, which needs the counts of the whole site. So neither
        # can be computed chunk by chunk.
        is_whole = model.term.errors == "clustered" or has_auroc
        return bool(is_whole and params["is_done"]) or sums.needs_whole_site(params)

    return sums._replace(
        init=lambda seed: sums.init(seed) | state | trends,
        statistics=statistics,
        update=update,
        done=lambda _, params: bool(params["is_closed"]),
        max_passes=sums.max_passes and sums.max_passes + 1,
        needs_whole_site=needs_whole_site,
    )


def _find_cluster_gradients(
    model: LinearModel, params: Arrays, rows: StudyRows
) -> Array:
    """Returns the gradient of each cluster's loss, as `[coefficients, clusters]`.

    Before the closing pass the array has no clusters, so its products are zero.
    """
    if not params["is_done"]:
        return np.zeros((params["weights"].size, 0))
    has_weight = rows.weights > 0
    gradients = (model.find_row_gradients(params, rows) * rows.weights)[:, has_weight]
    if CLUSTER not in rows.roles:
        return np.asarray(gradients)
    _, codes = np.unique(rows.roles[CLUSTER][has_weight], return_inverse=True)
    return np.stack([np.bincount(codes, x) for x in gradients])


def _find_sandwich(model: LinearModel, params: Arrays, totals: Arrays) -> Arrays:
    """Returns the sandwich covariance and its standard errors, as parameters."""
    weights, count = params["weights"], totals["clusters"].round()
    if count < 2:
        raise FitError(
            f"`errors = {model.term.errors}` needs several rows or groups, but there "
            "is one: check the table's `group`, or remove `errors`"
        )
    hessian = unpack_hessian(totals).reshape(weights.size, -1)
    inverse = moments.invert(hessian, np.repeat(params["spread"] > 0, weights.shape[1]))
    covariance = inverse @ moments.unpack_gram(totals["gradient_products"]) @ inverse
    factor = 1.0 if model.has_baseline else count / (count - 1)
    if model.is_least_squares:
        freedom = params["num_rows"] - count_coefficients(params)
        factor *= (params["num_rows"] - 1) / freedom if freedom > 0 else 0
    return model.store_covariance(params, factor * covariance) | {"clusters": count}


def _count_scores(model: LinearModel, params: Arrays, rows: StudyRows) -> Array:
    """Returns the histograms of a site's scores, as `count_by_label` lays them out."""
    if not params["is_done"]:
        return np.zeros((2, 2, NUM_SCORE_BINS))
    _, (scores,) = model.make_design(params, rows)
    # `log_odds` is the logarithm of the ratio of the two classes' sizes. The sigmoid of
    # a score minus `log_odds` is the probability that the row would have if both
    # classes were equally frequent. The bins have equal widths in that probability.
    # With the plain probability, a rare class would put nearly all rows into the lowest
    # bins.
    chances = (1 + np.tanh((scores - params["log_odds"]) / 2)) / 2
    bins = np.minimum(chances * NUM_SCORE_BINS, NUM_SCORE_BINS - 1).astype(int)
    labels = np.where(rows.weights > 0, rows.y, -1)
    return count_by_label(bins, labels, rows.min_rows, rows.weights)
