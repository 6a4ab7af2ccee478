"""NumPy reference for `cast(to)`, which sends values in a low-precision float format.

A value is clipped to the format's finite range and rounded to the nearest representable
number, ties to even. Infinities become NaN. The rounding is computed arithmetically, so
it is independent of the dtype conversions that it is used to check.
`blockwise.BlockCodec` builds the exchange between replicas around `round_trip`.

References:
    Micikevicius et al., "FP8 formats for deep learning", arXiv 2209.05433, 2022.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Cast
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.vectors import Array


class FloatFormat(NamedTuple):
    """Precision and range of a binary floating-point format.

    Attributes:
        precision: Significand bits, including the implicit leading one.
        min_exponent: Base-2 exponent of the smallest normal number.
        max_value: Largest finite number.
    """

    precision: int
    min_exponent: int
    max_value: float


FORMATS = {
    "bf16": FloatFormat(8, -126, (2 - 2.0**-7) * 2.0**127),
    "fp16": FloatFormat(11, -14, 65504.0),
    "fp8_e4m3": FloatFormat(4, -6, 448.0),
    "fp8_e5m2": FloatFormat(3, -14, 57344.0),
}


def round_trip(config: Cast, values: Array, context: BlockContext) -> Array:
    """Rounds values to the target format, preserving their shape and dtype.

    Args:
        config: Codec settings. `config.to` is a key of `FORMATS`.
        values: Floating-point array of any shape.
        context: Unused, since rounding is deterministic.

    Example:
        >>> values = np.array([1.0625, 1.1875, 1e9])
        >>> round_trip(Cast(to="fp8_e4m3"), values, BlockContext())
        array([  1.  ,   1.25, 448.  ])
    """
    precision, min_exponent, max_value = FORMATS[config.to]
    clipped = np.clip(values, -max_value, max_value)
    clipped = np.where(np.isfinite(values), clipped, np.nan)
    # By definition, the codec rounds float64 inputs to float32 first.
    clipped = clipped.astype(np.float32).astype(np.float64)
    # Representable numbers in [2^e, 2^(e+1)) are 2^(e + 1 - precision) apart, and
    # subnormals have the spacing of the smallest e. `frexp` returns e + 1.
    exponent = np.maximum(np.frexp(clipped)[1] - 1, min_exponent)
    spacing = np.ldexp(1.0, exponent + 1 - precision)
    rounded: Array = np.rint(clipped / spacing) * spacing
    return rounded.astype(np.float32).astype(values.dtype)
