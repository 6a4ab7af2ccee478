"""Finds the columns for which a regression has no unique or no finite solution.

The test for separation follows Albert and Anderson, "On the existence of maximum
likelihood estimates in logistic regression models" (1984): there is no finite solution
if some direction moves rows towards their class, and none away from it.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from diamond.runtime.sums.contract import Arrays, Columns, FitError
from diamond.runtime.sums.moments import Array, name_columns

# Columns are collinear if their correlation matrix has an eigenvalue under this.
COLLINEAR = 1e-11
# Moves away from a class count as none if they are this small beside the others.
SEPARATING = 1e-8
# A curvature under this fraction of the others is lost in rounding.
FLAT = 1e-13


class Separation(NamedTuple):
    """How the loss of a family can fall forever.

    Attributes:
        find_gains: `(change of scores, y) -> moves`, which are positive where a row
            gains however far the change goes, and negative where it loses in the end.
        explain: `(the columns at fault, totals) -> message`.
    """

    find_gains: Callable[[Array, Array], Array]
    explain: Callable[[str, Arrays], str]


def find_references(columns: Columns, mean: Array, spread: Array) -> list[int]:
    """Returns the first value of each category, which the intercept stands for."""
    references, end = [], len(mean)
    for values in reversed(list(columns.categories.values())):
        group = np.arange(end - len(values), end)
        if abs(mean[group].sum() - 1) < COLLINEAR:  # No row lacks a value.
            references += group[spread[group] > 0][:1].tolist()
        end -= len(values)
    return references


def check_collinearity(names: Array, scatter: Array, l2: float) -> None:
    """Raises `FitError` if the penalized scatter matrix is singular."""
    matrix = scatter + l2 * np.eye(len(scatter))
    norms = np.sqrt(np.diag(matrix))
    values, vectors = np.linalg.eigh(matrix / norms / norms[:, None])
    is_involved = np.linalg.norm(vectors[:, values < COLLINEAR], axis=1) > 1e-4
    if is_involved.any():
        raise FitError(
            f"the columns {name_columns(names[is_involved])} are collinear, so their "
            f"coefficients are not determined: leave one out, or "
            f"{'raise' if l2 else 'set'} `l2`"
        )


def find_flat_direction(hessian: Array, inverse: Array) -> Array | None:
    """Returns a direction that moves only rows whose class is certain within rounding.

    A long step can get there at once, and the later steps are then noise.
    """
    inflation = np.abs(np.diag(inverse) * np.diag(hessian))
    return inverse[inflation.argmax()] if inflation.max() > 1 / FLAT else None


def name_separating(columns: Columns, direction: Array) -> str:
    """Names the standardized columns that matter in `[features, outputs]`."""
    sizes = np.linalg.norm(direction, axis=1)
    largest = np.argsort(-sizes)[: np.sum(sizes > 0.05 * sizes.max())]
    return name_columns(columns.features[i] for i in largest)


def separate_classes(columns: Columns, contrasts: Array) -> Separation:
    """A row gains if the logit of its class grows beside the others."""

    def find_gains(change: Array, y: Array) -> Array:
        logits = contrasts @ change
        return np.asarray(logits[y, np.arange(len(y))] - logits)

    def explain(names: str, totals: Arrays) -> str:
        classes = totals["classes"]
        advice = "set `l2`, or leave out a column that gives the class away"
        # So few rows are easily separated, and are often a misspelled class.
        if classes.min() <= len(columns.features) * classes.sum() / columns.num_rows:
            rarest = columns.classes[classes.argmin()]
            advice = f"check the rare class `{rarest}`, {advice}"
        return (
            f"the classes of `{columns.target}` are separated by {names} in some or "
            f"all rows, so the coefficients grow without bound: {advice}"
        )

    return Separation(find_gains, explain)
