"""PRNG keys whose samples do not depend on how a batch is sharded.

Dropout samples one array for all examples it receives. With an ordinary key, an
example's mask would change with the number of devices and microbatches. This module
defines a custom PRNG implementation that samples each row separately:

    row i = bits(fold_in(key, index of example i in the global batch))

An example may also have several consecutive rows, as in `[examples * tokens, width]`.
A scalar, or an array with a leading dim of 1, is shared by all examples.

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
# How the dtypes of the two kinds of keys begin, when printed.
EXAMPLE_KEY, SHARED_KEY = "key<examples", "key<shared"
SHAPE_ADVICE = (
    "sample `[examples, ...]` or `[examples * n, ...]` for values of each example, and "
    "`()` or `[1, ...]` for values that all examples share. Give `nnx.Dropout` its "
    "input with the examples first, and do not split keys by example"
)


def make_example_keys(
    keys: jax.Array, first_index: jax.Array, num_examples: int
) -> jax.Array:
    """Creates typed PRNG keys for a contiguous slice of the global batch.

    Args:
        keys: Raw threefry key data, `uint32[..., 2]`.
        first_index: Global index of the slice's first example, `uint32[]`.
        num_examples: Static length of the slice.

    Returns:
        A key array of shape `keys.shape[:-1]`. Its samples depend on the slice, unless
        their shape is `()`, or starts with 1 or a multiple of `num_examples`.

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


def make_shared_key(key: jax.Array) -> jax.Array:
    """Converts an example key to one that samples the same for every example.

    Any other key is returned unchanged.

    Example:
        >>> data = jax.random.key_data(jax.random.key(0))
        >>> keys = [make_shared_key(make_example_keys(data, i, 1)) for i in (0, 1)]
        >>> bool(jax.random.bits(keys[0], (1,)) == jax.random.bits(keys[1], (1,)))
        True
    """
    if not str(key.dtype).startswith(EXAMPLE_KEY):
        return key
    data = jax.random.key_data(key)
    shared: jax.Array = jax.random.wrap_key_data(data, impl=_define_impl(None))
    return shared


def sample_uniform_at(
    key: jax.Array, num_examples: int, offsets: jax.Array
) -> jax.Array:
    """Returns what `jax.random.uniform` puts at some flat offsets of each example.

    Threefry hashes each element's offset just as `fold_in` does, so a device can draw
    its shard of an array without the work and the memory for the rest.
    """
    data = jax.random.key_data(key)
    key = jax.random.wrap_key_data(data[:KEY_WORDS], impl="threefry2x32")
    indices = data[KEY_WORDS] + jnp.arange(num_examples, dtype=jnp.uint32)
    fold_each = jax.vmap(jax.random.fold_in, (None, 0))
    keys = jax.vmap(fold_each, (0, None))(fold_each(key, indices), offsets)
    high, low = jnp.unstack(jax.random.key_data(keys), axis=-1)
    info = jnp.finfo(jnp.result_type(float))
    bits = high ^ low if info.bits == 32 else high.astype(jnp.uint64) << 32 | low
    return (bits >> (info.bits - int(info.nmant))).astype(float) * float(info.eps)


@functools.cache
def _define_impl(num_examples: int | None) -> Hashable:
    """Defines a PRNG whose key data is a threefry key followed by `first_index`.

    With None, it ignores the index. The result is cached because each new definition
    would trigger recompilation.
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
        dtype = jnp.dtype(f"uint{bit_width}")
        if num_examples is None or not shape or shape[0] == 1 < num_examples:
            return jax.random.bits(get_threefry_key(data), shape, dtype)
        num_rows, remainder = divmod(shape[0], num_examples)
        if remainder:  # `random_draws.py` refuses this wherever a batch is divided.
            key = jax.random.fold_in(get_threefry_key(data), data[KEY_WORDS])
            return jax.random.bits(key, shape, dtype)
        example_shape = shape[1:] if num_rows == 1 else (num_rows, *shape[1:])

        def sample_row(index: jax.Array) -> jax.Array:
            key = jax.random.fold_in(get_threefry_key(data), index)
            return jax.random.bits(key, example_shape, dtype)

        indices = data[KEY_WORDS] + jnp.arange(num_examples, dtype=jnp.uint32)
        return jax.vmap(sample_row)(indices).reshape(shape)

    name = "shared" if num_examples is None else f"examples{num_examples}"
    return define_prng_impl(
        key_shape=(KEY_WORDS + 1,),
        seed=seed,
        split=split,
        random_bits=random_bits,
        fold_in=fold_in,
        name=name,
        tag=name,
    )
