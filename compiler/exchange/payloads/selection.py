"""Finds the k largest magnitudes in each row of an array."""

import jax
import jax.numpy as jnp


def select_largest(tiles: jax.Array, k: int) -> jax.Array:
    """Returns the ascending indices of each row's k largest magnitudes, as int32.

    Ties go to the lower index. NaN ranks highest, so divergence is not hidden.

    Example:
        >>> select_largest(jnp.array([[1.0, -2.0, 2.0, 3.0]]), 2).tolist()
        [[1, 3]]
    """
    return jnp.sort(jax.lax.top_k(jnp.abs(tiles), k)[1])
