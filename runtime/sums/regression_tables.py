"""The tables of a regression: coefficients, fit, covariance, and notes on them."""

import math
from collections.abc import Iterator

import numpy as np

from diamond.runtime.sums import inference, moments, sandwich
from diamond.runtime.sums.contract import Arrays, Records
from diamond.runtime.sums.linear_model import (
    LinearModel,
    count_coefficients,
    is_whitened,
)

INTERCEPT = "(intercept)"
MAX_COVARIANCE_SIDE = 300  # Its table has the square of this in records.


def tabulate(model: LinearModel, params: Arrays) -> Records:
    """Returns a record for each class and column."""
    term, family = model.term, model.family
    freedom = math.inf
    if family.is_least_squares:
        freedom = max(float(params["num_rows"]) - count_coefficients(params), 0)
        if term.errors == "clustered":
            freedom = float(params["clusters"]) - 1
    coefficients, table = model.find_coefficients(params), []
    for k in np.flatnonzero(family.reported.any(1)):  # A baseline has only zeros.
        records = inference.tabulate_coefficients(
            (INTERCEPT, *model.columns.features),
            coefficients[:, k],
            None if term.l2 else params["errors"][:, k] * _has_errors(params),
            ratio=None if term.l2 else family.ratio,
            freedom=freedom,
        )
        label = {"class": family.classes[k]} if family.classes else {}
        table += [label | row for row in records[0 if term.intercept else 1 :]]
    return table


def tabulate_more(model: LinearModel, params: Arrays) -> dict[str, Records]:
    """Returns those of the further tables that the parameters determine."""
    tables = {"notes": [{"note": note} for note in _iter_notes(model, params)]}
    if not params["is_done"] or not params["num_rows"]:
        return tables
    tables["fit"] = inference.tabulate_statistics(_measure_fit(model, params))
    is_small = params["errors"].size <= MAX_COVARIANCE_SIDE
    if is_small and _has_errors(params) and not model.term.l2:
        names = [INTERCEPT, *model.columns.features]
        if len(model.family.classes) > 2:
            names = [f"{k}: {name}" for k in model.family.classes for name in names]
        to_units = model.map_to_units(params)
        matrix = np.vstack([np.kron(to_units, row) for row in model.family.reported])
        covariance = matrix @ moments.unpack_gram(params["covariance"]) @ matrix.T
        tables["covariance"] = inference.tabulate_covariance(names, covariance)
    return tables


def _has_errors(params: Arrays) -> bool:
    """Until their pass, the errors that are stored are not the robust ones."""
    return bool(params.get("clusters", True))


@np.errstate(divide="ignore", invalid="ignore")
def _measure_fit(model: LinearModel, params: Arrays) -> dict[str, object]:
    rows, count = params["num_rows"], count_coefficients(params)
    fit: dict[str, object] = {"rows": rows, "coefficients": count}
    if model.term.errors == "clustered":
        fit["clusters"] = params["clusters"] or math.nan
    if not model.term.l2:
        fit |= {name: params[name] for name in ("deviance", "null_deviance")}
        fit["log_likelihood"] = likelihood = params["log_likelihood"] or math.nan
        # The variance of least squares is one more parameter.
        fit["aic"] = 2 * (count + model.family.is_least_squares - likelihood)
        unexplained = params["deviance"] / params["null_deviance"]
        if model.family.is_least_squares:
            inflation = (rows - model.term.intercept) / (rows - count)
            fit["r_squared"] = 1 - unexplained
            fit["adjusted_r_squared"] = 1 - unexplained * inflation
            fit["residual_deviation"] = np.sqrt(params["deviance"] / (rows - count))
        else:
            fit["pseudo_r_squared"] = 1 - unexplained
    if "auroc" in params and params["auroc"].any():
        fit["auroc"], fit["auroc_error_bound"] = params["auroc"]
    return fit


def _iter_notes(model: LinearModel, params: Arrays) -> Iterator[str]:
    term = model.term
    if not params.get("is_closed", params["is_done"]):
        yield "The passes ended before the fit did, so no figure is final."
    elif not params["num_rows"]:
        yield "An earlier version stored this run: fit it anew for all statistics."
    if term.l2:
        yield "The coefficients are penalized by `l2`, so they have no standard errors."
        return
    tests = (
        "Student's t" if model.family.is_least_squares else "the normal distribution"
    )
    yield f"Standard errors are {term.errors}. Wald's intervals and tests use {tests}."
    if term.errors != "classical":
        count = "G" if term.errors == "clustered" else "n"
        more = " times (n - 1) / (n - k)" if model.family.is_least_squares else ""
        yield f"Variances have the small-sample factor {count} / ({count} - 1){more}."
    if term.errors == "clustered":
        yield from sandwich.iter_notes(params["clusters"], count_coefficients(params))
    yield from model.family.notes
    # How much a standardized column counts in a mix that has unit variance.
    gains = np.abs(model.get_basis(params)).max(0) * params["spread"]
    if is_whitened(params) and gains.max() > 1000:
        names = moments.name_columns(np.array(model.columns.features)[gains[1:] > 1000])
        yield (
            f"The columns {names} are nearly collinear. If one is a rounded sum or "
            "multiple of the others, their coefficients mean nothing: leave it out."
        )
    if params["errors"].size > MAX_COVARIANCE_SIDE:
        yield f"Over {MAX_COVARIANCE_SIDE} coefficients have no table of covariances."
