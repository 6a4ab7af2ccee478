"""Loops over chunks of the rows of arrays.

The algorithms of this package make arrays that are several times as large as their
input. In chunks, those arrays stay in the cache, and their memory does not grow with
the batch.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import Array, lax


def map_chunks(function: Callable[..., Array], size: int, *arrays: Array) -> Array:
    """Applies `function` to chunks of about `size` rows, and joins its results.

    Example:
        >>> map_chunks(jnp.cumsum, 2, jnp.ones(4, int)).tolist()
        [1, 2, 1, 2]
    """
    if len(arrays[0]) <= size:
        return function(*arrays)
    results = lax.map(lambda chunks: function(*chunks), _split(arrays, size))
    return lax.collapse(results, 0, 2)[: len(arrays[0])]


def fold_chunks(
    add: Callable[..., Array], total: Array, size: int, *arrays: Array
) -> Array:
    """Applies `total = add(total, *chunks)` to chunks of about `size` rows.

    The last chunk may end with rows of zeros, which must add nothing.
    """
    if len(arrays[0]) <= size:
        return add(total, *arrays)
    chunks = _split(arrays, size)
    return lax.scan(lambda total, each: (add(total, *each), None), total, chunks)[0]


def _split(arrays: tuple[Array, ...], size: int) -> list[Array]:
    """Reshapes arrays to `[chunks, rows, ...]`, with at most `size` rows in a chunk."""
    num_rows = len(arrays[0])
    fewest = math.ceil(num_rows / max(size, 1))
    # Padding copies the arrays, so somewhat smaller chunks that need none are better.
    count = next((n for n in range(fewest, 2 * fewest) if num_rows % n == 0), fewest)
    widths = [(0, -num_rows % count)]
    padded = [jnp.pad(x, widths + [(0, 0)] * (x.ndim - 1)) for x in arrays]
    return [x.reshape(count, -1, *x.shape[1:]) for x in padded]


def store(x: Array) -> Array:
    """Makes XLA write `x` to memory as an array of its own.

    XLA would otherwise fuse the computation of `x` into each loop that reads it, where
    it is repeated for each read and often cannot be vectorized.
    """
    stored: Array = jax.lax.optimization_barrier(x)
    return stored
