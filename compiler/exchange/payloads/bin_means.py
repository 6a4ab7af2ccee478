"""Encodes the values that are selected from a batch of tiles, in 1 to 32 bits.

From 2 to 8 bits, this is the statistical quantizer of SparseLoCo. With the mean m and
the sample deviation d of one tensor's values, B = 2^bits bins span six deviations:

    code = clip(round((v - m) B / 6d + B / 2), 0, B - 1)

A code decodes to the mean of its bin, so B floats travel with each tensor. With 16 and
32 bits, the values are sent as bfloat16 and float32.

One bit is a sign, and decodes to the mean magnitude of its tile. A level of the whole
tensor would move tiles that have hardly changed, such as the rows of unused tokens, and
without feedback nothing would move them back.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.payloads.finite_sums import floor_to_power_of_two
from diamond.compiler.exchange.payloads.integers import max_abs, sum_blocks

_RANGE_IN_DEVIATIONS = 6
# Up to so many bins, comparing a code with each is faster than looking it up.
_MAX_COMPARED_BINS = 4
_FLOATS = {16: jnp.bfloat16, 32: jnp.float32}


class Encoded(NamedTuple):
    """The values of a batch of tiles.

    Attributes:
        codes: `[num_tiles, k]`, the bins as uint8, or else the rounded values.
        levels: What each bin decodes to, `float32[num_tensors, num_bins]`. For signs,
            the magnitudes, `float32[num_tiles, 1]`. None for floats.
    """

    codes: jax.Array
    levels: jax.Array | None


def encode_values(values: jax.Array, tile_counts: Sequence[int], bits: int) -> Encoded:
    """Encodes `[num_tiles, k]`, in which each tensor has `tile_counts` rows in turn.

    If a value is not finite, neither is what it decodes to.

    Example:
        >>> encoded = encode_values(jnp.array([[1.0, -3.0, 8.0]]), [1], bits=1)
        >>> decode_values(encoded, list_owners([1], bits=1)).tolist()
        [[4.0, -4.0, 4.0]]
    """
    if bits in _FLOATS:
        limit = float(jnp.finfo(_FLOATS[bits]).max)
        clipped = jnp.where(jnp.isinf(values), values, values.clip(-limit, limit))
        return Encoded(clipped.astype(_FLOATS[bits]), None)

    if bits == 1:
        # Dividing first keeps the sum finite.
        magnitudes = sum_blocks(jnp.abs(values) * (1 / values.shape[1]))[:, None]
        return Encoded((values > 0).astype(jnp.uint8), magnitudes.astype(jnp.float32))

    owners = list_owners(tile_counts, bits)
    is_owner = jnp.arange(len(tile_counts))[:, None] == owners[None]

    def sum_by_tensor(terms: jax.Array) -> jax.Array:
        # A scatter would add in any order on a GPU, and let equal replicas drift apart.
        return jnp.where(is_owner, sum_blocks(terms)[None], 0).sum(axis=1)

    # In units of the largest magnitude, squares neither overflow nor vanish.
    largest = jnp.where(is_owner, max_abs(values)[None], 0).max(axis=1)
    unit = floor_to_power_of_two(largest)
    scaled = values * (1 / unit)[owners, None]
    counts = jnp.asarray(np.multiply(tile_counts, values.shape[1]), values.dtype)
    mean = sum_by_tensor(scaled) / counts
    centered = scaled - mean[owners, None]
    num_bins = 2**bits
    variance = sum_by_tensor(centered * centered) / jnp.maximum(counts - 1, 1)
    step = jnp.sqrt(variance) * (_RANGE_IN_DEVIATIONS / num_bins)
    steps = centered / jnp.where(step > 0, step, 1)[owners, None]
    codes = jnp.round(steps + num_bins // 2).clip(0, num_bins - 1).astype(jnp.uint8)

    def average_bin(code: jax.Array) -> jax.Array:
        total = sum_by_tensor(jnp.where(codes == code, centered, 0))
        count = sum_by_tensor((codes == code).astype(values.dtype))
        return (mean + total / jnp.maximum(count, 1)) * unit

    levels = jax.lax.map(average_bin, jnp.arange(num_bins, dtype=jnp.uint8))
    return Encoded(codes, levels.T.astype(jnp.float32))


def decode_values(encoded: Encoded, owners: jax.Array) -> jax.Array:
    """Returns `float32[num_tiles, k]`, given each tile's row of the levels."""
    codes, levels = encoded
    if levels is None:
        return codes.astype(jnp.float32)
    if levels.shape[1] > _MAX_COMPARED_BINS:
        return levels[owners[:, None], codes]
    by_tile = levels[owners]
    if levels.shape[1] == 1:
        return jnp.where(codes == 1, by_tile, -by_tile)
    values = jnp.broadcast_to(by_tile[:, :1], codes.shape)
    for code in range(1, levels.shape[1]):
        values = jnp.where(codes == code, by_tile[:, code, None], values)
    return values


def list_owners(tile_counts: Sequence[int], bits: int) -> jax.Array:
    """Returns each tile's row of the levels, `int32[num_tiles]`."""
    tiles = jnp.arange(sum(tile_counts), dtype=jnp.int32)
    if bits == 1:
        return tiles
    ends = jnp.asarray(np.cumsum(tile_counts), jnp.int32)
    return (ends[:, None] <= tiles[None]).sum(axis=0, dtype=jnp.int32)
