"""Packs the sorted indices of each tile into a fixed number of bits.

Of each of k indices below n, the lowest l bits are sent as they are. The j-th index
also sets bit `j + (index >> l)` of a bitmap, which has k + (n - 1 >> l) bits. The best
l costs about 2 + log2(n / k) bits an index, 0.6 more than the entropy.

References: P. Elias, Efficient Storage and Retrieval by Content and Address of Static
Files, JACM 1974; R. Fano, On the Number of Bits Required to Implement an Associative
Memory, MIT 1971.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.integers import pack_bits, unpack_bits

WORD_BITS = 32
# Up to so many words, comparing with each is faster than searching.
_MAX_SCANNED_WORDS = 8


class PackedIndices(NamedTuple):
    """The indices of a batch of tiles.

    Attributes:
        planes: The low bits of all indices, from `pack_planes`.
        bitmaps: `uint8[num_tiles, bitmap_bytes]`.
    """

    planes: list[jax.Array]
    bitmaps: jax.Array


def choose_split(size: int, k: int) -> tuple[int, int]:
    """Returns the low bits of an index and the bytes of a bitmap that cost least.

    Example:
        >>> choose_split(4096, 128), choose_split(64, 2)
        ((5, 32), (6, 0))
    """
    index_bits = (size - 1).bit_length()
    splits = [(low, -(-(k + (size - 1 >> low)) // 8)) for low in range(index_bits)]
    # Of equals take the shortest bitmap, which is the fastest to read.
    return min([(index_bits, 0), *splits[::-1]], key=lambda s: k * s[0] + 8 * s[1])


def pack_indices(indices: jax.Array, size: int) -> PackedIndices:
    """Packs `int32[num_tiles, k]`, whose rows ascend and stay below `size`."""
    num_tiles, k = indices.shape
    low_bits, num_bytes = choose_split(size, k)
    bitmaps = jnp.zeros((num_tiles, num_bytes), jnp.uint8)
    if num_bytes:
        places = (indices >> low_bits) + jnp.arange(k, dtype=jnp.int32)[None]
        bits = (1 << (places & 7)).astype(jnp.uint8)
        bitmaps = jax.vmap(lambda row, at, bit: row.at[at].add(bit))(
            bitmaps, places >> 3, bits
        )
    return PackedIndices(pack_planes(indices, low_bits), bitmaps)


def unpack_indices(packed: PackedIndices, size: int, k: int) -> jax.Array:
    """Inverts `pack_indices`.

    Example:
        >>> packed = pack_indices(jnp.array([[0, 5, 6, 7, 40, 63]]), 64)
        >>> unpack_indices(packed, 64, 6).tolist()
        [[0, 5, 6, 7, 40, 63]]
    """
    low_bits, num_bytes = choose_split(size, k)
    num_tiles = len(packed.bitmaps)
    low = unpack_planes(packed.planes, low_bits, (num_tiles, k))
    if not num_bytes:
        return low
    padded = jnp.pad(packed.bitmaps, ((0, 0), (0, -num_bytes % 4)))
    words = jax.lax.bitcast_convert_type(padded.reshape(num_tiles, -1, 4), jnp.uint32)
    ranks = jnp.arange(k, dtype=jnp.int32)[None]
    return (find_set_bits(words, ranks) - ranks) << low_bits | low


def pack_planes(codes: jax.Array, width: int) -> list[jax.Array]:
    """Packs the lowest `width` bits of integers, in planes of 8, 4, 2 and 1 bits."""
    flat = codes.reshape(1, -1)
    return [
        pack_bits((flat >> shift & 2**bits - 1).astype(jnp.uint8), bits)
        for shift, bits in _list_planes(width)
    ]


def unpack_planes(
    planes: list[jax.Array], width: int, shape: tuple[int, int]
) -> jax.Array:
    """Inverts `pack_planes`, and returns `int32[shape]`."""
    codes = jnp.zeros(shape, jnp.int32)
    for plane, (shift, bits) in zip(planes, _list_planes(width), strict=True):
        part = unpack_bits(plane, bits, codes.size).reshape(shape)
        codes |= part.astype(jnp.int32) << shift
    return codes


def _list_planes(width: int) -> list[tuple[int, int]]:
    """Returns the lowest bit and the width of each plane."""
    widths = [8] * (width // 8) + [bits for bits in (4, 2, 1) if width & bits]
    return [(sum(widths[:index]), bits) for index, bits in enumerate(widths)]


def find_set_bits(words: jax.Array, ranks: jax.Array) -> jax.Array:
    """Returns the position of each row's set bit that has `rank` set bits before it.

    Args:
        words: A bitmap in each row, `uint32[num_rows, num_words]`, lowest bit first.
        ranks: `int32[num_rows or 1, k]`, each below the number of set bits of its row.

    Example:
        >>> words = jnp.array([[0b1010, 0b1]], jnp.uint32)
        >>> find_set_bits(words, jnp.array([[0, 1, 2]])).tolist()
        [[1, 3, 32]]
    """
    num_rows, num_words = words.shape
    counts = count_bits(words)
    before = jnp.cumsum(counts, axis=1, dtype=jnp.int32) - counts
    index = jnp.zeros((num_rows, ranks.shape[1]), jnp.int32)
    if num_words <= _MAX_SCANNED_WORDS:
        word, skipped = words[:, :1], index
        for i in range(1, num_words):
            is_reached = before[:, i, None] <= ranks
            index = jnp.where(is_reached, i, index)
            word = jnp.where(is_reached, words[:, i, None], word)
            skipped = jnp.where(is_reached, before[:, i, None], skipped)
    else:
        for level in reversed(range((num_words - 1).bit_length())):
            probe = jnp.minimum(index + 2**level, num_words - 1)
            index = jnp.where(take_in_rows(before, probe) <= ranks, probe, index)
        word, skipped = take_in_rows(words, index), take_in_rows(before, index)

    position, rank = index * WORD_BITS, ranks - skipped
    for half in (16, 8, 4, 2, 1):
        num_low = count_bits(word & jnp.uint32(2**half - 1))
        is_high = num_low <= rank
        word = jnp.where(is_high, word >> half, word)
        rank = jnp.where(is_high, rank - num_low, rank)
        position = jnp.where(is_high, position + half, position)
    return position


def count_bits(words: jax.Array) -> jax.Array:
    """Returns the number of set bits of each word, as int32."""
    return jax.lax.population_count(words).astype(jnp.int32)


def take_in_rows(rows: jax.Array, indices: jax.Array) -> jax.Array:
    """Returns `rows[i, indices[i, j]]`, for indices that are within bounds."""
    return jnp.take_along_axis(rows, indices, axis=1, mode="promise_in_bounds")
