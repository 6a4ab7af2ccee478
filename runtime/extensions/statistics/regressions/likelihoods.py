"""Computes each row's loss in a regression, with its first two derivatives.

The derivatives are taken by the scores, which are the linear predictors and have the
shape `[outputs, rows]`. K classes have K - 1 outputs, which the matrix `contrasts`
expands to K logits. K free logits would have no unique solution, since adding the same
number to all of them changes no probability.
"""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from diamond.runtime.extensions.statistics.moments import Array

# A Poisson regression's score, the logarithm of its predicted count, is capped at this
# value. `exp(60)` exceeds any real count, and sums of such values are still finite in
# fp32.
MAX_LOG_RATE = 60.0


class Derivatives(NamedTuple):
    """The loss of each row, and its derivatives by the scores."""

    losses: Array  # [rows]
    slopes: Array  # [outputs, rows]
    curvatures: Iterable[Array]  # [rows] for each pair of outputs in a lower triangle


def make_contrasts(num_classes: int) -> Array:
    """Returns the orthonormal matrix `[classes, outputs]` that maps scores to logits.

    With two classes, the first has the logit 0. With more, the logits add up to 0
    (Helmert's contrasts). Both are scikit-learn's conventions, so a ridge penalty gives
    the same fit here as it does there.
    """
    if num_classes == 2:
        return np.array([[0.0], [1.0]])
    sizes = np.arange(1, num_classes)
    contrasts = np.tri(num_classes - 1, num_classes).T
    contrasts[sizes, sizes - 1] = -sizes
    return np.asarray(contrasts / np.sqrt(sizes * (sizes + 1)))


def squared_error(scores: Array, y: Array) -> Derivatives:
    """Returns the squared residuals, with the derivatives of half of them.

    The solver thus minimizes half the squared error plus `l2 / 2 * |W|^2`, where W is
    the coefficients. Both terms are halved, so the solution is that of ordinary ridge
    regression with the penalty `l2`.
    """
    residuals = scores - y
    return Derivatives(residuals[0] ** 2, residuals, [np.ones(len(y))])


def poisson_deviance(scores: Array, y: Array) -> Derivatives:
    """Returns the Poisson loss of each count, whose mean is `exp(score)`.

    The loss is the negative log-likelihood, shifted so that it is 0 if the mean equals
    the count. That is half of what statistics calls the deviance.
    """
    scores = np.minimum(scores, MAX_LOG_RATE)
    means = np.exp(scores)
    residuals = means - y
    losses = residuals[0] - y * (scores[0] - np.log(y + (y == 0)))
    return Derivatives(losses, residuals, means)


def cross_entropy(scores: Array, y: Array, contrasts: Array) -> Derivatives:
    """Returns the cross-entropy of class indices, in a form that cannot overflow."""
    # Two classes have a faster form, with one exponential for each row.
    if len(contrasts) == 2:
        signs = 1.0 - 2.0 * y
        errors = scores[0] * signs
        odds = np.exp(-np.abs(errors))
        larger = 1 / (1 + odds)
        smaller = odds * larger
        # The maximum is 1 where `errors` is positive, and `odds` elsewhere. `np.where`
        # would give the same, but more slowly, since the CPU mispredicts its branches.
        slopes = signs * larger * np.maximum(odds, errors > 0)
        losses = np.maximum(errors, 0) + np.log1p(odds)
        return Derivatives(losses, slopes[None], [smaller * larger])
    logits = contrasts @ scores
    logits -= logits.max(0)
    odds = np.exp(logits)
    total = odds.sum(0)
    probabilities = odds / total
    means = contrasts.T @ probabilities
    deviations = contrasts.T[:, :, None] - means[:, None]
    curvatures = (
        np.einsum("kn,kn,kn->n", probabilities, deviations[a], deviations[b])
        for a, b in zip(*np.tril_indices(len(scores)), strict=True)
    )
    losses = np.log(total) - logits[y, np.arange(len(y))]
    return Derivatives(losses, means - contrasts[y].T, curvatures)
