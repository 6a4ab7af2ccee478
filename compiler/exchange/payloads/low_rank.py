"""Linear algebra shared by the low-rank compressors, PowerSGD and GradiVeQ.

Both track a subspace by power iteration: they start from `sample_matrix`, multiply by
the gradients, and orthonormalize the product. The functions are deterministic, so all
members of a mesh axis arrive at the same basis without sending it.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.random_bits import fold_in, make_key, uniform


def matmul(a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns `a @ b` at full precision, which GPUs and TPUs do not use by default."""
    return jnp.matmul(a, b, precision=jax.lax.Precision.HIGHEST)


@jax.jit  # Traced once for all tensors of a shape.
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
    matrix: jax.Array = _sample(np.uint32(seed), np.uint32(leaf_index), shape, dtype)
    return matrix


@partial(jax.jit, static_argnums=(2, 3))  # Traced once for all tensors of a shape.
def _sample(
    seed: jax.Array, leaf_index: jax.Array, shape: tuple[int, int], dtype: jnp.dtype
) -> jax.Array:
    key = make_key(fold_in(seed, leaf_index), 0, 0)
    return 2 * uniform(key, shape).astype(dtype) - 1


def _compute_column_norms(matrix: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.sum(matrix * matrix, axis=0))
