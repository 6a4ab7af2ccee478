"""`powersgd(rank)`: sends the factors of a low-rank approximation.

Each compressed leaf is reshaped to a matrix M [n, m] with the smallest n + m. With r =
min(rank, n, m), Q [m, r] is equal on all members, and random at first:

    M_i  = v_i + e_i
    P    = mean_i M_i Q,        P^ = the columns of P made orthonormal
    Q   <- mean_i M_i^T P^, except for columns where P^ is 0
    mean = P^ Q^T
    e_i <- M_i - P^ (M_i^T P^)^T

This is one step of the power method for the mean of the M_i, starting from the last
result; it is exact if that mean has at most rank r. Both means are sum_i x_i (1/N). A
leaf is dense if 2 r (n + m) >= n m.

Vogels, Karimireddy and Jaggi, "PowerSGD: Practical low-rank gradient compression for
distributed optimization", arXiv 1905.13727, 2019. A column of P^ is 0 if the rank of
the mean is too low; then the column of Q is kept, or it would stay 0. A member's
residual is the error of its own projection, not of the mean's. In exact arithmetic both
give the same means, but with the paper's the difference between members grows without
bound.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import PowerSgd
from diamond.runtime.reference import noise
from diamond.runtime.reference.compression.leafwise import LeafContext
from diamond.runtime.reference.compression.orthonormal import gram_schmidt
from diamond.runtime.reference.compression.uncompressed import matrix_shape
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import Array, average


class PowerSgdState(NamedTuple):
    """The state of one leaf at one member."""

    q: Array  # [m, r]: Q, the same at all members
    error: Array | None  # [the leaf's shape]: e_i; None without feedback


def init(term: PowerSgd, leaf: Array, context: LeafContext) -> PowerSgdState:
    """Returns a random Q and an error of 0."""
    n, m = matrix_shape(leaf.shape)
    r = min(term.rank, n, m)
    seed = context.derive_init_seed(Stream.FACTORS)
    u = noise.uniform(seed, 0, 0, m * r).astype(leaf.dtype).reshape(m, r)
    return PowerSgdState(2 * u - 1, np.zeros_like(leaf) if term.feedback else None)


def exchange(
    _: PowerSgd, values: list[Array], memories: list[PowerSgdState], __: LeafContext
) -> tuple[Array, list[PowerSgdState]]:
    """Returns the mean of one leaf, and each member's new state."""
    shape, q = values[0].shape, memories[0].q
    matrices = []
    for v, memory in zip(values, memories, strict=True):
        corrected = v if memory.error is None else v + memory.error
        matrices.append(corrected.reshape(matrix_shape(shape)))
    p, sides = factorize(matrices, q)
    q = np.where(p.any(axis=0), average(sides), q)
    new_memories = [PowerSgdState(q, None)] * len(values)
    if memories[0].error is not None:
        pairs = zip(matrices, sides, strict=True)
        new_memories = [
            PowerSgdState(q, (m - p @ side.T).reshape(shape)) for m, side in pairs
        ]
    return (p @ q.T).reshape(shape), new_memories


def factorize(matrices: list[Array], q: Array) -> tuple[Array, list[Array]]:
    """Returns P^, and for each matrix M_i its own M_i^T P^.

    Example:
        >>> p, sides = factorize([np.array([[0.0, 0.0], [3.0, 4.0]])], np.ones((2, 1)))
        >>> p @ sides[0].T
        array([[0., 0.],
               [3., 4.]])
    """
    p = gram_schmidt(average([matrix @ q for matrix in matrices]))
    return p, [matrix.T @ p for matrix in matrices]
