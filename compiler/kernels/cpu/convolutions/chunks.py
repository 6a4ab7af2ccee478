"""Loops over chunks of the rows of arrays.

The algorithms of this package make arrays that are several times as large as their
input. In chunks, those arrays stay in the cache, and their memory does not grow with
the batch.
"""

import math
from collections.abc import Callable, Sequence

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
    padded, size = _pad_to_chunks(arrays, size)
    first, function = padded[0], jax.jit(function)  # It is then traced only once.
    chunks = [jax.ShapeDtypeStruct((size, *x.shape[1:]), x.dtype) for x in padded]
    result = jax.eval_shape(function, *chunks)
    # Results that fit take the place of the rows that they are computed from. Those are
    # in the cache by then, and no new array has to be filled with zeros.
    fits = (result.shape, result.dtype) == (chunks[0].shape, first.dtype)

    def write(index: Array, results: Array) -> Array:
        sources = [results if fits else first, *padded[1:]]
        rows = function(*_take_chunks(sources, index, size))
        return lax.dynamic_update_slice_in_dim(results, rows, index * size, 0)

    empty = jnp.zeros((len(first), *result.shape[1:]), result.dtype)
    joined: Array = lax.fori_loop(
        0, len(first) // size, write, first if fits else empty
    )
    return joined[: len(arrays[0])]


def fold_chunks(
    add: Callable[..., Array], total: Array, size: int, *arrays: Array
) -> Array:
    """Applies `total = add(total, *chunks)` to chunks of about `size` rows.

    The last chunk may end with rows of zeros, which must add nothing.
    """
    if len(arrays[0]) <= size:
        return add(total, *arrays)
    padded, size = _pad_to_chunks(arrays, size)

    def add_chunk(index: Array, total: Array) -> Array:
        return add(total, *_take_chunks(padded, index, size))

    folded: Array = lax.fori_loop(0, len(padded[0]) // size, add_chunk, total)
    return folded


def _take_chunks(arrays: Sequence[Array], index: Array, size: int) -> list[Array]:
    """Returns the chunk of a given number from each array."""
    # A loop over a new dim of chunks would need the arrays in a second shape, and XLA
    # would compute and store them once for each shape.
    return [lax.dynamic_slice_in_dim(x, index * size, size) for x in arrays]


def _pad_to_chunks(arrays: Sequence[Array], size: int) -> tuple[list[Array], int]:
    """Returns arrays of whole chunks, and the rows of a chunk, at most `size`."""
    num_rows = len(arrays[0])
    fewest = math.ceil(num_rows / max(size, 1))
    # Padding copies the arrays, so somewhat smaller chunks that need none are better.
    count = next((n for n in range(fewest, 2 * fewest) if num_rows % n == 0), fewest)
    widths = [(0, -num_rows % count)]
    padded = [jnp.pad(x, widths + [(0, 0)] * (x.ndim - 1)) for x in arrays]
    return padded, len(padded[0]) // count


def store(x: Array) -> Array:
    """Makes XLA write `x` to memory as an array of its own.

    XLA would otherwise fuse the computation of `x` into each loop that reads it, where
    it is repeated for each read and often cannot be vectorized.
    """
    stored: Array = jax.lax.optimization_barrier(x)
    return stored
