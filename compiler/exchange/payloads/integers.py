"""Blockwise integer quantization and bit packing, shared by the low-bit codecs.

Inputs have shape `[num_blocks, block]`, and each row has a separate scale. Reductions
are written in a form that XLA's CPU backend vectorizes: directly reducing absolute
values or squares is five to ten times slower there.

Packing is planar. A block of B codes of w bits takes m = B w / 8 bytes. The first m
codes fill the lowest w bits of those bytes, the next m codes the bits above, and so on.
Packing thus needs only vector shifts, and no byte spans two blocks.
"""

import functools
import operator
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.bucket import round_up

# Smallest normal float32. Smaller scales count as zero, as 1 / scale may overflow.
SMALLEST_SCALE = 2.0**-126
# With more halvings in one fusion, XLA's CPU backend materializes the operands.
_MAX_HALVINGS = 4


class ScaledCodes(NamedTuple):
    """The payload of a vector that is quantized block by block.

    Attributes:
        codes: One small integer per value. Codes from `pack_bits` have a row per block.
        scales: `float32[num_blocks]`, the magnitude that each block's codes refer to.
    """

    codes: jax.Array
    scales: jax.Array


def max_abs(blocks: jax.Array) -> jax.Array:
    """Returns max |v| per block, or NaN for blocks that contain a NaN or an infinity.

    Example:
        >>> max_abs(jnp.array([[1.0, -3.0], [0.5, 0.0]]))
        Array([3. , 0.5], dtype=float32)
    """
    largest = jnp.maximum(jnp.max(blocks, axis=1), -jnp.min(blocks, axis=1))
    # XLA's CPU backend drops NaNs from a row maximum (JAX 0.10.2 and 0.12.0), which
    # would hide divergence. This sum is 0 for finite rows and NaN otherwise.
    return largest + jnp.sum(0 * blocks, axis=1)


def quantize(blocks: jax.Array, max_level: int) -> tuple[jax.Array, jax.Array]:
    """Applies symmetric absmax quantization to each block, rounding ties to even.

    Args:
        blocks: Floating-point values, `[num_blocks, block]`.
        max_level: Integer that the largest magnitude maps to, e.g. 127 for int8.

    Returns:
        Integer levels in `[-max_level, max_level]` with the shape and dtype of
        `blocks`, and the scales, `float32[num_blocks]`. An all-zero block has scale 1.

    Example:
        >>> quantize(jnp.array([[1.0, -0.5]]), 2)[0]
        Array([[ 2., -1.]], dtype=float32)
    """
    # Multiply by reciprocals explicitly. XLA's CPU backend rewrites only some divisions
    # this way, which would make the rounding of ties backend-dependent.
    scales = (max_abs(blocks) * (1 / max_level)).astype(jnp.float32)
    scales = jnp.where(scales < SMALLEST_SCALE, jnp.float32(1), scales)
    levels = jnp.round(blocks * (1 / scales.astype(blocks.dtype))[:, None])
    return jnp.clip(levels, -max_level, max_level), scales


def dequantize(levels: jax.Array, scales: jax.Array) -> jax.Array:
    """Inverts `quantize`, returning a flat vector in the dtype of `levels`."""
    return jnp.ravel(levels * scales[:, None].astype(levels.dtype))


def sum_blocks(blocks: jax.Array) -> jax.Array:
    """Sums each block, first adding its halves elementwise so that XLA vectorizes.

    Example:
        >>> sum_blocks(jnp.array([[1.0, -3.0], [0.5, 0.0]]))
        Array([-2. ,  0.5], dtype=float32)
    """
    for _ in range(_MAX_HALVINGS):
        size = blocks.shape[1]
        if size % 2 == 0:
            blocks = blocks[:, : size // 2] + blocks[:, size // 2 :]
    return jnp.sum(blocks, axis=1)


def pack_bits(codes: jax.Array, width: int) -> jax.Array:
    """Packs small unsigned codes into bytes.

    Args:
        codes: `uint8[num_blocks, block]`, each less than `2**width`.
        width: Bits per code: 1, 2, 4 or 8.

    Returns:
        `uint8[num_blocks, ceil(block * width / 8)]`.

    Example:
        >>> pack_bits(jnp.array([[1, 2, 3, 4]], jnp.uint8), 4)
        Array([[49, 66]], dtype=uint8)
    """
    num_blocks, block = codes.shape
    codes_per_byte = 8 // width
    padded = jnp.pad(codes, ((0, 0), (0, round_up(block, codes_per_byte) - block)))
    planes = padded.reshape(num_blocks, codes_per_byte, -1)
    shifted = [planes[:, index] << (width * index) for index in range(codes_per_byte)]
    return functools.reduce(operator.or_, shifted)


def unpack_bits(packed: jax.Array, width: int, block: int) -> jax.Array:
    """Inverts `pack_bits`, returning `uint8[num_blocks, block]`.

    Example:
        >>> unpack_bits(jnp.array([[49, 66]], jnp.uint8), 4, 4)
        Array([[1, 2, 3, 4]], dtype=uint8)
    """
    shifts = jnp.arange(0, 8, width, dtype=jnp.uint8)
    # Shape: [num_blocks, codes_per_byte, num_bytes].
    planes = (packed[:, None, :] >> shifts[:, None]) & jnp.uint8(2**width - 1)
    codes: jax.Array = planes.reshape(len(packed), -1)[:, :block]
    return codes
