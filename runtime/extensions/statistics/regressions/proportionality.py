"""Tests whether the hazard ratios of a Cox model stay the same over time.

The model assumes that they do, which is called *proportional hazards*. The test lets
each coefficient have a *trend*, so that it is `W + T g(time)`, where g is the time
itself or its logarithm. It is the score test of T = 0 at the fitted W. The derivatives
by T are those by W, with each event's term multiplied by g or by its square. So they
add up over the sites like the fit's own sums, and no time has to leave a site.

Grambsch and Therneau, "Proportional hazards tests and diagnostics based on weighted
residuals" (1994), in the exact form of `cox.zph` in version 3 of R's `survival`.
"""

import numpy as np

from diamond.runtime.core.data.dataset import EVENT
from diamond.runtime.core.tasks.sums_contract import Arrays, Records, StudyRows
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions import inference
from diamond.runtime.extensions.statistics.regressions.linear_model import LinearModel
from diamond.runtime.extensions.statistics.regressions.risk_sets import (
    PartialLikelihood,
)

ALL_TERMS = "(all terms)"


def transform_times(transform: str, rows: StudyRows) -> Array:
    """Returns g(time) for each row that has had the event, and 0 for the others."""
    has_event = (rows.roles[EVENT] > 0) & (rows.weights > 0)
    if transform == "identity":
        return np.where(has_event, rows.y, 0)
    if not rows.y[has_event].all():
        raise FitError(
            "an event at time 0 has no logarithm: set `proportionality = identity`, or "
            "leave such rows out with `where`"
        )
    return np.log(np.where(has_event, rows.y, 1))


def make_zero_trends(model: LinearModel) -> Arrays:
    """Returns zeros in the shapes of the test's sums, for g to the powers 0, 1, 2."""
    size = len(model.columns.features)
    return {
        "trend_gradients": np.zeros((2, size)),
        "trend_hessians": np.zeros((3, moments.count_pairs(size))),
    }


def sum_trends(model: LinearModel, params: Arrays, rows: StudyRows) -> Arrays:
    """Returns a site's sums for the test, which are zeros until the fit is done."""
    # The times are transformed in every pass, so that a fault shows in the first.
    times = transform_times(model.term.proportionality, rows)
    if not params["is_done"]:
        return make_zero_trends(model)
    basis, weights = model.get_basis(params)[1:, 1:], params["weights"][1:, 0]
    parts = [
        PartialLikelihood(rows, basis, weights, by_row=False, factors=times**power)
        for power in range(3)
    ]
    return {
        "trend_gradients": np.array([part.gradient for part in parts[:2]]),
        "trend_hessians": np.array([moments.pack_triangle(x.hessian) for x in parts]),
    }


def tabulate_trends(model: LinearModel, params: Arrays) -> Records:
    """Returns the test of each term, and last the test of all terms together."""
    used = params["spread"][1:] > 0
    plain, mixed, square = moments.unpack_gram(params["trend_hessians"])
    # The fitted coefficients explain a part of the trends' gradient and of its
    # variance, which is taken away here.
    slopes = mixed @ moments.invert(plain, used)
    score = params["trend_gradients"][1] - slopes @ params["trend_gradients"][0]
    variance = square - slopes @ mixed
    # The sums are those of the decorrelated features. Each row of this matrix combines
    # them to one of the model's own features.
    features = np.linalg.inv(model.get_basis(params)[1:, 1:])
    table = []
    for name, indices in {**model.terms, ALL_TERMS: range(len(used))}.items():
        if own := [i for i in indices if used[i]]:
            test = inference.compute_joint_test(
                features[own], score, variance, np.diag(square)
            )
            table.append({"term": name} | test)
    return table
