"""Finds the columns for which a regression has no unique or no finite solution.

Collinear columns leave the coefficients undetermined. Separation, where some columns
predict the class of some rows perfectly, makes them grow without bound.

The test for separation follows Albert and Anderson, "On the existence of maximum
likelihood estimates in logistic regression models" (1984): there is no finite solution
if some change of the coefficients raises the predicted probability of the true class
for some rows, and lowers it for none. This module says that such a change, or
*direction*, moves those rows *towards* their class.
"""

import numpy as np

from diamond.runtime.sums.moments import Array, name_columns
from diamond.runtime.tasks.sums_contract import Columns
from diamond.runtime.training.engine import FitError

# Columns are collinear if their correlation matrix has an eigenvalue under this.
COLLINEAR = 1e-11
# A direction separates the classes if its total movement of rows away from their own
# class is less than this fraction of its total movement of rows towards it.
SEPARATING = 1e-8
# If the loss curves less in some direction than this fraction of its curvature along
# single coefficients, that curvature cannot be told from rounding error.
FLAT = 1e-13


def list_references(columns: Columns, mean: Array) -> list[int]:
    """Returns the index of the reference level of each categorical column.

    A column's one-hot features add up to 1, which makes them collinear with the
    intercept. So one level, the *reference*, is left out of the fit. It is the first of
    the column's levels that has any rows, which means that the `mean` of its feature is
    positive. A column with missing values needs no reference, since its features do not
    add up to 1 in every row.
    """
    return [
        group[mean[group] > 0][0]
        for group in _list_categories(columns)
        if abs(mean[group].sum() - 1) < COLLINEAR
    ]


def _list_categories(columns: Columns) -> list[Array]:
    """Returns the indices of the one-hot features of each categorical column.

    These features come after all numeric ones.
    """
    ends = np.cumsum([0, *map(len, columns.categories.values())])
    return np.split(np.arange(-ends[-1], 0) + len(columns.features), ends[1:-1])


def mark_collinear(scatter: Array, limit: float = COLLINEAR) -> Array:
    """Marks the columns that take part in a nearly exact linear dependence.

    Such a dependence is an eigenvector of the correlation matrix whose eigenvalue is
    under `limit`.
    """
    norms = np.sqrt(np.diag(scatter))
    values, vectors = np.linalg.eigh(scatter / norms / norms[:, None])
    return np.asarray(np.linalg.norm(vectors[:, values < limit], axis=1) > 1e-4)


def make_collinearity_error(names: Array, l2: float | None) -> FitError:
    """Returns the error that names collinear columns and suggests remedies.

    `l2` is the model's ridge penalty, or None if the model has no such setting.
    """
    penalty = "" if l2 is None else f", or {'raise' if l2 else 'set'} `l2`"
    advice = "if they are powers or products, subtract a typical value from each factor"
    if any(":" in name and "=" in name for name in names):
        advice = "an interaction needs rows in each cell of its first levels or bands"
    return FitError(
        f"the columns {name_columns(names)} are collinear, so their coefficients are "
        f"not determined: leave one out{penalty}; {advice}"
    )


def find_flat_direction(hessian: Array, inverse: Array) -> Array | None:
    """Returns a direction in which the loss has no curvature beyond rounding, if any.

    Such a direction moves only rows whose class is already predicted with certainty,
    which is a sign of separation. The usual test for separation examines the direction
    of the last Newton step. But one long step can reach this flat region, where later
    steps are only rounding noise, so that test would miss it.
    """
    inflation = np.abs(np.diag(inverse) * np.diag(hessian))
    return inverse[inflation.argmax()] if inflation.max() > 1 / FLAT else None


def name_separating(
    columns: Columns, direction: Array, spread: Array, curvatures: Array, total: Array
) -> str:
    """Names the columns whose coefficients diverge most along `direction`.

    `direction` is one along which the loss falls without end. A model has one *output*,
    or linear predictor, except that K classes have K - 1.

    Args:
        columns: The description of the features, which has their names.
        direction: The change of the coefficients, as `[features, outputs]`.
        spread: The standard deviation of each feature, and 0 for a reference level.
        curvatures: For each feature, the sum over rows of its value times the second
            derivative of the row's loss, as `[features, outputs, outputs]`.
        total: The sum of those second derivatives alone, as `[outputs, outputs]`.
    """
    sizes = np.linalg.norm(direction, axis=1) * spread
    for group in _list_categories(columns):
        own = curvatures[group]
        if len(group) and np.isclose(np.trace(own.sum(0)), np.trace(total), 1e-6, 0):
            # If the reference level is the separated one, the coefficients of all other
            # levels seem to diverge. So compare each level with the one whose rows are
            # predicted least certainly, which does not diverge.
            steady = group[np.linalg.eigvalsh(own)[:, 0].argmax()]
            moves = np.linalg.norm(direction[group] - direction[steady], axis=1)
            has_rows = own.any((1, 2)) | (spread[group] > 0)
            sizes[group] = moves * has_rows * spread[group].max()
    largest = np.argsort(-sizes)[: np.sum(sizes > 0.05 * sizes.max())]
    return name_columns(columns.features[i] for i in largest)
