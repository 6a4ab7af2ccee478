"""Sparse values: some values of each tensor, with their indices in it.

An index counts the values of its own tensor, and so fits in 32 bits where an index into
the whole model would not.
"""

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.payloads.compressed_mean import MAX_UNROLLED
from diamond.compiler.exchange.payloads.finite_sums import overflow_safe_scale
from diamond.compiler.exchange.wire import Wire


def num_kept(density: float, size: int) -> int:
    """Returns how many of `size` values are kept: at least one.

    Example:
        >>> num_kept(0.01, 250), num_kept(0.01, 10)
        (2, 1)
    """
    return max(1, round(density * size))


def largest_indices(values: Leaves, density: float) -> Leaves:
    """Returns the indices of each leaf's largest values, `int32[k]` per leaf.

    Of values of equal size the first ones are taken; NaN counts as the largest.

    Example:
        >>> largest_indices([jnp.array([1.0, -3.0, 3.0, 0.0])], 0.5)
        [Array([1, 2], dtype=int32)]
    """

    def find_largest(leaf: jax.Array) -> jax.Array:
        sizes = jnp.abs(leaf.reshape(-1))
        return jax.lax.top_k(sizes, num_kept(density, leaf.size))[1]

    indices: Leaves = jax.tree.map(find_largest, values)
    return indices


def take(leaf: jax.Array, indices: jax.Array) -> jax.Array:
    """Returns a leaf's values at some indices, `[k]`."""
    return leaf.reshape(-1)[indices]


def zero_at(values: Leaves, indices: Leaves) -> Leaves:
    """Returns leaves with zeros at the indices of each.

    Example:
        >>> zero_at([jnp.array([1.0, 2.0, 3.0])], [jnp.array([1])])
        [Array([1., 0., 3.], dtype=float32)]
    """

    def clear(leaf: jax.Array, indices: jax.Array) -> jax.Array:
        flat = leaf.reshape(-1).at[indices].set(0, unique_indices=True)
        return flat.reshape(leaf.shape)

    cleared: Leaves = jax.tree.map(clear, values, indices)
    return cleared


def scatter(values: jax.Array, indices: jax.Array, template: jax.Array) -> jax.Array:
    """Returns an array like the template with values at some indices, else 0."""
    flat = jnp.zeros(template.size, values.dtype)
    return flat.at[indices].set(values, unique_indices=True).reshape(template.shape)


def sparse_mean(values: Leaves, indices: Leaves, wire: Wire) -> Leaves:
    """Returns the mean over members of each one's values at its own indices.

    The values of all leaves are sent in one message and their indices in another.
    """
    share, power = overflow_safe_scale(wire.size)
    sent = jax.tree.map(take, values, indices)
    bucket = make_bucket(leaf_shapes(sent), block=1)
    payloads = (
        wire.all_gather(pack(sent, bucket)),
        wire.all_gather(pack(indices, bucket)),
    )

    def add(total: Leaves, payload: tuple[jax.Array, jax.Array]) -> tuple[Leaves, None]:
        member_values, member_indices = (unpack(p, bucket, values) for p in payload)
        total = jax.tree.map(
            lambda flat, v, i: flat.at[i].add(v * share, unique_indices=True),
            total,
            member_values,
            member_indices,
        )
        return total, None

    # One member at a time, whose indices all differ: a scatter of all members at once
    # would add duplicates in an order that the backend chooses.
    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.size, leaf.dtype), values)
    unroll = min(wire.size, MAX_UNROLLED)
    total, _ = jax.lax.scan(add, zeros, payloads, unroll=unroll)
    scale = power * (1 / wire.size)
    mean: Leaves = jax.tree.map(
        lambda flat, leaf: (flat * scale).reshape(leaf.shape), total, values
    )
    return mean
