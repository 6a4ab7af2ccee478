"""Random numbers that belong to examples, and not to the device that draws them.

    row i of a random array = f(key, place of example i in the global batch)

A layer such as dropout draws one array for all examples that it is given. With a plain
key that array would depend on how many these are, and so on the number of devices and
microbatches. With a key of these each example draws its own row, so that a batch gets
the same numbers however it is cut up.
"""

import functools
from collections.abc import Hashable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.random import define_prng_impl

KEY_WORDS = 2  # numbers in a threefry key
Shape = tuple[int, ...]


def make_example_keys(
    keys: jax.Array, first: jax.Array, num_examples: int
) -> jax.Array:
    """Returns keys of `jax.random` that draw each example's numbers by its place.

    They raise a `ValueError` where the first dim of a random array is not that of the
    examples.

    Args:
        keys: Data of threefry keys, `uint32[..., 2]`.
        first: Place of the first example in the global batch, `uint32[]`; the others
            follow it.
        num_examples: How many there are.

    Example:
        >>> data = jax.random.key_data(jax.random.key(0))
        >>> whole = jax.random.uniform(make_example_keys(data, 0, 4), (4, 3))
        >>> second_half = jax.random.uniform(make_example_keys(data, 2, 2), (2, 3))
        >>> bool((whole[2:] == second_half).all())
        True
    """
    index = jnp.broadcast_to(jnp.asarray(first, jnp.uint32), (*keys.shape[:-1], 1))
    data = jnp.concatenate([keys, index], axis=-1)
    wrapped: jax.Array = jax.random.wrap_key_data(data, impl=_define_keys(num_examples))
    return wrapped


@functools.cache
def _define_keys(num_examples: int) -> Hashable:
    """Defines keys `[threefry key, place of the first example]`, for so many examples.

    Cached, since JAX compiles anew for each definition.
    """

    def wrap(data: jax.Array) -> jax.Array:
        key: jax.Array = jax.random.wrap_key_data(data[:KEY_WORDS], impl="threefry2x32")
        return key

    def seed(number: jax.Array) -> jax.Array:
        data = jax.random.key_data(jax.random.key(number, impl="threefry2x32"))
        return jnp.concatenate([data, jnp.zeros(1, jnp.uint32)])

    def fold_in(data: jax.Array, number: Any) -> jax.Array:
        folded = jax.random.key_data(jax.random.fold_in(wrap(data), number))
        return jnp.concatenate([folded, data[KEY_WORDS:]])

    def split(data: jax.Array, shape: Shape) -> jax.Array:
        keys = jax.random.key_data(jax.random.split(wrap(data), shape))
        index = jnp.broadcast_to(data[KEY_WORDS:], (*shape, 1))
        return jnp.concatenate([keys, index], axis=-1)

    def random_bits(data: jax.Array, bit_width: int, shape: Shape) -> jax.Array:
        if shape[:1] != (num_examples,):
            raise ValueError(
                f"the model draws a random array of shape {shape}, which does not "
                f"begin with its {num_examples} examples: each example draws its own "
                "numbers, so that these do not depend on how a batch is cut up; draw "
                "an array `[examples, ...]`"
            )
        dtype = jnp.dtype(f"uint{bit_width}")

        def draw_row(index: jax.Array) -> jax.Array:
            key = jax.random.fold_in(wrap(data), index)
            return jax.random.bits(key, shape[1:], dtype)

        places = data[KEY_WORDS] + jnp.arange(num_examples, dtype=jnp.uint32)
        return jax.vmap(draw_row)(places)

    return define_prng_impl(
        key_shape=(KEY_WORDS + 1,),
        seed=seed,
        split=split,
        random_bits=random_bits,
        fold_in=fold_in,
        name=f"examples{num_examples}",
        tag=f"examples{num_examples}",
    )
