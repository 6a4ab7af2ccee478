"""Computes Wald's confidence intervals and tests, for the tables of a regression.

Wald's method assumes that an estimate's error, divided by its standard error, follows a
normal or a Student's t distribution. A table is a list of records, each a dict from the
names of its cells to their values.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from diamond.runtime.core.tasks.sums_contract import Records
from diamond.runtime.extensions.statistics.moments import Array, make_table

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
        names: The name of each column.
        coefficients: The estimate for each column.
        errors: The standard errors, with 0 for a column that was left out. None if the
            fit has no valid standard errors, as with a ridge penalty.
        ratio: The name under which to report the exponential of each coefficient, such
            as `odds_ratio`, or None to leave it out.
        freedom: The degrees of freedom of Student's t. The default gives the normal
            distribution. With 0, there are no intervals or p-values.

    Example:
        >>> [row] = tabulate_coefficients(["dose"], np.array([1.96]), np.ones(1))
        >>> round(row["p_value"], 3), round(row["upper"], 2)
        (0.05, 3.92)
    """
    # SciPy is slow to import, so it is loaded only when results are tabulated.
    from scipy import special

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


def compute_joint_test(
    combinations: Array,
    estimates: Array,
    covariance: Array,
    sizes: Array,
    freedom: float = math.inf,
) -> dict[str, Any]:
    """Tests whether several linear combinations of normal estimates are all zero.

    Args:
        combinations: A row of factors for each combination.
        estimates: The estimates.
        covariance: Their covariance matrix.
        sizes: For each estimate, a variance against which one that is only rounding
            error can be told. If a combination has such a variance, there is no test,
            and the statistic and the p-value are None.
        freedom: The residual degrees of freedom, for an F test. The default gives the
            chi-squared test.
    """
    from scipy import special

    # Any combinations that span the same space give the same test. Orthonormal ones
    # lose no digits if the columns are nearly collinear.
    scales = np.sqrt(np.where(sizes > 0, sizes, 1))
    axes = np.linalg.qr((combinations * scales).T).Q.T / scales
    variances, vectors = np.linalg.eigh(axes @ covariance @ axes.T)
    count, statistic, p_value = len(axes), None, None
    if variances.min() > 1e-11:
        statistic = float(np.sum((vectors.T @ axes @ estimates) ** 2 / variances))
        p_value = float(special.chdtrc(count, statistic))
        if freedom < math.inf:
            statistic /= count
            p_value = float(special.fdtrc(count, freedom, statistic))
    name = "F" if freedom < math.inf else "chi_squared"
    return {name: statistic, "degrees_of_freedom": count, "p_value": p_value}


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
