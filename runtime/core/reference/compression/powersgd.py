"""NumPy reference for `powersgd(rank)`: low-rank compression by power iteration.

Members (model replicas) average two thin factors instead of a full array (leaf).
`leafwise.LeafCodec` calls this module once per compressed leaf v_i, which is reshaped
to the [n, m] matrix with the smallest n + m. A leaf with a role is instead a stack of
matrices of inputs by outputs, each treated by itself. With r = min(rank, n, m), a
shared factor Q of shape [m, r] that starts out random, and feedback residuals e_i,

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

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import PowerSgd
from diamond.runtime.core.reference.compression.leaf_selection import (
    list_matrices,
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
    *stack, num_rows, num_columns = list_matrices(leaf, context.role).shape
    rank = min(config.rank, num_rows, num_columns)
    if context.role:  # All matrices with so many outputs start alike.
        context = replace(context, leaf_index=0)
    samples = context.sample_initial(Stream.FACTORS, num_columns * rank, leaf.dtype)
    q = np.tile(samples.reshape(num_columns, rank), (*stack, 1, 1))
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
        context: Has the leaf's role.

    Returns:
        The approximate mean, shaped like the leaf, and the new states.
    """
    like = values[0]
    places = list_matrices(np.arange(like.size).reshape(like.shape), context.role)

    def to_leaf(matrices: Array) -> Array:
        flat = np.empty(like.size, matrices.dtype)
        flat[places] = matrices
        return flat.reshape(like.shape)

    inputs = add_residuals(values, [state.residual for state in states])
    matrices = [array.ravel()[places] for array in inputs]
    p, local_qs = factorize(matrices, states[0].q)
    # P has zero columns if the mean has rank below r. Keep the old Q there, because a
    # zero column of Q would stay zero forever.
    q = np.where(p.any(axis=-2, keepdims=True), average(local_qs), states[0].q)
    mean = to_leaf(p @ q.mT)
    if not config.feedback:
        return mean, [PowerSgdState(q, None)] * len(values)
    # The paper subtracts the shared mean instead of the member's projection. The means
    # agree in exact arithmetic, but the paper's residuals drift apart without bound.
    pairs = zip(matrices, local_qs, strict=True)
    residuals = [matrix - p @ local_q.mT for matrix, local_q in pairs]
    return mean, [PowerSgdState(q, to_leaf(residual)) for residual in residuals]


def factorize(matrices: list[Array], q: Array) -> tuple[Array, list[Array]]:
    """Runs one power iteration on the mean of `matrices`.

    Args:
        matrices: Each member's M_i, shape `[n, m]`, or stacks of these.
        q: Previous right factor, shape `[m, r]`.

    Returns:
        P, shape `[n, r]`, and each member's right factor M_i^T P, shape `[m, r]`.

    Example:
        >>> p, qs = factorize([np.array([[0.0, 0.0], [3.0, 4.0]])], np.ones((2, 1)))
        >>> p @ qs[0].T
        array([[0., 0.],
               [3., 4.]])
    """
    products = average([matrix @ q for matrix in matrices])
    p = np.vectorize(gram_schmidt, signature="(n,r)->(n,r)")(products)
    return p, [matrix.mT @ p for matrix in matrices]
