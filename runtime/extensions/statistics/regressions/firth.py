"""Fits a logistic regression with Firth's penalty, against small-sample bias.

With few rows, maximum likelihood gives coefficients that are too large on average. The
penalty corrects that, and keeps them finite even if some columns predict the class
perfectly. With w_i the weight of row i, the fit is:

    minimize  sum_i w_i * loss_i  -  log det(Hessian) / 2

A row's *leverage* h measures its influence on the fit. It equals
`w * p * (1 - p) * x^T Hessian^-1 x`, for the row's features x and its predicted
probability p. The objective has the same gradient as the ordinary loss on *enlarged
rows*, in which each row gets two copies of weight h / 2, one with each class. Leverages
need the Hessian of all rows at the current coefficients, so a step takes two passes
over the rows. The first sums that Hessian, and the second sums over the enlarged rows.
The objective's exact Hessian would need sums of products of three columns, so the
Hessian of the enlarged rows stands in for it, with a secant correction (BFGS) along the
last step.

Firth, "Bias reduction of maximum likelihood estimates" (1993).
"""

from functools import partial

import numpy as np

from diamond.runtime.core.tasks.sums_contract import LOSS, Arrays, StudyRows, Sums
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.regressions import newton
from diamond.runtime.extensions.statistics.regressions.families import Family

MAX_PASSES = 300


def correct_bias(sums: Sums, model: Family, tolerance: float) -> Sums:
    """Returns the regression `sums`, changed to minimize Firth's objective.

    The starting point is chosen in the same way as without the correction.
    """
    size = 1 + len(model.columns.features)
    state = {"has_leverages": np.zeros(()), "last_gradient": np.zeros(size)}

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if not params["num_steps"]:
            return sums.update(params, totals)
        if params["has_leverages"]:
            return params | _take_step(params, totals, tolerance)
        return params | _check_step(model, params, totals)

    return sums._replace(
        init=lambda seed: sums.init(seed) | state,
        statistics=partial(_sum_enlarged_rows, sums, model),
        update=update,
        max_passes=MAX_PASSES,
    )


def _sum_enlarged_rows(
    sums: Sums, model: Family, params: Arrays, rows: StudyRows
) -> Arrays:
    totals = sums.statistics(params, rows)
    if params["has_leverages"]:
        design, scores = model.make_design(params, rows)
        _, _, (curvatures,) = model.differentiate(scores, rows.y)
        variances = np.sum(
            moments.unpack_gram(params["covariance"]) @ design * design, 0
        )
        leverages = rows.weights * curvatures * variances
        totals["gradient"] += design @ (leverages * np.tanh(scores / 2) / 2).T
        totals["hessian"] += moments.pack_gram(design, leverages * curvatures)
    return totals


def _check_step(model: Family, params: Arrays, totals: Arrays) -> Arrays:
    """Shortens the last step if the objective rose, or else prepares the leverages.

    The next pass computes the leverages from the inverse Hessian, which is stored here.
    """
    hessian, used = moments.unpack_gram(totals["hessian"][0]), params["spread"] > 0
    objective = totals[LOSS] - np.linalg.slogdet(hessian[np.ix_(used, used)])[1] / 2
    if (rise := objective - params["objective"]) > 1e-8 * totals[LOSS]:
        return newton.shorten_step(params, rise)
    return (
        model.store_covariance(params, moments.invert(hessian, used))
        | model.assess(params, totals, totals[LOSS])
        | {"objective": objective, "has_leverages": np.ones(())}
    )


def _take_step(params: Arrays, totals: Arrays, tolerance: float) -> Arrays:
    """Takes a quasi-Newton step of bounded length, from the enlarged rows' sums."""
    hessian = moments.unpack_gram(totals["hessian"][0])
    scales = newton.get_scales(params)
    gradient, last = totals["gradient"][:, 0], params["step"][:, 0]
    seen, expected = gradient - params["last_gradient"], hessian @ last
    # The BFGS correction is valid only if the objective curved upwards along the last
    # step. Firth's objective is not convex everywhere, so that must be checked.
    if seen @ last > 0:
        hessian += np.outer(seen, seen) / (seen @ last)
        hessian -= np.outer(expected, expected) / (expected @ last)
    step = -moments.invert(hessian, params["spread"] > 0) @ totals["gradient"]
    length = np.linalg.norm(scales * step)
    step /= max(length / (2 + np.linalg.norm(scales * params["weights"])), 1)
    descent = -gradient @ step[:, 0]
    has_stalled = params["descent"] <= descent < 1e-18
    return newton.record_step(params, step, params["objective"], descent) | {
        "last_gradient": gradient,
        "has_leverages": np.zeros(()),
        "is_done": np.array(length <= tolerance or has_stalled, float),
    }
