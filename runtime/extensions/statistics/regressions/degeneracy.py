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

from diamond.runtime.core.tasks.sums_contract import Columns
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics.moments import Array, name_columns

# Columns are collinear if their correlation matrix has an eigenvalue under this.
COLLINEAR = 1e-11
# Rounding keeps the test for separation from being exact. So a direction counts as
# separating if it moves rows away from their own class, in total, by less than this
# fraction of how far it moves rows towards it.
SEPARATING = 1e-8
# If the loss curves less in some direction than this fraction of its curvature along
# single coefficients, that curvature cannot be told from rounding error.
FLAT = 1e-13


def list_references(columns: Columns, mean: Array) -> list[int]:
    """Returns the index of the reference level of each categorical column.

    A column's one-hot features add up to 1, which makes them collinear with the
    intercept. So one *level*, or value of the column, is left out of the fit. It is
    called the *reference*, since the coefficients of the other levels are then
    differences from it. The reference is the first level that occurs in any row, as a
    positive `mean` of its feature shows. A column with missing values needs no
    reference, since its features do not add up to 1 in every row.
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
    of the last Newton step. But one long step can reach coefficients at which the loss
    is flat. The directions of later steps are then only rounding noise, so that test
    would miss the separation.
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
        columns: The names of the features, and the levels of categorical columns.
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
            # Coefficients are differences from the reference level. If it is that
            # level's rows that are predicted perfectly, the coefficients of all other
            # levels diverge, and the wrong levels would be named. So each level is
            # compared instead with the level whose rows are predicted least certainly,
            # which is not separated.
            steady = group[np.linalg.eigvalsh(own)[:, 0].argmax()]
            moves = np.linalg.norm(direction[group] - direction[steady], axis=1)
            has_rows = own.any((1, 2)) | (spread[group] > 0)
            sizes[group] = moves * has_rows * spread[group].max()
    largest = np.argsort(-sizes)[: np.sum(sizes > 0.05 * sizes.max())]
    return name_columns(columns.features[i] for i in largest)
