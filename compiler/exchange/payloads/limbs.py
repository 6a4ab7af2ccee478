"""Wide fixed-point numbers, whose sums are exact and do not depend on their order.

A number is split into 24-bit digits, called *limbs*. They lie along the last dim of an
`int32` array, with the least significant first:

    x = sum_j limbs[j] 2^(24 j - fraction_bits)

Each limb uses 24 of its 32 bits, so up to 127 numbers can be added limb by limb without
overflow, and the carries are left until the sum is decoded. A value that is too large
or not finite is stored as a *flag*, a number larger than any sum of valid values. A sum
that contains a flag is thus recognized, and is decoded as NaN.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

LIMB_BITS = 24
LIMB_MASK = 2**LIMB_BITS - 1
# The top limb of a valid value is below 2^7, and that of a flag is 2^16. `decode` gives
# NaN if a sum's top limb reaches 2^15, which 127 valid values cannot do. Even 127 flags
# stay below 2^23, so `carry` does not wrap their sum around to a value that looks
# valid.
_FLAG_BITS, _VALUE_BITS = 16, 7


def carry(limbs: list[Any]) -> list[Any]:
    """Propagates carries, so that every limb lies between -2^23 and 2^23 - 1.

    That form of a number is unique. Because the limbs are signed, a small negative
    number has zeros in its upper limbs. Otherwise it would be a difference of large
    terms, and lose its digits when those are added as floats.

    Example:
        >>> carry([2**24 - 1, 0])
        [-1, 1]
    """
    half, overflow, result = 2 ** (LIMB_BITS - 1), 0, []
    for limb in limbs:
        shifted = limb + overflow + half
        overflow = shifted >> LIMB_BITS
        result.append((shifted & LIMB_MASK) - half)
    return result


class FixedPoint(NamedTuple):
    """A fixed-point format of `num_limbs` limbs, in units of 2^-`fraction_bits`.

    Example:
        >>> form = FixedPoint(num_limbs=3, fraction_bits=24)
        >>> limbs = form.encode(jnp.array([2.0**30, -0.25, -(2.0**30)]))
        >>> float(form.decode(limbs.sum(axis=0), jnp.float32))
        -0.25
    """

    num_limbs: int
    fraction_bits: int

    def _list_units(self) -> list[float]:
        exponents = range(0, LIMB_BITS * self.num_limbs, LIMB_BITS)
        return [2.0 ** (exponent - self.fraction_bits) for exponent in exponents]

    def encode(self, values: jax.Array) -> jax.Array:
        """Rounds towards zero, and returns `int32[..., num_limbs]`."""
        units = np.array(self._list_units(), values.dtype)
        is_valid = (jnp.abs(values) < units[-1] * 2**_VALUE_BITS)[..., None]
        # The next two lines make no rounding error, since they only scale by powers of
        # two and remove bits.
        upper = jnp.trunc(values[..., None] * (1 / units))
        limbs = upper - jnp.trunc(upper * 2.0**-LIMB_BITS) * 2.0**LIMB_BITS
        flag = (np.arange(self.num_limbs) == self.num_limbs - 1) << _FLAG_BITS
        return jnp.where(is_valid, limbs, flag.astype(values.dtype)).astype(jnp.int32)

    def decode(self, total: jax.Array, dtype: Any) -> jax.Array:
        """Converts a sum of encoded values to floats. Equal sums give equal floats."""
        limbs = carry([total[..., index] for index in range(self.num_limbs)])
        terms = zip(limbs, self._list_units(), strict=True)
        value = sum(limb.astype(dtype) * unit for limb, unit in terms)
        return jnp.where(jnp.abs(limbs[-1]) < 2 ** (_FLAG_BITS - 1), value, jnp.nan)
