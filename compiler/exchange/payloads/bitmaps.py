"""Converts between ascending positions and bitmaps, one in each row of an array.

A bitmap is a row of uint32 words, lowest bit first.
"""

import jax
import jax.numpy as jnp
import numpy as np

WORD_BITS = 32
# Up to so many words, comparing a rank with each is faster than a search.
_MAX_SCANNED_WORDS = 8
_MAX_MULTIPLIED_WORDS = 256


def set_bits(positions: jax.Array, num_words: int) -> jax.Array:
    """Returns the bitmaps in which the distinct `int32[num_rows, k]` are set.

    Example:
        >>> set_bits(jnp.array([[1, 3, 32]]), 2).tolist()
        [[10, 1]]
    """
    bits = jnp.uint32(1) << (positions & 31).astype(jnp.uint32)
    words = jnp.zeros((len(positions), num_words), jnp.uint32)
    return add_in_rows(words, positions >> 5, bits)


def find_set_bits(words: jax.Array, k: int) -> jax.Array:
    """Inverts `set_bits`, for bitmaps with k set bits each.

    Example:
        >>> find_set_bits(jnp.array([[0b1010, 0b1]], jnp.uint32), 3).tolist()
        [[1, 3, 32]]
    """
    num_rows, num_words = words.shape
    counts = count_bits(words)
    before = _sum_earlier(counts)
    ranks = jnp.arange(k, dtype=jnp.int32)[None]
    if num_words <= _MAX_SCANNED_WORDS:
        index = jnp.zeros((num_rows, k), jnp.int32)
        word, skipped = words[:, :1], index
        for i in range(1, num_words):
            is_reached = before[:, i, None] <= ranks
            index = jnp.where(is_reached, i, index)
            word = jnp.where(is_reached, words[:, i, None], word)
            skipped = jnp.where(is_reached, before[:, i, None], skipped)
    else:
        # A bit lies in the word that follows all words that end at or before its rank.
        num_ending = jnp.zeros((num_rows, k + 1), jnp.int32)
        num_ending = add_in_rows(num_ending, before + counts, jnp.ones_like(counts))
        index = _sum_earlier(num_ending[:, :k]) + num_ending[:, :k]
        word, skipped = take_in_rows(words, index), take_in_rows(before, index)

    rank, bit = ranks - skipped, jnp.zeros(index.shape, jnp.uint32)
    for half in (16, 8, 4, 2, 1):
        # The shift leaves the bits below `bit + half`.
        is_above = count_bits(word << WORD_BITS - half - bit) <= rank
        bit = jnp.where(is_above, bit + half, bit)
    return index * WORD_BITS + bit.astype(jnp.int32)


def count_bits(words: jax.Array) -> jax.Array:
    """Returns the number of set bits of each word, as int32."""
    return jax.lax.population_count(words).astype(jnp.int32)


def take_in_rows(rows: jax.Array, indices: jax.Array) -> jax.Array:
    """Returns `rows[i, indices[i, j]]`, for indices that are within bounds."""
    return jnp.take_along_axis(
        rows, indices, axis=1, mode="promise_in_bounds", wrap_negative_indices=False
    )


def add_in_rows(rows: jax.Array, indices: jax.Array, values: jax.Array) -> jax.Array:
    """Adds `values[i, j]` to `rows[i, indices[i, j]]`."""
    if rows.size >= 2**31:
        return rows.at[jnp.arange(len(rows))[:, None], indices].add(values)
    first = jnp.arange(0, rows.size, rows.shape[1], dtype=jnp.int32)[:, None]
    places = rows.ravel().at[(first + indices).ravel()]
    added = places.add(values.ravel(), wrap_negative_indices=False)
    return added.reshape(rows.shape)


def _sum_earlier(counts: jax.Array) -> jax.Array:
    """Returns the exclusive cumulative sum of each row."""
    length = counts.shape[1]
    if not _MAX_SCANNED_WORDS < length <= _MAX_MULTIPLIED_WORDS:
        return jnp.cumsum(counts, axis=1, dtype=jnp.int32) - counts
    # XLA's CPU backend does not vectorize `cumsum`. These sums are exact in float32.
    is_earlier = np.triu(np.ones((length, length), np.float32), 1)
    sums = jnp.matmul(counts.astype(jnp.float32), is_earlier, precision="highest")
    return sums.astype(jnp.int32)
