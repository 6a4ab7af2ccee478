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
from diamond.runtime.reference.compression.blockwise import Sampler
from diamond.runtime.reference.vectors import Array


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


def block_size(term: Cast) -> int:
    """Returns 1, since each value is rounded independently."""
    return 1


def round_trip(term: Cast, p: Array, sampler: Sampler) -> Array:
    """Rounds values to the target format, preserving their shape and dtype.

    Args:
        term: Codec settings. `term.to` is a key of `FORMATS`.
        p: Values to round.
        sampler: Unused, since rounding is deterministic.

    Example:
        >>> round_trip(Cast(to="fp8_e4m3"), np.array([1.0625, 1.1875, 1e9]), np.zeros)
        array([  1.  ,   1.25, 448.  ])
    """
    precision, min_exponent, max_value = FORMATS[term.to]
    clipped = np.where(np.isfinite(p), np.clip(p, -max_value, max_value), np.nan)
    # By definition, the codec rounds float64 inputs to float32 first.
    values = clipped.astype(np.float32).astype(np.float64)
    # Representable numbers in [2^e, 2^(e+1)) are 2^(e + 1 - precision) apart, and
    # subnormals have the spacing of the smallest e. `frexp` returns e + 1.
    exponent = np.maximum(np.frexp(values)[1] - 1, min_exponent)
    spacing = np.ldexp(1.0, exponent + 1 - precision)
    rounded: Array = np.rint(values / spacing) * spacing
    return rounded.astype(np.float32).astype(p.dtype)
