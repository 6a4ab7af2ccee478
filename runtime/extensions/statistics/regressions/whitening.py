"""Finds a basis in which nearly collinear columns are uncorrelated, or *white*.

The matrix `X^T X` of the columns' sums of products has the square of the condition
number of the data X, so it loses twice as many digits. Rounding then erases the
differences between columns such as a calendar year, its square and its cube. The
inexact sums still show how to combine the columns so that the next pass over the rows
loses less. Two such passes reach the precision of a QR decomposition of the rows. The
method is that of Fukaya et al., "Shifted CholeskyQR for computing the QR factorization
of ill-conditioned matrices" (2020).
"""

import numpy as np

from diamond.runtime.extensions.statistics.moments import ROUNDING, Array
from diamond.runtime.extensions.statistics.regressions import degeneracy

# Columns are whitened if their correlation matrix has an eigenvalue under this, since
# inverting the Hessian would then lose four or more digits of precision.
ILL_CONDITIONED = 1e-4


def is_white(covariance: Array) -> bool:
    """Returns whether the columns are decorrelated enough for accurate sums.

    Whitening aims at a variance of 1 in every direction, and more than 0.01 in every
    direction is accepted.
    """
    return bool((np.linalg.eigvalsh(covariance) > 0.01).all())


def whiten(basis: Array, covariance: Array) -> Array:
    """Returns a better lower triangular basis, given the covariance of `basis @ x`."""
    norms = np.sqrt(np.maximum(np.diag(covariance), 1e-300))[:, None]
    correlation = covariance / norms / norms.T
    # Rounding may have made the matrix indefinite, and Cholesky's method would fail. So
    # the diagonal is raised until all eigenvalues are positive.
    shift = degeneracy.COLLINEAR - 2 * min(np.linalg.eigvalsh(correlation)[0], 0)
    factor = np.linalg.cholesky(correlation + shift * np.eye(len(basis)))
    return np.asarray(np.tril(np.linalg.inv(factor)) @ (basis / norms))


def mark_noise(basis: Array, spread: Array, mean: Array) -> Array:
    """Marks the columns that are collinear up to the rounding of their values.

    Each row of `basis` combines columns so as to have unit variance. If rounding errors
    alone could produce that variance, the combination is really constant.
    """
    sizes = (
        np.abs(basis[ROUNDING * np.abs(basis) @ np.hypot(spread, mean) > 1]) * spread
    )
    return np.asarray((sizes > 1e-4 * sizes.max(1, keepdims=True)).any(0))
