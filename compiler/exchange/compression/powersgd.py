"""PowerSGD: sends low-rank factors, refined by one power iteration per exchange.

The N replicas approximate the mean y of their gradients v_i by a product of rank r:

    M_i = v_i + e_i          each tensor as a matrix of n by m values
    P   = orthonormal columns of (1/N) sum_i M_i Q
    Q  <- (1/N) sum_i M_i^T P
    y   = P Q^T
    e_i <- M_i - P (M_i^T P)^T

Q starts as noise shared by all replicas and warm-starts the next exchange. A tensor of
a traced model is read by its role: each matrix of a stack has factors of its own, with
n inputs and m outputs. Any other is reshaped to the matrix that minimizes n + m.

Cost: r (n + m) values per tensor instead of n m. Two all-reduces cover all tensors and
send 2 b r (n + m) (N-1)/N bytes for values of b bytes. Memory: one copy of the values
for e, and r m values for Q.

Special cases: exact if the mean of M has rank at most r. Vectors, and tensors with
2 r (n + m) >= n m, are sent uncompressed.

References: T. Vogels, S. Karimireddy, M. Jaggi, PowerSGD: Practical Low-Rank Gradient
Compression for Distributed Optimization, arXiv 1905.13727, 2019.

Implementation: The residual e_i is measured against the replica's local approximation
rather than against y. Both choices have the same mean, but only the former stays
bounded on each replica.
"""

import math
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Compressor, Leaves, Shape, map_with_index
from diamond.compiler.exchange.payloads.low_rank import (
    gram_schmidt,
    matmul,
    sample_matrix,
)
from diamond.compiler.exchange.payloads.per_tensor import (
    add_residual,
    average_in_one_message,
    zeros_like,
)
from diamond.compiler.exchange.payloads.uncompressed import skip_vectors
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan.roles import ArrayRole


class PowerSgdState(NamedTuple):
    """Per-member PowerSGD state.

    Attributes:
        right_factors: The factor Q, `[m, r]` per matrix, identical on all members.
        residual: Residual e, shaped like the values, or None without feedback.
    """

    right_factors: Leaves
    residual: Leaves | None


def powersgd(
    *,
    rank: int = 1,
    feedback: bool = True,
    seed: int = 0,
    roles: Mapping[int, ArrayRole] = {},
) -> Compressor:
    """Returns a compressor that approximates each tensor's mean at low rank.

    Args:
        rank: Rank r of the approximation.
        feedback: Whether to carry the approximation error over to the next exchange.
        seed: Seed of the initial Q. Must be the same on all members.
        roles: Those that are known, by the position of the leaf.

    Example:
        >>> compressor = powersgd(rank=2)
        >>> compressor.skip_reason((30, 40)), compressor.skip_reason((4, 40))
        (None, 'less than twice as large as factors of rank 2')
    """

    def skip_reason(shape: Shape) -> str | None:
        """Skips tensors for which the factors would not halve the traffic."""
        if len(shape) < 2:
            return skip_vectors(shape)
        n, m = _choose_matrix_shape(shape)
        if 2 * min(rank, n, m) * (n + m) < n * m:
            return None
        return f"less than twice as large as factors of rank {rank}"

    def sample_right_factor(leaf_index: int, leaf: jax.Array) -> jax.Array:
        *stack, n, m = jax.eval_shape(partial(to_matrices, leaf_index), leaf).shape
        # The order in which a library lists its leaves must not change a step.
        number = 0 if leaf_index in roles else leaf_index
        factor = sample_matrix(seed, number, (m, min(rank, n, m)), leaf.dtype)
        return jnp.broadcast_to(factor, (*stack, *factor.shape))

    def to_matrices(leaf_index: int, leaf: jax.Array) -> jax.Array:
        if (role := roles.get(leaf_index)) is None:
            return leaf.reshape(_choose_matrix_shape(leaf.shape))
        return role.fold(leaf)

    def to_leaves(matrices: Leaves, like: Leaves) -> Leaves:
        def to_leaf(leaf_index: int, x: jax.Array) -> jax.Array:
            shape, role = like[leaf_index].shape, roles.get(leaf_index)
            return role.unfold(x, shape) if role else x.reshape(shape)

        return map_with_index(to_leaf, matrices)

    def init(values: Leaves) -> PowerSgdState:
        right = map_with_index(sample_right_factor, values)
        return PowerSgdState(right, zeros_like(values) if feedback else None)

    def mean(
        values: Leaves, state: PowerSgdState, wire: Wire, pattern: int
    ) -> tuple[Leaves, PowerSgdState]:
        """Runs one power iteration and returns the low-rank mean P Q^T."""
        del pattern
        matrices = map_with_index(to_matrices, add_residual(values, state.residual))
        # The first all-reduce yields P, `[n, r]`, and the second Q, `[m, r]`.
        products = jax.tree.map(matmul, matrices, state.right_factors)
        left = jax.tree.map(_orthonormalize, average_in_one_message(products, wire))
        local_right = jax.tree.map(lambda v, p: matmul(v.mT, p), matrices, left)
        # A zero column of P would zero the same column of Q for all later iterations,
        # so keep the previous column in that case.
        right = jax.tree.map(
            lambda p, q, old_q: jnp.where(jnp.any(p != 0, -2, keepdims=True), q, old_q),
            left,
            average_in_one_message(local_right, wire),
            state.right_factors,
        )
        means = to_leaves(jax.tree.map(_reconstruct, left, right), values)
        if not feedback:
            return means, PowerSgdState(right, None)
        decoded = jax.tree.map(_reconstruct, left, local_right)
        residual = to_leaves(jax.tree.map(jnp.subtract, matrices, decoded), values)
        return means, PowerSgdState(right, residual)

    return Compressor(
        init=init,
        mean=mean,
        equations=_format_equations(rank, feedback),
        route="sum",
        reason="an all-reduce can sum the factors",
        skip_reason=skip_reason,
        reads_roles=True,
    )


def _choose_matrix_shape(shape: Shape) -> tuple[int, int]:
    """Returns the most nearly square `(n, m)` obtainable by merging adjacent dims."""
    splits = range(1, len(shape))
    shapes = [(math.prod(shape[:dim]), math.prod(shape[dim:])) for dim in splits]
    return min(shapes, key=sum)


def _orthonormalize(x: jax.Array) -> jax.Array:
    columns: jax.Array = (jax.vmap(gram_schmidt) if x.ndim > 2 else gram_schmidt)(x)
    return columns


def _reconstruct(left: jax.Array, right: jax.Array) -> jax.Array:
    """Returns P Q^T."""
    return matmul(left, right.mT)


def _format_equations(rank: int, feedback: bool) -> tuple[str, ...]:
    """Returns the update in symbols, for `diamondc explain`."""
    operand = "({x} + e)" if feedback else "{x}"
    lines = (
        f"P = orthonormal columns of the mean of {operand} Q, rank {rank}",
        f"Q <- mean of {operand}^T P",
        "{y} = P Q^T",
    )
    residual = "e <- {x} + e - P P^T ({x} + e)"
    return (*lines, residual) if feedback else lines
