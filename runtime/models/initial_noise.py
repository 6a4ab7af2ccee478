"""Samples a model's initial weights with few operations, however many arrays it has.

Each sampling operation takes XLA about half a second to compile.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.block_loop import hide_constants

Shape = tuple[int, ...]
# A longer vector may not fit on a device, and XLA cannot shard it like its slices.
MAX_VECTOR_SIZE = 2**28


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
        stack = jax.random.normal(group_key, (len(indices), *shape), jnp.float32)
        rows = hide_constants(range(len(indices)))
        for index, row in zip(indices, rows, strict=True):
            arrays[index] = _slice(stack, row, 1)[0]
    return [arrays[index] for index in range(len(shapes))]


def _slice(x: jax.Array, start: jax.Array, size: int) -> jax.Array:
    return jax.lax.dynamic_slice_in_dim(x, start, size, allow_negative_indices=False)
