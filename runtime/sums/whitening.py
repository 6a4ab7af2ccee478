"""A basis in which nearly collinear columns are uncorrelated.

Sums of products square the condition number, so they lose what tells the powers of a
year apart. They still show how to combine the columns so that the next pass loses less.
Two such passes reach the precision of a QR decomposition of the rows. This is Fukaya et
al., "Shifted CholeskyQR for computing the QR factorization of ill-conditioned matrices"
(2020).
"""

import numpy as np

from diamond.runtime.sums import degeneracy
from diamond.runtime.sums.moments import ROUNDING, Array

# An eigenvalue of the correlations under this costs the Hessian's inverse four digits.
ILL_CONDITIONED = 1e-4


def is_white(covariance: Array) -> bool:
    """Returns whether the columns of a basis have near unit variance in all mixes."""
    return bool((np.linalg.eigvalsh(covariance) > 0.01).all())


def whiten(basis: Array, covariance: Array) -> Array:
    """Returns a better lower triangular basis, given the covariance of `basis @ x`."""
    norms = np.sqrt(np.maximum(np.diag(covariance), 1e-300))[:, None]
    correlation = covariance / norms / norms.T
    # Rounding may have made it indefinite.
    shift = degeneracy.COLLINEAR - 2 * min(np.linalg.eigvalsh(correlation)[0], 0)
    factor = np.linalg.cholesky(correlation + shift * np.eye(len(basis)))
    return np.asarray(np.tril(np.linalg.inv(factor)) @ (basis / norms))


def mark_noise(basis: Array, spread: Array, mean: Array) -> Array:
    """Marks the columns of the mixes that vary only by the rounding of their values."""
    sizes = (
        np.abs(basis[ROUNDING * np.abs(basis) @ np.hypot(spread, mean) > 1]) * spread
    )
    return np.asarray((sizes > 1e-4 * sizes.max(1, keepdims=True)).any(0))
