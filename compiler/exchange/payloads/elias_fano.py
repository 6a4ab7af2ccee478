"""Packs the sorted indices of each tile into a fixed number of bits.

Of each of k indices below n, the lowest l bits are sent as they are. The j-th index
also sets bit `j + (index >> l)` of a bitmap, which has k + (n - 1 >> l) bits. The best
l costs about 2 + log2(n / k) bits an index, 0.6 more than the entropy.

References: P. Elias, Efficient Storage and Retrieval by Content and Address of Static
Files, JACM 1974; R. Fano, On the Number of Bits Required to Implement an Associative
Memory, MIT 1971.
"""

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.bitmaps import find_set_bits, set_bits
from diamond.compiler.exchange.payloads.integers import pack_bits, unpack_bits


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


def make_bitmaps(indices: jax.Array, size: int) -> jax.Array:
    """Returns the bytes that hold the high bits of `int32[num_tiles, k]`, by tile."""
    num_tiles, k = indices.shape
    low_bits, num_bytes = choose_split(size, k)
    if not num_bytes:
        return jnp.zeros((num_tiles, 0), jnp.uint8)
    positions = (indices >> low_bits) + jnp.arange(k, dtype=jnp.int32)[None]
    words = set_bits(positions, -(-num_bytes // 4))
    bitmaps = jax.lax.bitcast_convert_type(words, jnp.uint8)
    return bitmaps.reshape(num_tiles, -1)[:, :num_bytes]


def join_indices(low: jax.Array, bitmaps: jax.Array, size: int) -> jax.Array:
    """Returns the indices that have these low bits and bitmaps, as int32.

    Example:
        >>> indices = jnp.array([[0, 5, 6, 7, 40, 63]])
        >>> low = indices % 2 ** choose_split(64, 6)[0]
        >>> join_indices(low, make_bitmaps(indices, 64), 64).tolist()
        [[0, 5, 6, 7, 40, 63]]
    """
    num_tiles, k = low.shape
    low_bits, num_bytes = choose_split(size, k)
    if not num_bytes:
        return low.astype(jnp.int32)
    padded = jnp.pad(bitmaps, ((0, 0), (0, -num_bytes % 4)))
    words = jax.lax.bitcast_convert_type(padded.reshape(num_tiles, -1, 4), jnp.uint32)
    high = find_set_bits(words, k) - jnp.arange(k, dtype=jnp.int32)[None]
    return high << low_bits | low.astype(jnp.int32)


def pack_planes(codes: jax.Array, width: int) -> list[jax.Array]:
    """Packs the lowest `width` bits of `[num_tiles, k]`, in planes of 8 to 1 bits."""
    rows = codes.reshape(1, -1)
    return [
        pack_bits((rows >> shift & 2**bits - 1).astype(jnp.uint8), bits)
        for shift, bits in _list_planes(width)
    ]


def unpack_planes(
    planes: list[jax.Array], width: int, shape: tuple[int, int]
) -> jax.Array:
    """Inverts `pack_planes`, and returns unsigned integers of the given shape."""
    codes = jnp.zeros(shape, jnp.uint8 if width <= 8 else jnp.uint32)
    for plane, (shift, bits) in zip(planes, _list_planes(width), strict=True):
        part = unpack_bits(plane, bits, codes.size).reshape(shape)
        codes |= part.astype(codes.dtype) << shift
    return codes


def _list_planes(width: int) -> list[tuple[int, int]]:
    """Returns the lowest bit and the width of each plane."""
    widths = [8] * (width // 8) + [bits for bits in (4, 2, 1) if width & bits]
    return [(sum(widths[:index]), bits) for index, bits in enumerate(widths)]
