"""NumPy reference for `powersgd(rank)`: low-rank compression by power iteration.

Members (model replicas) average two thin factors instead of a full array (leaf).
`leafwise.LeafCodec` calls this module once per compressed leaf v_i, which is reshaped
to the [n, m] matrix with the smallest n + m. With r = min(rank, n, m), a shared
factor Q of shape [m, r] that starts out random, and error feedback residuals e_i,

    M_i  = v_i + e_i
    P    = orthonormalize(mean_i M_i Q)
    Q   <- mean_i M_i^T P, except in columns where P is 0
    mean = P Q^T
    e_i <- M_i - P (M_i^T P)^T

This is one warm-started power iteration on the mean of the M_i, and is exact if that
mean has rank at most r. A leaf is not compressed if 2 r (n + m) >= n m.

References:
    Vogels, Karimireddy and Jaggi, "PowerSGD: Practical low-rank gradient compression
    for distributed optimization", arXiv 1905.13727, 2019.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import PowerSgd
from diamond.runtime.core.reference.compression.leaf_selection import (
    choose_matrix_shape,
)
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.compression.orthonormal import gram_schmidt
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.vectors import Array, add_residuals, average


class PowerSgdState(NamedTuple):
    """One member's warm-start factor and residual for one leaf."""

    q: Array  # Q, shape [m, r], identical on all members.
    residual: Array | None  # e_i, shaped like the leaf. None without error feedback.


def init(config: PowerSgd, leaf: Array, context: LeafContext) -> PowerSgdState:
    """Returns a state with Q sampled uniformly from [-1, 1) and a zero residual."""
    num_rows, num_columns = choose_matrix_shape(leaf.shape)
    rank = min(config.rank, num_rows, num_columns)
    samples = context.sample_initial(Stream.FACTORS, num_columns * rank, leaf.dtype)
    q = samples.reshape(num_columns, rank)
    return PowerSgdState(q, np.zeros_like(leaf) if config.feedback else None)


def average_leaf(
    config: PowerSgd,
    values: list[Array],
    states: list[PowerSgdState],
    context: LeafContext,
) -> tuple[Array, list[PowerSgdState]]:
    """Computes a rank-r approximation of one leaf's mean over the members.

    Args:
        config: Codec settings.
        values: v_i for each member, all of the same shape.
        states: Each member's state.
        context: Unused, since only `init` is random.

    Returns:
        The approximate mean, shaped like the leaf, and the new states.
    """
    shape = values[0].shape
    inputs = add_residuals(values, [state.residual for state in states])
    matrices = [array.reshape(choose_matrix_shape(shape)) for array in inputs]
    p, local_qs = factorize(matrices, states[0].q)
    # P has zero columns if the mean has rank below r. Keep the old Q there, because a
    # zero column of Q would stay zero forever.
    q = np.where(p.any(axis=0), average(local_qs), states[0].q)
    mean = (p @ q.T).reshape(shape)
    if not config.feedback:
        return mean, [PowerSgdState(q, None)] * len(values)
    # The paper subtracts the shared mean instead of the member's projection. The means
    # agree in exact arithmetic, but the paper's residuals drift apart without bound.
    pairs = zip(matrices, local_qs, strict=True)
    residuals = [matrix - p @ local_q.T for matrix, local_q in pairs]
    return mean, [PowerSgdState(q, residual.reshape(shape)) for residual in residuals]


def factorize(matrices: list[Array], q: Array) -> tuple[Array, list[Array]]:
    """Runs one power iteration on the mean of `matrices`.

    Args:
        matrices: Each member's M_i, shape `[n, m]`.
        q: Previous right factor, shape `[m, r]`.

    Returns:
        P, shape `[n, r]`, and each member's right factor M_i^T P, shape `[m, r]`.

    Example:
        >>> p, qs = factorize([np.array([[0.0, 0.0], [3.0, 4.0]])], np.ones((2, 1)))
        >>> p @ qs[0].T
        array([[0., 0.],
               [3., 4.]])
    """
    p = gram_schmidt(average([matrix @ q for matrix in matrices]))
    return p, [matrix.T @ p for matrix in matrices]
