"""Power-of-two scaling that keeps means and norms from overflowing.

A sum or a square of finite values can overflow even if their mean or norm is
representable. Compression code therefore scales values down first and scales the result
back up. Scaling by a power of two only changes the exponent, so it adds no rounding
error unless a value underflows.
"""

import jax
import jax.numpy as jnp


def make_prescale(num_terms: int) -> tuple[jax.Array, float]:
    """Returns `(1 / p, p)`, where p is the smallest power of two >= `num_terms`.

    Multiply each term by `1 / p`, so that the sum cannot exceed the largest term in
    magnitude. Then multiply the sum by `p / num_terms` to get the mean.

    Example:
        >>> make_prescale(3)
        (Array(0.25, dtype=float32), 4.0)
    """
    power = 2.0 ** (num_terms - 1).bit_length()
    # Without the barrier, XLA factors the constant out of the sum, which then
    # overflows.
    return jax.lax.optimization_barrier(jnp.float32(1 / power)), power


def floor_to_power_of_two(magnitudes: jax.Array) -> jax.Array:
    """Rounds magnitudes down to a power of two, for use as a safe divisor.

    Args:
        magnitudes: Non-negative floating-point values of any shape.

    Returns:
        Powers of two up to 2^125, in the input's shape and dtype. The result is 1 for
        inputs that are zero, subnormal, infinite or NaN in float32.

    Example:
        >>> floor_to_power_of_two(jnp.array([1.0, 3.9, 0.0])).tolist()
        [1.0, 2.0, 1.0]
    """
    # Clearing the sign and mantissa bits of a float32 leaves 2^exponent.
    exponent_mask = jnp.uint32(0x7F800000)
    bits = jax.lax.bitcast_convert_type(magnitudes.astype(jnp.float32), jnp.uint32)
    power = jax.lax.bitcast_convert_type(bits & exponent_mask, jnp.float32)
    is_normal = (power > 0) & jnp.isfinite(power)
    # The cap keeps the reciprocal a normal number, which is not flushed to zero.
    capped = jnp.minimum(power, 2.0**125)
    return jnp.where(is_normal, capped, 1).astype(magnitudes.dtype)
