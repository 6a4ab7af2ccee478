"""Sums over whole tensors, such as norms, where each device has only a shard.

Partial sums are gathered and added in the same order on all devices, so that copies
stay equal to the last bit. (XLA might also merge an all-reduce with others over the
same axis, such as that of the loss, and the certificate could not distinguish them.)
"""

from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp

from diamond.compiler.exchange.contract import ShardingAxis
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.wire import Wire


def find_sharding_axes(
    wires: Sequence[Wire], axes: Sequence[Sequence[str]]
) -> tuple[ShardingAxis, ...]:
    """Returns which tensors are sharded over which wires.

    Args:
        wires: The axes.
        axes: For each tensor, the names of the axes that it is sharded over.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> chip, host = mesh_wire("chip", 2), mesh_wire("host", 2)
        >>> sharding = find_sharding_axes(
        ...     [chip, host], [("chip",), (), ("site", "chip")]
        ... )
        >>> [(axis.wire.axis, axis.tensors) for axis in sharding]
        [('chip', (0, 2))]
    """
    sharding_axes = (
        ShardingAxis(
            wire, tuple(i for i, names in enumerate(axes) if wire.axis in names)
        )
        for wire in wires
    )
    return tuple(axis for axis in sharding_axes if axis.tensors)


def sum_over_shards(
    partial_sums: Sequence[Any], sharding_axes: Sequence[ShardingAxis]
) -> list[Any]:
    """Returns the sums over whole tensors of what each device summed over its shard.

    Args:
        partial_sums: For each tensor, this device's sums: a tree of arrays.
        sharding_axes: The axes over which tensors are sharded. A tensor that is whole
            along an axis is not added up over it.
    """
    sums = list(partial_sums)
    for axis in sharding_axes:
        selected = [sums[index] for index in axis.tensors]
        bucket = make_bucket(leaf_shapes(selected), block=1)
        vector = jnp.sum(axis.wire.all_gather(pack(selected, bucket)), axis=0)
        totals = unpack(vector, bucket, selected)
        for index, total in zip(axis.tensors, totals, strict=True):
            sums[index] = total
    return sums
