"""Functions for compressors that treat each tensor separately, such as PowerSGD.

Residuals have the tensors' shapes. The small arrays of all tensors are sent in one
message.
"""

import math

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.payloads.uncompressed import uncompressed_mean
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.random_bits import fold_in, make_key, uniform


def zeros_like(values: Leaves) -> Leaves:
    """Returns leaves of zeros, and None for None."""
    zeros: Leaves = jax.tree.map(jnp.zeros_like, values)
    return zeros


def add_residual(values: Leaves, residual: Leaves | None) -> Leaves:
    """Returns the sum of values and the residual of earlier ones, if there is one.

    Example:
        >>> add_residual([1.0, None], [0.5, None]), add_residual([1.0], None)
        ([1.5, None], [1.0])
    """
    if residual is None:
        return values
    totals: Leaves = jax.tree.map(lambda v, e: v + e, values, residual)
    return totals


def mean_in_one_message(values: Leaves, wire: Wire) -> Leaves:
    """Returns the exact mean of leaves, which are sent in one message."""
    bucket = make_bucket(leaf_shapes(values), block=1)
    [vector] = uncompressed_mean([pack(values, bucket)], wire)
    leaves: Leaves = unpack(vector, bucket, values)
    return leaves


def matmul(a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns `a @ b`, computed in the matrices' own type on every backend."""
    return jnp.matmul(a, b, precision=jax.lax.Precision.HIGHEST)


def gram_schmidt(matrix: jax.Array) -> jax.Array:
    """Makes the columns of `[n, r]` orthonormal, from the first to the last.

    A column that is a combination of earlier ones up to rounding becomes zeros: what is
    left of it is noise, which must not be scaled to length 1. Where values are not
    finite the result is NaN.

    Example:
        >>> gram_schmidt(jnp.array([[3.0, 3.0, 1.0], [0.0, 0.0, 2.0]]))
        Array([[1., 0., 0.],
               [0., 0., 1.]], dtype=float32)
    """
    min_norms = math.sqrt(jnp.finfo(matrix.dtype).eps) * _norms(matrix)
    indices = jnp.arange(matrix.shape[1])

    def normalize_column(index: int, columns: jax.Array) -> jax.Array:
        """Scales one column to length 1 and removes it from those after it."""
        column = jax.lax.dynamic_slice_in_dim(columns, index, 1, axis=1)
        norm = _norms(column)
        is_dependent = (norm <= min_norms[index]) & jnp.isfinite(norm)
        inverse = 1 / jnp.where(is_dependent, 1, norm)
        unit = jnp.where(is_dependent, 0, column * inverse)
        projections = jnp.sum(unit * columns, axis=0)
        columns = jnp.where(indices > index, columns - unit * projections, columns)
        return jnp.where(indices == index, unit, columns)

    orthonormal: jax.Array = jax.lax.fori_loop(
        0, matrix.shape[1], normalize_column, matrix
    )
    return orthonormal


def noise_matrix(
    seed: int, leaf: int, shape: tuple[int, int], dtype: jnp.dtype
) -> jax.Array:
    """Returns a leaf's initial matrix: uniform noise in [-1, 1).

    Example:
        >>> noise_matrix(1, 0, (3, 2), jnp.float32).shape
        (3, 2)
    """
    key = make_key(fold_in(seed, leaf), 0, 0)
    return 2 * uniform(key, shape).astype(dtype) - 1


def _norms(matrix: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.sum(matrix * matrix, axis=0))
