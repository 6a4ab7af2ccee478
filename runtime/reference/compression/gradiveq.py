"""NumPy reference for `gradiveq(slice, keep, every)`: PCA compression of gradients.

Each member (model replica) flattens an array p_i = v_i + e_i, its gradient plus its
residual, into zero-padded rows X_i of K = `slice` values. It sends only d = `keep`
coefficients per row, in a basis U [K, d] around a center mu [K] that all members share:

    y    = mean_i (X_i - mu) U
    mean = y U^T + mu
    e_i <- p_i - ((X_i - mu) U U^T + mu)

Exchanges 0, `every`, 2 `every`, ... are uncompressed and refit the basis:

    mean = mean_i p_i, with rows X
    mu  <- the mean of the rows
    S    = (X - mu)^T (X - mu)
    U   <- orthonormalize(S U), twice
    e_i <- 0

The mean is exact if d = K and U has full rank. The paper computes an exact PCA over
several steps and has no error feedback. `leafwise.LeafCodec` calls this module once per
compressed parameter array (leaf).

References:
    Yu, Lin, Narra, Li, Li, Kim, Schwing, Annavaram and Avestimehr, "GradiVeQ: Vector
    quantization for bandwidth-efficient gradient aggregation in distributed CNN
    training", arXiv 1811.03617, 2018.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gradiveq
from diamond.runtime.reference import noise
from diamond.runtime.reference.compression.leafwise import LeafContext
from diamond.runtime.reference.compression.orthonormal import gram_schmidt
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import Array, add_residuals, average


class GradiveqState(NamedTuple):
    """One member's PCA model and residual for one leaf."""

    basis: Array  # U, shape [K, d], identical on all members.
    mean: Array  # mu, shape [K], identical on all members.
    residual: Array | None  # e_i, shaped like the leaf. None without error feedback.


def init(term: Gradiveq, leaf: Array, context: LeafContext) -> GradiveqState:
    """Returns a random orthonormal basis with a zero center and a zero residual."""
    seed = context.derive_init_seed(Stream.BASES)
    u = noise.uniform(seed, 0, 0, term.slice * term.keep).astype(leaf.dtype)
    basis = gram_schmidt(2 * u.reshape(term.slice, term.keep) - 1)
    residual = np.zeros_like(leaf) if term.feedback else None
    return GradiveqState(basis, np.zeros(term.slice, leaf.dtype), residual)


def exchange(
    term: Gradiveq,
    values: list[Array],
    states: list[GradiveqState],
    context: LeafContext,
) -> tuple[Array, list[GradiveqState]]:
    """Averages one leaf over the members, refitting the basis when that is due.

    Args:
        term: Codec settings.
        values: v_i for each member, all of the same shape.
        states: Each member's state.
        context: The leaf's seed, and the exchange counter that schedules refits.

    Returns:
        The mean, shaped like the leaf, and the new states.
    """
    inputs = add_residuals(values, [state.residual for state in states])
    basis, center = states[0].basis, states[0].mean
    if context.count % term.every == 0:
        mean = average(inputs)
        initial = init(term, mean, context)
        # Power iteration cannot revive a zero column, so restart those columns.
        basis = np.where(basis.any(axis=0), basis, initial.basis)
        basis, center = _fit_pca(_to_rows(mean, term.slice), basis)
        return mean, [GradiveqState(basis, center, initial.residual)] * len(values)

    def decode(coefficients: Array) -> Array:
        rows: Array = coefficients @ basis.T + center
        return rows.ravel()[: values[0].size].reshape(values[0].shape)

    codes = [(_to_rows(p, term.slice) - center) @ basis for p in inputs]  # [rows, d]
    pairs = zip(inputs, codes, strict=True)
    residuals = [p - decode(y) if term.feedback else None for p, y in pairs]
    return decode(average(codes)), [GradiveqState(basis, center, e) for e in residuals]


def _fit_pca(rows: Array, basis: Array) -> tuple[Array, Array]:
    """Returns `(U, mu)` for `rows`, after two power iterations starting at `basis`."""
    center = np.sum(rows, axis=0) * (1 / len(rows))
    centered = rows - center
    # Squares of small gradients underflow. Rescaling leaves the principal axes intact.
    absmax = np.max(np.abs(centered))
    is_zero = absmax < np.finfo(rows.dtype).tiny
    centered = np.zeros_like(centered) if is_zero else centered * (1 / absmax)
    scatter = centered.T @ centered  # [K, K]
    for _ in range(2):
        basis = gram_schmidt(scatter @ basis)
    return basis, center


def _to_rows(leaf: Array, width: int) -> Array:
    """Flattens a leaf into rows of `width` values, zero-padding the last row.

    Example:
        >>> _to_rows(np.array([1.0, 2.0, 3.0]), 2)
        array([[1., 2.],
               [3., 0.]])
    """
    return np.pad(leaf.ravel(), (0, -leaf.size % width)).reshape(-1, width)
