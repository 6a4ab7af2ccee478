"""Reductions such as norms and dot products over tensors that are sharded.

Gradient clipping and Adasum need sums over full tensors, but under ZeRO or tensor
parallelism a device holds only a shard. Each device reduces its shard, and
`sum_over_shards` combines the partial sums over the mesh axes that shard each tensor.
"""

from collections.abc import Sequence

import jax.numpy as jnp

from diamond.compiler.exchange.contract import ShardingAxis, Tree
from diamond.compiler.exchange.payloads.bucket import ravel
from diamond.compiler.exchange.wire import Wire


def find_sharding_axes(
    wires: Sequence[Wire], tensor_axes: Sequence[Sequence[str]]
) -> tuple[ShardingAxis, ...]:
    """Groups tensors by the mesh axes that shard them, omitting unused axes.

    Args:
        wires: Collectives over each candidate mesh axis.
        tensor_axes: For each tensor, the names of the axes that it is sharded over.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> chip, host = mesh_wire("chip", 2), mesh_wire("host", 2)
        >>> sharding = find_sharding_axes(
        ...     [chip, host], [("chip",), (), ("site", "chip")]
        ... )
        >>> [(axis.wire.axis, axis.leaf_indices) for axis in sharding]
        [('chip', (0, 2))]
    """
    sharding_axes = []
    for wire in wires:
        indices = tuple(i for i, names in enumerate(tensor_axes) if wire.axis in names)
        if indices:
            sharding_axes.append(ShardingAxis(wire, indices))
    return tuple(sharding_axes)


def sum_over_shards(
    partial_sums: Sequence[Tree], sharding_axes: Sequence[ShardingAxis]
) -> list[Tree]:
    """Combines per-shard sums into sums over full tensors, inside `shard_map`.

    Args:
        partial_sums: For each tensor, a pytree of sums over this device's shard.
        sharding_axes: Result of `find_sharding_axes`. A tensor is not summed over axes
            along which it is replicated.

    Returns:
        The totals, structured like `partial_sums`.
    """
    sums = list(partial_sums)
    for axis in sharding_axes:
        vector, unravel = ravel([sums[index] for index in axis.leaf_indices])
        # Gathering and adding locally gives every device the same summation order, so
        # replicas stay bitwise equal. XLA could also fuse a `psum` with an unrelated
        # one, and the compiled collectives could no longer be checked against the plan.
        totals = unravel(jnp.sum(axis.wire.all_gather(vector), axis=0))
        for index, total in zip(axis.leaf_indices, totals, strict=True):
            sums[index] = total
    return sums
