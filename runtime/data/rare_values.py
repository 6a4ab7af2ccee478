"""Finds the rows by which a column departs from its usual value.

Learning by sums sends the sum of each column's products with all others. Where only one
row departs, a difference of two such sums is that row.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray


def find_usual_values(x: NDArray[Any], min_rows: int) -> NDArray[Any]:
    """Returns for each column the value that fewer than `min_rows` rows lack, if any.

    Such a value is the most common one among the first `2 * min_rows` rows.

    Example:
        >>> find_usual_values(np.array([[1, 7], [0, 7], [0, 8], [0, 7]]), 2).tolist()
        [0, 7]
    """
    found = (np.unique(each, return_counts=True) for each in x[: 2 * min_rows].T)
    return np.array([values[counts.argmax()] for values, counts in found], x.dtype)


def iter_departures(
    x: NDArray[Any], usual: NDArray[Any]
) -> Iterator[tuple[int, NDArray[np.bool_]]]:
    """Yields each column that has other values than its usual one, with those rows."""
    departs = (x != usual) & ~(np.isnan(x) & np.isnan(usual))
    for column in np.flatnonzero(departs.any(axis=0)):
        yield int(column), departs[:, column]
