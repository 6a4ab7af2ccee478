"""PowerSGD: sends low-rank factors, from one power iteration per exchange.

    M_i = v_i + e_i          each tensor as a matrix of n by m values
    P   = orthonormal columns of (1/N) sum_i M_i Q
    Q  <- (1/N) sum_i M_i^T P
    y   = P Q^T
    e_i <- M_i - P (M_i^T P)^T

Q is kept from one exchange to the next, so that the power iteration continues; it
starts as noise that is equal on all members. The residual e_i is that of a member's own
matrix, not of the mean (both have the same mean over members, but the former stays
bounded on each). A tensor of three dims or more is folded to a matrix where n + m is
smallest.

Cost: r (n + m) values per tensor instead of n m, in two all-reduces for all tensors: 2
b r (n + m) (N-1)/N bytes for values of b bytes. Memory: one copy of the values for e,
and r m values for Q.
Special cases: exact if the mean of M has at most rank r. A tensor for which the factors
would not be at most half as large, 2 r (n + m) >= n m, is sent uncompressed, and so are
vectors.

References: T. Vogels, S. Karimireddy, M. Jaggi, PowerSGD: Practical Low-Rank Gradient
Compression for Distributed Optimization, arXiv 1905.13727, 2019.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Compressor, Leaves, Shape, skip_vectors
from diamond.compiler.exchange.payloads.per_tensor import (
    add_residual,
    gram_schmidt,
    matmul,
    mean_in_one_message,
    noise_matrix,
    zeros_like,
)
from diamond.compiler.exchange.wire import Wire


class PowerSgdState(NamedTuple):
    """What one device keeps.

    Attributes:
        right: `[m, r]` per tensor, the factor Q; equal along the axis.
        lost: The residual, like the values; None without feedback.
    """

    right: Leaves
    lost: Leaves | None


def powersgd(*, rank: int = 1, feedback: bool = True, seed: int = 0) -> Compressor:
    """Returns the mean as a product of two thin matrices.

    Args:
        rank: Columns of the factors.
        feedback: Add the approximation error to the next exchange.
        seed: Seed of the initial factors.

    Example:
        >>> (
        ...     powersgd(rank=2).skip_reason((30, 40)),
        ...     powersgd(rank=2).skip_reason((4, 40)),
        ... )
        ('', 'less than twice as large as factors of rank 2')
    """

    def skip_reason(shape: Shape) -> str:
        if len(shape) < 2:
            return skip_vectors(shape)
        n, m = _matrix_shape(shape)
        pays = 2 * min(rank, n, m) * (n + m) < n * m
        return "" if pays else f"less than twice as large as factors of rank {rank}"

    def init(values: Leaves) -> PowerSgdState:
        def draw_factor(index: int, leaf: jax.Array) -> jax.Array:
            n, m = _matrix_shape(leaf.shape)
            return noise_matrix(seed, index, (m, min(rank, n, m)), leaf.dtype)

        right = [v if v is None else draw_factor(i, v) for i, v in enumerate(values)]
        return PowerSgdState(right, zeros_like(values) if feedback else None)

    def mean(
        values: Leaves, state: PowerSgdState, wire: Wire, pattern: int
    ) -> tuple[Leaves, PowerSgdState]:
        del pattern
        matrices = jax.tree.map(
            lambda v: v.reshape(_matrix_shape(v.shape)),
            add_residual(values, state.lost),
        )
        products = jax.tree.map(matmul, matrices, state.right)
        left = jax.tree.map(gram_schmidt, mean_in_one_message(products, wire))
        own_right = jax.tree.map(lambda m, p: matmul(m.T, p), matrices, left)
        # A column of P that is 0 gives one of Q, which would stay 0 in all later
        # iterations: there the old column of Q is kept.
        right = jax.tree.map(
            lambda p, q, old_q: jnp.where(jnp.any(p != 0, axis=0), q, old_q),
            left,
            mean_in_one_message(own_right, wire),
            state.right,
        )
        means = jax.tree.map(_multiply, left, right, values)
        if not feedback:
            return means, PowerSgdState(right, None)
        sent = jax.tree.map(_multiply, left, own_right, values)
        residual = jax.tree.map(lambda m, c: m.reshape(c.shape) - c, matrices, sent)
        return means, PowerSgdState(right, residual)

    return Compressor(
        init=init,
        mean=mean,
        equations=_equations(rank, feedback),
        route="sum",
        reason="an all-reduce can sum the factors",
        skip_reason=skip_reason,
    )


def _matrix_shape(shape: Shape) -> tuple[int, int]:
    """Returns the shape of the squarest matrix that a tensor folds into."""
    cuts = range(1, len(shape))
    shapes = [(math.prod(shape[:cut]), math.prod(shape[cut:])) for cut in cuts]
    return min(shapes, key=sum)


def _multiply(left: jax.Array, right: jax.Array, template: jax.Array) -> jax.Array:
    return matmul(left, right.T).reshape(template.shape)


def _equations(rank: int, feedback: bool) -> tuple[str, ...]:
    total = "({x} + e)" if feedback else "{x}"
    lines = (
        f"P = orthonormal columns of the mean of {total} Q, rank {rank}",
        f"Q <- mean of {total}^T P",
        "{y} = P Q^T",
    )
    residual = "e <- {x} + e - P P^T ({x} + e)"
    return (*lines, residual) if feedback else lines
