"""PRNG keys whose samples do not depend on how a batch is sharded.

Dropout samples one array for all examples it receives. With an ordinary key, an
example's mask would change with the number of devices and microbatches. This module
defines a custom PRNG implementation that samples each row separately:

    row i = bits(fold_in(key, index of example i in the global batch))

`variables.py` substitutes these keys into a module's RNG streams, so unmodified layers
use them through `jax.random`.
"""

import functools
from collections.abc import Hashable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.random import define_prng_impl

KEY_WORDS = 2  # A threefry key consists of two uint32 words.
Shape = tuple[int, ...]


def make_example_keys(
    keys: jax.Array, first_index: jax.Array, num_examples: int
) -> jax.Array:
    """Creates typed PRNG keys for a contiguous slice of the global batch.

    Args:
        keys: Raw threefry key data, `uint32[..., 2]`.
        first_index: Global index of the slice's first example, `uint32[]`.
        num_examples: Static length of the slice.

    Returns:
        A key array of shape `keys.shape[:-1]`. Sampling from a key raises `ValueError`
        unless the requested shape starts with `num_examples`.

    Example:
        >>> data = jax.random.key_data(jax.random.key(0))
        >>> full = jax.random.uniform(make_example_keys(data, 0, 4), (4, 3))
        >>> second_half = jax.random.uniform(make_example_keys(data, 2, 2), (2, 3))
        >>> bool((full[2:] == second_half).all())
        True
    """
    index = jnp.full((*keys.shape[:-1], 1), first_index, jnp.uint32)
    data = jnp.concatenate([keys, index], axis=-1)
    wrapped: jax.Array = jax.random.wrap_key_data(data, impl=_define_impl(num_examples))
    return wrapped


@functools.cache
def _define_impl(num_examples: int) -> Hashable:
    """Defines a PRNG whose key data is a threefry key followed by `first_index`.

    The result is cached because each new definition would trigger recompilation.
    """

    def get_threefry_key(data: jax.Array) -> jax.Array:
        key: jax.Array = jax.random.wrap_key_data(data[:KEY_WORDS], impl="threefry2x32")
        return key

    def seed(value: jax.Array) -> jax.Array:
        data = jax.random.key_data(jax.random.key(value, impl="threefry2x32"))
        return jnp.concatenate([data, jnp.zeros(1, jnp.uint32)])

    # `fold_in` and `split` derive new threefry words and preserve the example index.
    def fold_in(data: jax.Array, value: Any) -> jax.Array:
        folded = jax.random.key_data(jax.random.fold_in(get_threefry_key(data), value))
        return jnp.concatenate([folded, data[KEY_WORDS:]])

    def split(data: jax.Array, shape: Shape) -> jax.Array:
        keys = jax.random.key_data(jax.random.split(get_threefry_key(data), shape))
        index = jnp.broadcast_to(data[KEY_WORDS:], (*shape, 1))
        return jnp.concatenate([keys, index], axis=-1)

    def random_bits(data: jax.Array, bit_width: int, shape: Shape) -> jax.Array:
        """Samples each row from a key folded with its example's global index."""
        if shape[:1] != (num_examples,):
            raise ValueError(
                f"the model samples a random array of shape {shape}, but the leading "
                f"dim must be its {num_examples} examples: sample `[examples, ...]`, "
                "so that the values do not depend on how the batch is sharded"
            )
        dtype = jnp.dtype(f"uint{bit_width}")

        def sample_row(index: jax.Array) -> jax.Array:
            key = jax.random.fold_in(get_threefry_key(data), index)
            return jax.random.bits(key, shape[1:], dtype)

        indices = data[KEY_WORDS] + jnp.arange(num_examples, dtype=jnp.uint32)
        return jax.vmap(sample_row)(indices)

    return define_prng_impl(
        key_shape=(KEY_WORDS + 1,),
        seed=seed,
        split=split,
        random_bits=random_bits,
        fold_in=fold_in,
        name=f"examples{num_examples}",
        tag=f"examples{num_examples}",
    )
