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


def whiten(
    basis: Array, covariance: Array, names: Array, spread: Array, mean: Array
) -> Array:
    """Returns a better basis, which is lower triangular.

    Args:
        basis: `[columns, columns]`, at first the identity.
        covariance: That of `basis @ x`.
        names: Of the columns of `x`, which must all vary.
        spread: Their standard deviations.
        mean: Their means.

    Raises:
        FitError: If some mix of columns varies only by the rounding of their values.
    """
    norms = np.sqrt(np.maximum(np.diag(covariance), 1e-300))[:, None]
    correlation = covariance / norms / norms.T
    # Rounding may have made it indefinite.
    shift = degeneracy.COLLINEAR - 2 * min(np.linalg.eigvalsh(correlation)[0], 0)
    factor = np.linalg.cholesky(correlation + shift * np.eye(len(basis)))
    basis = np.tril(np.linalg.inv(factor)) @ (basis / norms)
    is_noise = ROUNDING * np.abs(basis) @ np.hypot(spread, mean) > 1
    if is_noise.any():
        sizes = np.abs(basis[is_noise]) * spread
        is_involved = (sizes > 1e-4 * sizes.max(1, keepdims=True)).any(0)
        raise degeneracy.make_collinearity_error(names[is_involved], 0.0)
    return basis
