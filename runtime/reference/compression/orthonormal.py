"""Orthonormal columns by modified Gram-Schmidt.

For each column c of A [n, r] in order, with q the earlier results in order,

    c <- c - q (q . c)          for each q
    c <- c (1/|c|)              or 0

It is 0 if the rest is not longer than sqrt(eps) times the original column, with eps of
the type: then the column is in the span of the others, except for rounding.
"""

import numpy as np

from diamond.runtime.reference.vectors import Array


def gram_schmidt(a: Array) -> Array:
    """Makes the columns of a matrix orthonormal; dependent ones become 0.

    Example:
        >>> gram_schmidt(np.array([[3.0, 6.0, 0.0], [4.0, 8.0, 5.0]]))
        array([[ 0.6,  0. , -0.8],
               [ 0.8,  0. ,  0.6]])
    """
    done: list[Array] = []
    for column in a.T:
        done.append(_orthogonalize(column, done))
    return np.stack(done, axis=1)


def _orthogonalize(column: Array, done: list[Array]) -> Array:
    before = np.sqrt(np.sum(column * column))
    for q in done:
        column = column - q * np.dot(q, column)
    norm = np.sqrt(np.sum(column * column))
    least = np.sqrt(np.finfo(column.dtype).eps) * before
    return column * (1 / norm) if norm > least else np.zeros_like(column)
