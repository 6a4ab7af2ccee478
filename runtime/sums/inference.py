"""Wald's intervals and tests, as the records of a regression's tables."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from diamond.runtime.sums.contract import Records
from diamond.runtime.sums.moments import Array, make_table

CONFIDENCE = 0.95


def tabulate_coefficients(
    names: Sequence[str],
    coefficients: Array,
    errors: Array | None,
    *,
    ratio: str | None = None,
    freedom: float = math.inf,
) -> Records:
    """Returns a record for each coefficient, whose cells are finite or None.

    Args:
        names: Of the columns.
        coefficients: `[columns]`.
        errors: The roots of the covariance's diagonal, and 0 for a column that was
            left out. None for a fit without inference, such as a penalized one.
        ratio: The key of the exponential of a coefficient, if that has a meaning.
        freedom: The degrees of freedom of Student's t, which is normal by default.
            With 0, there are no intervals or p-values.

    Example:
        >>> [row] = tabulate_coefficients(["dose"], np.array([1.96]), np.ones(1))
        >>> round(row["p_value"], 3), round(row["upper"], 2)
        (0.05, 3.92)
    """
    from scipy import special  # Only a table needs it.

    values = {"coefficient": coefficients}
    logarithms = {ratio or "": coefficients}
    if errors is not None:
        errors = np.where(errors > 0, errors, np.nan)
        margins = errors * special.stdtrit(freedom, (1 + CONFIDENCE) / 2)
        lower, upper = coefficients - margins, coefficients + margins
        values |= {"standard_error": errors, "lower": lower, "upper": upper}
        values["p_value"] = 2 * special.stdtr(freedom, -np.abs(coefficients / errors))
        logarithms |= {"ratio_lower": lower, "ratio_upper": upper}
    if ratio:
        with np.errstate(over="ignore"):
            values |= {key: np.exp(x) for key, x in logarithms.items()}
    return make_table(names, values)


def tabulate_covariance(names: Sequence[str], covariance: Array) -> Records:
    """Returns a record for each pair of the coefficients that have a variance."""
    used = np.flatnonzero(np.diag(covariance) > 0).tolist()
    return [
        {"row": names[i], "column": names[j], "covariance": float(covariance[i, j])}
        for i in used
        for j in used
    ]


def tabulate_statistics(statistics: Mapping[str, Any]) -> Records:
    """Returns a record for each named number, with None for one that is not finite."""
    return [
        {"statistic": name, "value": float(value) if np.isfinite(value) else None}
        for name, value in statistics.items()
    ]
