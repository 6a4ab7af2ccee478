"""Samples a model's initial weights with few operations, however many arrays it has.

Each sampling operation takes XLA about half a second to compile. But an operation may
allocate its whole result, even if the stage of a pipeline keeps only a few arrays of
it. For such a stage, each array of a large model is therefore sampled alone, with the
values that it would have had as a part of that result.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.extend.random import threefry2x32_p

from diamond.compiler.parallelism.layers.block_loop import hide_constants
from diamond.compiler.step.task import KEEPS_PART

Shape = tuple[int, ...]
# A longer vector may not fit on a device, and XLA cannot shard it like its slices.
MAX_VECTOR_SIZE = 2**28
# A stage may sample so many values that it does not keep, which take 64 MiB.
MAX_DISCARDED = 2**24


def sample_normal(key: jax.Array, shapes: Sequence[Shape]) -> list[jax.Array]:
    """Returns standard normal fp32 arrays, as consecutive parts of one sample.

    Example:
        >>> key = jax.random.key(0)
        >>> _, second = sample_normal(key, [(2,), (1, 3)])
        >>> bool((second == jax.random.normal(key, (5,), jnp.float32)[2:]).all())
        True
    """
    *starts, total = itertools.accumulate(map(math.prod, shapes), initial=0)
    if total > MAX_VECTOR_SIZE:
        return _sample_by_shape(key, shapes)
    if total > MAX_DISCARDED and _samples_alone(key):
        return [_sample_at(key, *place) for place in zip(starts, shapes, strict=True)]
    return _cut(jax.random.normal(key, (total,), jnp.float32), starts, shapes)


def sample_normal_by_keys(key: jax.Array, shapes: Sequence[Shape]) -> list[jax.Array]:
    """Like `sample_normal`, with each array from its own part of a split `key`."""
    size = max(map(math.prod, shapes), default=0)
    if size * len(shapes) > MAX_VECTOR_SIZE:
        return _sample_by_shape(key, shapes)
    # A shorter sample is the beginning of a longer one with the same key.
    sample = partial(jax.random.normal, shape=(size,), dtype=jnp.float32)
    rows = jax.vmap(sample)(jax.random.split(key, len(shapes)))
    return _cut(rows.reshape(-1), [i * size for i in range(len(shapes))], shapes)


def draw_keys(stream: nnx.RngStream, count: int) -> list[jax.Array]:
    """Returns the keys of so many calls of a stream, and advances it only once.

    Whenever Flax advances a traced stream, it asks for an attribute that tracers lack,
    and JAX searches the whole trace to word that error. A call for each layer would
    thus take time in proportion to the square of a model's depth.

    Example:
        >>> ours, theirs = nnx.Rngs(3).params, nnx.Rngs(3).params
        >>> [*draw_keys(ours, 2), ours()] == [theirs(), theirs(), theirs()]
        True
    """
    start = stream.count[...]
    if not count:
        return []
    stream.count[...] = start + count
    counts = start + np.arange(count, dtype=start.dtype)
    return list(jax.vmap(jax.random.fold_in, (None, 0))(stream.key[...], counts))


def _cut(
    vector: jax.Array, starts: Sequence[int], shapes: Sequence[Shape]
) -> list[jax.Array]:
    # XLA would otherwise copy the sampler's polynomial into the kernel of each array.
    vector = jax.lax.optimization_barrier(vector)
    pairs = zip(hide_constants(starts), shapes, strict=True)
    return [_slice(vector, start, math.prod(s)).reshape(s) for start, s in pairs]


def _sample_by_shape(key: jax.Array, shapes: Sequence[Shape]) -> list[jax.Array]:
    """Samples all arrays of a shape as one stack, which XLA shards like its rows."""
    groups: dict[Shape, list[int]] = defaultdict(list)
    for index, shape in enumerate(shapes):
        groups[shape].append(index)
    arrays = {}
    for shape, indices in groups.items():
        group_key = jax.random.fold_in(key, indices[0])
        if len(indices) > 1 and math.prod(shape) < 2**32 and _samples_alone(key):
            for place, index in enumerate(indices):
                arrays[index] = _sample_at(group_key, place * math.prod(shape), shape)
            continue
        stack = jax.random.normal(group_key, (len(indices), *shape), jnp.float32)
        rows = hide_constants(range(len(indices)))
        for index, row in zip(indices, rows, strict=True):
            arrays[index] = _slice(stack, row, 1)[0]
    return [arrays[index] for index in range(len(shapes))]


def _samples_alone(key: jax.Array) -> bool:
    """Whether a stage is being initialized, with a key that `_sample_at` can take."""
    is_threefry = jax.random.key_impl(key) == "threefry2x32"
    is_by_offset = is_threefry and jax.config.jax_threefry_partitionable
    return bool(is_by_offset and KEEPS_PART.value)


def _sample_at(key: jax.Array, start: int, shape: Shape) -> jax.Array:
    """Returns the values that `jax.random.normal` has from the flat offset `start`."""
    # Threefry hashes each element's offset, which it takes as two words of 32 bits.
    words = np.array(divmod(start, 2**32), np.uint32)
    high, low = jax.lax.optimization_barrier(list(words))  # See `hide_constants`.
    # XLA would otherwise merge the sampler's last factor with the caller's scale, which
    # rounds differently.
    sample: jax.Array = jax.lax.optimization_barrier(
        _sample_from_words(key, high, low, shape)
    )
    return sample


@partial(jax.jit, static_argnums=3)
def _sample_from_words(
    key: jax.Array, high: jax.Array, low: jax.Array, shape: Shape
) -> jax.Array:
    lows = low
    for dim in range(len(shape)):
        stride = np.uint32(math.prod(shape[dim + 1 :]))
        lows += stride * jax.lax.broadcasted_iota(jnp.uint32, shape, dim)
    highs = high + (lows < low)  # The low word may have wrapped around.
    first, second = threefry2x32_p.bind(*jax.random.key_data(key), highs, lows)
    # As in JAX, 23 bits give a number between -1 and 1, and that gives a quantile.
    unit = ((first ^ second) >> 9).astype(jnp.float32) * 2.0**-23
    least = np.nextafter(np.float32(-1), np.float32(0))
    return np.float32(math.sqrt(2)) * jax.lax.erf_inv(2 * unit + least)


def _slice(x: jax.Array, start: jax.Array, size: int) -> jax.Array:
    return jax.lax.dynamic_slice_in_dim(x, start, size, allow_negative_indices=False)
