"""Helpers for compressors that treat each tensor separately, such as PowerSGD.

Blockwise codecs flatten the model into one vector. Sparse and low-rank compressors keep
a list of leaves instead, with None for the leaves that they skip. This module provides
error feedback and fused averaging for such lists, and the linear algebra of the
low-rank methods.
"""

import math

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, map_leaves
from diamond.compiler.exchange.payloads.bucket import ravel
from diamond.compiler.exchange.payloads.uncompressed import average_uncompressed
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.random_bits import fold_in, make_key, uniform


def zeros_like(values: Leaves) -> Leaves:
    """Returns zeros shaped like each leaf, preserving None entries."""
    return map_leaves(jnp.zeros_like, values)


def add_residual(values: Leaves, residual: Leaves | None) -> Leaves:
    """Adds the error-feedback residual to `values`; None means no feedback.

    Example:
        >>> add_residual([1.0, None], [0.5, None]), add_residual([1.0], None)
        ([1.5, None], [1.0])
    """
    if residual is None:
        return values
    return map_leaves(lambda v, e: v + e, values, residual)


def average_in_one_message(values: Leaves, wire: Wire) -> Leaves:
    """Averages all leaves over the wire's mesh axis with a single all-reduce."""
    vector, unravel = ravel(values)
    [mean] = average_uncompressed([vector], wire)
    return unravel(mean)


def matmul(a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns `a @ b` at full precision, which GPUs and TPUs do not use by default."""
    return jnp.matmul(a, b, precision=jax.lax.Precision.HIGHEST)


def gram_schmidt(matrix: jax.Array) -> jax.Array:
    """Orthonormalizes the columns of an `[n, r]` matrix by modified Gram-Schmidt.

    A column that is numerically dependent on earlier ones becomes zero, because
    normalizing it would only amplify rounding noise. Non-finite inputs produce NaN.

    Example:
        >>> gram_schmidt(jnp.array([[3.0, 3.0, 1.0], [0.0, 0.0, 2.0]]))
        Array([[1., 0., 0.],
               [0., 0., 1.]], dtype=float32)
    """
    # A column counts as dependent if projection shrinks it by a factor of sqrt(eps).
    min_norms = math.sqrt(jnp.finfo(matrix.dtype).eps) * _compute_column_norms(matrix)
    indices = jnp.arange(matrix.shape[1])

    def normalize_column(index: int, columns: jax.Array) -> jax.Array:
        """Normalizes one column and projects it out of all later columns."""
        column = jax.lax.dynamic_slice_in_dim(columns, index, 1, axis=1)
        norm = _compute_column_norms(column)
        # Without the finiteness test, inf <= inf would zero an overflow and hide it.
        is_dependent = (norm <= min_norms[index]) & jnp.isfinite(norm)
        inverse = 1 / jnp.where(is_dependent, 1, norm)
        unit = jnp.where(is_dependent, 0, column * inverse)
        projections = jnp.sum(unit * columns, axis=0)
        # `index` is traced, so select columns with masks rather than slices.
        columns = jnp.where(indices > index, columns - unit * projections, columns)
        return jnp.where(indices == index, unit, columns)

    orthonormal: jax.Array = jax.lax.fori_loop(
        0, matrix.shape[1], normalize_column, matrix
    )
    return orthonormal


def sample_matrix(
    seed: int, leaf_index: int, shape: tuple[int, int], dtype: jnp.dtype
) -> jax.Array:
    """Samples a matrix uniformly from [-1, 1), determined by a seed and a leaf index.

    Example:
        >>> sample_matrix(1, 0, (3, 2), jnp.float32).shape
        (3, 2)
    """
    key = make_key(fold_in(seed, leaf_index), 0, 0)
    return 2 * uniform(key, shape).astype(dtype) - 1


def _compute_column_norms(matrix: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.sum(matrix * matrix, axis=0))
