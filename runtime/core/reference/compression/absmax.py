"""NumPy reference for `int8` and `int4`: blockwise absmax quantization.

Each block of values p is sent as signed integers with one float32 scale. With L = 127
for `int8` and L = 7 for `int4`, the receiver decodes C(p):

    scale = max |p| / L, or 1 if that is zero or subnormal in float32
    q     = p / scale, rounded half to even and clipped to [-L, L]
    C(p)  = q scale

Hence |C(p) - p| <= scale / 2, up to the rounding of the scale. `blockwise.BlockCodec`
adds padding, error feedback and the mean over replicas.

References:
    Dettmers, Lewis, Shleifer and Zettlemoyer, "8-bit optimizers via block-wise
    quantization", arXiv 2110.02861, 2021.
    Wang et al., "ZeRO++: Extremely efficient collective communication for giant model
    training", arXiv 2306.10209, 2023 (4-bit gradients).
"""

import numpy as np

from diamond.dsl.vocabulary import Int4, Int8
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.vectors import Array


def round_trip(config: Int8 | Int4, values: Array, context: BlockContext) -> Array:
    """Quantizes and dequantizes a vector, preserving its shape and dtype.

    Args:
        config: Codec settings. The class determines the bit width.
        values: Vector of shape `[num_blocks * config.block]`.
        context: Unused, since rounding is deterministic.

    Example:
        >>> round_trip(Int4(block=2), np.array([7.0, -3.6, 0.0, 0.0]), BlockContext())
        array([ 7., -4.,  0.,  0.])
    """
    max_level = 127 if isinstance(config, Int8) else 7
    blocks = values.reshape(-1, config.block)
    absmax = np.abs(blocks).max(axis=1, keepdims=True)
    # Multiply by reciprocals, as XLA does. A true division can differ in the last bit
    # and move a value to the next level.
    scale = (absmax * (1 / max_level)).astype(np.float32)
    # The reciprocal of a zero or subnormal scale can overflow.
    scale = np.where(scale < np.finfo(np.float32).tiny, 1, scale).astype(values.dtype)
    levels = np.clip(np.rint(blocks * (1 / scale)), -max_level, max_level)
    return np.ravel(levels.astype(np.int8).astype(values.dtype) * scale)
