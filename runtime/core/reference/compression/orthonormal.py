"""Modified Gram-Schmidt for the low-rank reference codecs, `powersgd` and `gradiveq`.

Both codecs need a well-defined result for rank-deficient inputs. A QR factorization
would fill the missing directions with arbitrary vectors, whereas this routine returns
zero columns, which the callers detect.
"""

import numpy as np

from diamond.runtime.core.reference.vectors import Array


def gram_schmidt(matrix: Array) -> Array:
    """Orthonormalizes the columns of a matrix from left to right.

    Args:
        matrix: Floating-point array of shape `[n, r]`.

    Returns:
        An array of the same shape and dtype. A column is zero if projecting out the
        earlier columns leaves at most sqrt(eps) of its norm.

    Example:
        >>> gram_schmidt(np.array([[3.0, 6.0, 0.0], [4.0, 8.0, 5.0]]))
        array([[ 0.6,  0. , -0.8],
               [ 0.8,  0. ,  0.6]])
    """
    tolerance = np.sqrt(np.finfo(matrix.dtype).eps)
    basis: list[Array] = []
    for column in matrix.T:
        min_norm = tolerance * np.sqrt(np.sum(column * column))
        for direction in basis:
            column = column - direction * np.dot(direction, column)
        norm = np.sqrt(np.sum(column * column))
        # A smaller remainder is rounding noise, which normalizing would amplify.
        basis.append(column * (1 / norm) if norm > min_norm else np.zeros_like(column))
    return np.stack(basis, axis=1)
