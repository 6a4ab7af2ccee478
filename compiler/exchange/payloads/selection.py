"""Finds the k largest magnitudes of each tile exactly, without sorting.

A bisection on the bits of the magnitudes finds the threshold of each tile. Each probe
yields a bitmap of the values that reach it, and the last bitmap is the selection.

To make the bitmaps with vector instructions, a tile is split into up to 32 *lanes* of
consecutive values, and lane b provides bit b of every word. The selected values come in
the order of their bits. A *slot* is a value's place in that order, and `to_indices`
converts it to its index in the tile.
"""

import functools
import operator
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.payloads.bitmaps import (
    WORD_BITS,
    count_bits,
    find_set_bits,
)
from diamond.compiler.exchange.payloads.tiles import find_divisor

# Such tiles are mostly runs of vectors, too few to repay compiling the bisection.
_MAX_SORTED_SIZE = 64


class _Bound(NamedTuple):
    """One end of a bisection in each tile, and the bitmap of what it selects."""

    level: jax.Array  # [num_tiles, 1]
    words: jax.Array  # uint32[num_tiles, num_words]
    num_set: jax.Array  # int32[num_tiles, 1]


def select_largest(tiles: jax.Array, k: int) -> jax.Array:
    """Returns the ascending slots of each row's k largest magnitudes, as int32.

    Ties go to the lower index. NaN ranks highest, so divergence is not hidden.

    Example:
        >>> slots = select_largest(jnp.array([[1.0, -2.0, 2.0, 3.0]]), 2)
        >>> to_indices(slots, 4).tolist()
        [[1, 3]]
    """
    num_tiles, size = tiles.shape
    keys = _to_keys(tiles)
    if size <= _MAX_SORTED_SIZE:
        magnitudes = jax.lax.bitcast_convert_type(keys, tiles.dtype)
        return jnp.sort(jax.lax.top_k(magnitudes, k)[1])
    num_lanes = find_divisor(size, WORD_BITS)
    num_words = size // num_lanes

    def mark_reaching(level: jax.Array) -> jax.Array:
        marks = (
            jnp.where(lane >= level, jnp.uint32(1 << bit), jnp.uint32(0))
            for bit, lane in enumerate(jnp.split(keys, num_lanes, axis=1))
        )
        return functools.reduce(operator.or_, marks)

    def make_bound(level: jax.Array | int, word: int, count: int) -> _Bound:
        words = jnp.full((num_tiles, num_words), word, jnp.uint32)
        column = jnp.zeros((num_tiles, 1), jnp.int32)
        return _Bound(column + level, words, column + count)

    # Every word has a value that reaches the least of their maxima. Starting below it
    # makes the bisection replace the first bitmap, which is not computed.
    maxima = functools.reduce(jnp.maximum, jnp.split(keys, num_lanes, axis=1))
    top = maxima.max(axis=1, keepdims=True)
    least = maxima.min(axis=1, keepdims=True) if k <= num_words else 0 * top
    enough, too_few = _bisect(
        mark_reaching, make_bound(least - 1, 0, size + 1), make_bound(top + 1, 0, 0), k
    )

    def mark_ties_before(level: jax.Array) -> jax.Array:
        # Bit b of word j is index b num_words + j; those below size - level are kept.
        words = jnp.arange(num_words, dtype=jnp.int32)[None]
        num_kept = jax.lax.div(
            size - level - words + num_words - 1, np.int32(num_words)
        )
        kept = (jnp.uint32(1) << num_kept.astype(jnp.uint32)) - 1
        return jnp.bitwise_or(too_few.words, enough.words & kept)

    start = jnp.zeros((num_tiles, 1), jnp.int32)
    chosen, _ = _bisect(
        mark_ties_before,
        enough._replace(level=start),
        too_few._replace(level=start + size),
        k,
    )
    bits = find_set_bits(chosen.words, k)
    return (bits >> 5) * num_lanes + (bits & 31)


def to_indices(slots: jax.Array, size: int) -> jax.Array:
    """Converts slots to indices in a tile of `size` values."""
    if size <= _MAX_SORTED_SIZE:
        return slots
    num_lanes = np.int32(find_divisor(size, WORD_BITS))
    word, lane = jax.lax.div(slots, num_lanes), jax.lax.rem(slots, num_lanes)
    return lane * (size // num_lanes) + word


def _to_keys(values: jax.Array) -> jax.Array:
    """Returns integers in the order of the magnitudes, with all NaNs equal and last."""
    integer = np.dtype(f"int{8 * values.dtype.itemsize}")
    infinity = np.array(np.inf, values.dtype).view(integer)
    bits = jax.lax.bitcast_convert_type(values, integer)
    return jnp.minimum(bits & np.iinfo(integer).max, infinity + integer.type(1))


def _bisect(
    mark: Callable[[jax.Array], jax.Array], enough: _Bound, too_few: _Bound, k: int
) -> tuple[_Bound, _Bound]:
    """Narrows the bounds until the lower one marks exactly k, or they are adjacent."""

    def is_open(bounds: tuple[_Bound, _Bound]) -> jax.Array:
        low, high = bounds
        return jnp.any((low.num_set > k) & (high.level - low.level > 1))

    def narrow(bounds: tuple[_Bound, _Bound]) -> tuple[_Bound, _Bound]:
        low, high = bounds
        level = low.level + (high.level - low.level >> 1)
        words = mark(level)
        count = count_bits(words).sum(axis=1, keepdims=True, dtype=jnp.int32)
        probe = _Bound(level, words, count)
        choose = functools.partial(jnp.where, count >= k)
        low, high = jax.tree.map(choose, (probe, high), (low, probe))
        return low, high

    return jax.lax.while_loop(is_open, narrow, (enough, too_few))
