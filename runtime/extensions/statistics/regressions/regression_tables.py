"""Makes the tables of a fitted regression: coefficients, fit, covariance and notes.

A table is a list of records, each a dict from the names of its cells to their values.
The tables are computed from the stored parameters alone, without the data.
"""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from diamond.runtime.core.tasks.sums_contract import Arrays, Records
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.regressions import degeneracy, inference
from diamond.runtime.extensions.statistics.regressions.linear_model import (
    LinearModel,
    count_coefficients,
    is_whitened,
)
from diamond.runtime.extensions.statistics.regressions.proportionality import (
    tabulate_trends,
)

FEW_CLUSTERS = 30
INTERCEPT = "(intercept)"
# The covariance table has a record for each pair, so it is left out if the model has
# more coefficients than this.
MAX_COVARIANCE_SIDE = 300


def tabulate(model: LinearModel, params: Arrays) -> Records:
    """Returns the table of coefficients, with a record for each class and column."""
    coefficients, table = model.find_coefficients(params), []
    # The class with which the others are compared, the `baseline`, has only
    # coefficients of zero, and is left out.
    for k in np.flatnonzero(model.reported.any(1)):
        records = inference.tabulate_coefficients(
            (INTERCEPT, *model.columns.features),
            coefficients[:, k],
            None if model.l2 else params["errors"][:, k] * _has_errors(model, params),
            ratio=None if model.l2 else model.ratio,
            freedom=_count_freedom(model, params),
        )
        label = {"class": model.classes[k]} if model.classes else {}
        table += [label | row for row in records[0 if model.has_intercept else 1 :]]
    return table


def tabulate_more(model: LinearModel, params: Arrays) -> dict[str, Records]:
    """Returns the tables of notes, reference levels, tests, fit and covariance.

    A *reference level* is the value of a categorical column with which its other values
    are compared. An unfinished fit has only the notes and the reference levels. The
    covariance is also left out if it is very large, or if the fit has no standard
    errors.
    """
    tables = {"notes": [{"note": note} for note in _iter_notes(model, params)]}
    means = params["center"] + params["off_center"]
    tables["references"] = [
        {"column": model.columns.features[index]}
        for index in degeneracy.list_references(model.columns, means)
        if not params["spread"][1 + index]
    ]
    if not params["is_done"] or not params["num_rows"]:
        return tables
    if _has_errors(model, params) and not model.l2:
        tables["terms"] = _test_terms(model, params)
    if "trend_hessians" in params and params["is_closed"]:
        tables["proportionality"] = tabulate_trends(model, params)
    tables["fit"] = inference.tabulate_statistics(_measure_fit(model, params))
    is_small = params["errors"].size <= MAX_COVARIANCE_SIDE
    if is_small and _has_errors(model, params) and not model.l2:
        names = [INTERCEPT, *model.columns.features]
        if len(model.classes) > 2:
            names = [f"{k}: {name}" for k in model.classes for name in names]
        to_units = model.map_to_units(params)
        matrix = np.vstack([np.kron(to_units, row) for row in model.reported])
        covariance = matrix @ moments.unpack_gram(params["covariance"]) @ matrix.T
        tables["covariance"] = inference.tabulate_covariance(names, covariance)
    return tables


def _count_freedom(model: LinearModel, params: Arrays) -> float:
    """Returns the degrees of freedom of Student's t, or infinity for the normal."""
    if not model.is_least_squares:
        return math.inf
    if model.term.errors == "clustered":
        return float(params["clusters"]) - 1
    return max(float(params["num_rows"]) - count_coefficients(params), 0)


def _test_terms(model: LinearModel, params: Arrays) -> Records:
    """Returns Wald's test of each term that has several coefficients."""
    # Without an intercept, a category may have a coefficient for each level. That they
    # are all zero is then a different claim from that the levels do not differ.
    if not (model.has_intercept or model.has_baseline):
        return []
    weights, table = params["weights"], []
    covariance = moments.unpack_gram(params["covariance"])
    basis, freedom = model.get_basis(params), _count_freedom(model, params)
    for name, indices in model.terms.items():
        used = [1 + i for i in indices if params["spread"][1 + i]]
        combinations = np.kron(basis.T[used], np.eye(weights.shape[1]))
        if len(combinations) > 1:
            test = inference.compute_joint_test(
                combinations, weights.ravel(), covariance, np.diag(covariance), freedom
            )
            table.append({"term": name} | test)
    return table


def _has_errors(model: LinearModel, params: Arrays) -> bool:
    """Returns whether the stored standard errors are of the kind that was asked for.

    Every Newton step stores the classical errors, from the inverse Hessian. If the
    setting `errors` asks for robust or clustered ones, they replace those only in a
    last pass (`closing.py`), so a fit that ended before it has the wrong kind.
    """
    return model.term.errors == "classical" or bool(params["is_closed"])


@np.errstate(divide="ignore", invalid="ignore")
def _measure_fit(model: LinearModel, params: Arrays) -> dict[str, Any]:
    rows, count = params["num_rows"], count_coefficients(params)
    fit: dict[str, Any] = {"rows": rows, "coefficients": count}
    if model.term.errors == "clustered":
        fit["clusters"] = params["clusters"] or math.nan
    if not model.l2:
        fit |= model.measure_fit(params)
        # Akaike's criterion (AIC) charges for each estimated parameter. Least squares
        # also estimates the variance of the residuals, which counts as one more.
        fit["aic"] = 2 * (count + model.is_least_squares - fit["log_likelihood"])
    if "auroc" in params and params["auroc"].any():
        fit["auroc"], fit["auroc_error_bound"] = params["auroc"]
    return fit


def _iter_notes(model: LinearModel, params: Arrays) -> Iterator[str]:
    term = model.term
    if not params.get("is_closed", params["is_done"]):
        yield "The passes ended before the fit did, so no figure is final."
    elif not params["num_rows"]:
        yield "An earlier version stored this run: fit it anew for all statistics."
    if model.l2:
        yield "The coefficients are penalized by `l2`, so they have no standard errors."
        return
    tests = "Student's t" if model.is_least_squares else "the normal distribution"
    yield f"Standard errors are {term.errors}. Wald's intervals and tests use {tests}."
    if term.errors != "classical" and not model.has_baseline:
        count = "G" if term.errors == "clustered" else "n"
        more = " times (n - 1) / (n - k)" if model.is_least_squares else ""
        yield f"Variances have the small-sample factor {count} / ({count} - 1){more}."
    if term.errors == "clustered":
        yield (
            "Each site forms its own clusters. A `group` with rows at several sites "
            "counts as several clusters, which can make the errors too small."
        )
        if 0 < params["clusters"] <= max(FEW_CLUSTERS, count_coefficients(params)):
            yield f"With {params['clusters']:.0f} clusters, the errors are unreliable."
    yield from model.iter_notes(params)
    # A column's *gain* is the largest factor by which decorrelating the columns
    # (`whitening.py`) multiplies it, in units of its standard deviation. A large gain
    # means that the column differs only slightly from a combination of the others.
    gains = np.abs(model.get_basis(params)).max(0) * params["spread"]
    if is_whitened(params) and gains.max() > 1000:
        names = moments.name_columns(np.array(model.columns.features)[gains[1:] > 1000])
        yield (
            f"The columns {names} are nearly collinear. If one is a rounded sum or "
            "multiple of the others, their coefficients mean nothing: leave it out."
        )
    if params["errors"].size > MAX_COVARIANCE_SIDE:
        yield f"Over {MAX_COVARIANCE_SIDE} coefficients have no table of covariances."
