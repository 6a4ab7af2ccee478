"""Computes means and covariances from sums, even for columns with a large mean.

`sum(x^2) - n * mean^2` loses its precision to cancellation if the mean is far larger
than the spread, or standard deviation. So a *center*, which starts at zero, is
subtracted from each row before summing. If the center turns out to be too far from the
mean, the model sets it to the mean and repeats the pass over the rows. The *Gram
matrix* is the weighted sum of the outer products of `[1, x - center]`, so its first row
holds the total weight and the columns' sums. The *scatter matrix* is the covariance
matrix times the total weight. Symmetric matrices are sent as their lower triangles.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.core.data.dataset import EXAMPLE_WEIGHT
from diamond.runtime.core.tasks.sums_contract import LOSS, Columns

Array = NDArray[Any]
# Sums count as accurate if the variance is at least this share of the second moment,
# which is the mean of `(x - center)^2`. The variance is that moment minus
# `(mean - center)^2`, and this subtraction then loses at most three digits.
MIN_VARIANCE_SHARE = 1e-3
# A spread under this fraction of the mean is only rounding error, so its column counts
# as constant.
ROUNDING = 1e-13
MAX_NAMED_COLUMNS = 8
# A model is refused if it has more *unknowns* than this. They are the coefficients that
# a regression estimates, or the features whose principal components are sought. The
# model's sums form a square matrix with a row for each unknown, which at this size
# takes 200 MB in fp64.
MAX_UNKNOWNS = 5000


class Moments(NamedTuple):
    """The weighted mean and spread of the columns."""

    mean: Array  # [features]
    spread: Array  # [features]: the standard deviation, and 0 for a constant column
    # If this is False, the pass must be repeated with `mean` as the center.
    is_accurate: bool


def find_moments(center: Array, weight: float, sums: Array, squares: Array) -> Moments:
    """Returns the moments, from the weighted sums of `x - center` and its squares."""
    offset, second = sums / weight, squares / weight
    variance = np.maximum(second - offset**2, 0)
    varies = second > (ROUNDING * center) ** 2
    is_accurate = bool((variance >= MIN_VARIANCE_SHARE * second)[varies].all())
    return Moments(center + offset, np.sqrt(variance) * varies, is_accurate)


def split_gram(center: Array, gram: Array) -> tuple[Moments, Array]:
    """Returns the moments and the scatter matrix that a Gram matrix implies."""
    weight, sums = gram[0, 0], gram[0, 1:]
    moments = find_moments(center, weight, sums, np.diag(gram)[1:])
    varies = moments.spread > 0
    return moments, find_scatter(gram) * varies * varies[:, None]


def find_scatter(gram: Array, about_mean: bool = True) -> Array:
    """Returns the sums of products of the columns' deviations from their means.

    If `about_mean` is False, the deviations are from the Gram matrix's center instead.
    """
    sums = gram[0, 1:] * about_mean
    return np.asarray(gram[1:, 1:] - np.outer(sums, sums / gram[0, 0]))


def augment(x: Array, center: Array) -> Array:
    """Returns `[1 + features, rows]`: ones for the intercept, then `x - center`."""
    design = np.empty((1 + x.shape[1], len(x)))
    design[0] = 1
    np.subtract(x.T, center[:, None], out=design[1:])
    return design


def pack_gram(design: Array, weights: Array) -> Array:
    """Returns the lower triangle of the weighted sum of the rows' outer products."""
    return pack_triangle((design * weights) @ design.T)


def pack_triangle(matrix: Array) -> Array:
    """Returns the lower triangle, row by row."""
    return np.asarray(matrix[np.tri(len(matrix), dtype=bool)])


def count_pairs(side: int) -> int:
    """Returns the number of entries in the lower triangle of a square matrix."""
    return side * (side + 1) // 2


def unpack_gram(triangle: Array) -> Array:
    """Restores symmetric matrices from lower triangles along the last dim."""
    side = int((2 * triangle.shape[-1]) ** 0.5)
    rows, columns = np.tril_indices(side)
    gram = np.empty((*triangle.shape[:-1], side, side))
    gram[..., rows, columns] = gram[..., columns, rows] = triangle
    return gram


def solve(matrix: Array, right: Array) -> Array:
    """Solves a positive semidefinite system whose columns may differ in scale."""
    norms = np.sqrt(np.maximum(np.diag(matrix), 1e-300))[:, None]
    damped = matrix / norms / norms.T + 1e-15 * np.eye(len(matrix))
    return np.asarray(np.linalg.solve(damped, right / norms) / norms)


def invert(matrix: Array, used: Array) -> Array:
    """Inverts the `used` rows and columns of a semidefinite matrix. The rest is 0."""
    inverse, both = np.zeros_like(matrix), np.ix_(used, used)
    inverse[both] = solve(matrix[both], np.eye(used.sum()))
    return inverse


def check_unknowns(count: int) -> None:
    """Raises `ValueError` if a model has more than `MAX_UNKNOWNS` unknowns."""
    if count > MAX_UNKNOWNS:
        raise ValueError(
            f"the model has {count:,} unknowns, and a pass would sum the square of "
            f"that (the limit is {MAX_UNKNOWNS:,}): use fewer columns, categories or "
            "classes, or an `mlp`"
        )


def get_units(columns: Columns) -> tuple[Array, Array]:
    """Returns `shift` and `scale`, which undo the standardization of the features.

    If a model sees the standardized value `z` of a feature, the value in the table is
    `shift + scale * z`. Without standardization, `shift` is 0 and `scale` is 1.
    """
    ones = np.ones(len(columns.features))
    return np.array(columns.shifts or 0 * ones), np.array(columns.scales or ones)


def weigh_loss(losses: Any, batch: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the held-out loss as a metric, with rows weighted as in training."""
    return {LOSS: losses * batch.get(EXAMPLE_WEIGHT, 1)}


def name_columns(names: Iterable[str]) -> str:
    """Lists columns for a message.

    Example:
        >>> name_columns(["age", "dose"])
        '`age` and `dose`'
    """
    words = list(names)
    if len(words) <= MAX_NAMED_COLUMNS:
        return join_words(words, "and")
    listed = ", ".join(f"`{word}`" for word in words[:MAX_NAMED_COLUMNS])
    return f"{listed} and {len(words) - MAX_NAMED_COLUMNS:,} more"


def make_table(names: Sequence[str], values: dict[str, Array]) -> list[dict[str, Any]]:
    """Returns a table with a row for each name, and a column for each array.

    A value that is not finite becomes None.
    """
    return [
        {"column": name}
        | {k: float(x[i]) if np.isfinite(x[i]) else None for k, x in values.items()}
        for i, name in enumerate(names)
    ]
