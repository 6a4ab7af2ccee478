"""Simulates collectives over one mesh axis for the reference engine.

Consistency rules, such as `synchronous` or `local`, pass in one flat vector per member
(model replica) of the whole mesh. This module splits the members into the groups that
differ only along the axis, and splits each vector into the shards held by the member's
devices. It then runs the axis's codec and reduction once per group and shard, as the
compiled program does, with a separate codec state for every member and shard.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from diamond.dsl.vocabulary import AllReduce
from diamond.runtime.reference import centralization, jax_ops
from diamond.runtime.reference.context import ExchangeContext
from diamond.runtime.reference.shards import DeviceSlices, put_slices, take_slices
from diamond.runtime.reference.state import PerMember, ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import (
    Array,
    Layout,
    LeafIndices,
    Leaves,
    Vector,
    average,
    get_layout,
    join_leaves,
    split_leaves,
)

# Maps one group's arrays `[rank][leaf]` and codec states `[rank]` to their new values.
GroupExchange = Callable[
    [list[Leaves], list[Any], ExchangeContext], tuple[list[Leaves], list[Any]]
]
# One vector per member of the mesh, and the engine state with updated codec states.
ExchangeResult = tuple[list[Vector], ReferenceState]


def average_over(
    axis: ReplicaAxis,
    state: ReferenceState,
    values: Sequence[Vector],
    fragment_index: int = 0,
    leaf_indices: LeafIndices | None = None,
) -> ExchangeResult:
    """Replaces each member's vector by its group's mean, like `jax.lax.pmean`.

    The axis's current clauses may compress or weight the mean, or substitute another
    reduction such as Adasum.

    Args:
        axis: Replica axis to reduce over.
        state: Engine state, which provides the step and the codec states.
        values: One vector per member of the mesh.
        fragment_index: The model fragment, for rules that exchange a part of the model
            at a time. Each fragment has separate codec states.
        leaf_indices: The parameter leaves that are packed in `values`. None means all.

    Returns:
        The reduced vector for every member, and `state` with new codec states.
    """
    agreement = axis.agreement_at(state.step)
    term, codec = agreement.centralization, agreement.codec_at(state.step)

    def average_group(
        shards: list[Leaves], states: list[Any], context: ExchangeContext
    ) -> tuple[list[Leaves], list[Any]]:
        shards = _weight_by_examples(axis, state.step, shards)
        mean, states = centralization.reduce_group(term, codec, shards, states, context)
        return [mean] * len(shards), states

    return map_groups(axis, state, values, average_group, fragment_index, leaf_indices)


def map_groups(
    axis: ReplicaAxis,
    state: ReferenceState,
    values: Sequence[Vector],
    exchange: GroupExchange,
    fragment_index: int = 0,
    leaf_indices: LeafIndices | None = None,
) -> ExchangeResult:
    """Calls `exchange` once per group and shard, and reassembles the results.

    See `average_over` for the other arguments and the return value.
    """
    agreement = axis.agreement_at(state.step)
    layout = get_layout(state.params[0])
    if leaf_indices is not None:
        layout = layout.select(leaf_indices)
    device_slices = _list_device_slices(axis, agreement, layout)
    exchange_index = agreement.count_exchanges(state.step, fragment_index)
    inputs = [split_leaves(vector, layout) for vector in values]
    # Write to copies, because several devices read the same replicated leaf.
    outputs = [[np.array(leaf) for leaf in member_leaves] for member_leaves in inputs]
    # Indexed [member][device]. This undoes `_pack_states`.
    codec_states = [
        [packed] if len(device_slices) == 1 else list(packed)
        for packed in state.codec_states(axis, fragment_index)
    ]
    for group, device in itertools.product(axis.groups, range(len(device_slices))):
        slices = device_slices[device]
        shards, states = exchange(
            [take_slices(inputs[member], slices) for member in group],
            [codec_states[member][device] for member in group],
            axis.make_context(group, layout.paths, exchange_index),
        )
        for rank, member in enumerate(group):
            codec_states[member][device] = states[rank]
            put_slices(outputs[member], slices, shards[rank])
    state = state.with_codec_states(axis, fragment_index, _pack_states(codec_states))
    return list(map(join_leaves, outputs)), state


def init_codec_states(
    axis: ReplicaAxis, agreement: Agreement, layout: Layout, leaves: Leaves
) -> PerMember:
    """Returns every member's initial codec state for one fragment of the model.

    Args:
        axis: Replica axis of the exchange.
        agreement: The axis's clauses during the phase that the states are for.
        layout: Paths and shapes of the fragment's leaves.
        leaves: The fragment's unsharded leaves. Only shapes and dtypes are used.
    """
    term, codec = agreement.centralization, agreement.compression
    codec_states: list[list[Any]] = [[] for _ in range(axis.num_members)]
    device_slices = _list_device_slices(axis, agreement, layout)
    for group, slices in itertools.product(axis.groups, device_slices):
        context = axis.make_context(group, layout.paths, exchange_index=0)
        shard = take_slices(leaves, slices)
        states = centralization.init(term, codec, shard, axis.size, context)
        for member, state in zip(group, states, strict=True):
            codec_states[member].append(state)
    return _pack_states(codec_states)


def average_floats(axis: ReplicaAxis, step: int, trees: Sequence[Any]) -> PerMember:
    """Averages the floating-point leaves of one pytree per member, without a codec.

    Used for optimizer states and batch statistics. Every member keeps its integer
    counters, which lag behind if it was late for an exchange.
    """

    def average_leaf(leaf: Array, *group_leaves: Array) -> Array:
        return average(group_leaves) if jax_ops.is_floating(leaf) else leaf

    results = jax_ops.as_numpy(list(trees))
    for group in axis.groups:
        weighted = _weight_by_examples(axis, step, [results[i] for i in group])
        for member in group:
            results[member] = jax.tree.map(average_leaf, results[member], *weighted)
    return tuple(results)


def _weight_by_examples(axis: ReplicaAxis, step: int, trees: list[Any]) -> list[Any]:
    """Scales the floats of rank i by N n_i / n under `allreduce(weights = examples)`.

    With n_i of the n training examples at rank i, the plain mean of the N results is
    the weighted mean sum_i (n_i / n) v_i.
    """
    term = axis.agreement_at(step).centralization
    if not isinstance(term, AllReduce) or term.weights == "equal":
        return trees

    def scale(rank: int, leaf: Array) -> Array:
        factor = axis.size * axis.examples_per_rank[rank] / sum(axis.examples_per_rank)
        return leaf * leaf.dtype.type(factor) if jax_ops.is_floating(leaf) else leaf

    return [jax.tree.map(partial(scale, rank), tree) for rank, tree in enumerate(trees)]


def _list_device_slices(
    axis: ReplicaAxis, agreement: Agreement, layout: Layout
) -> list[DeviceSlices]:
    """Returns the shards of a member that are exchanged independently."""
    term = agreement.centralization
    if isinstance(term, AllReduce) and term.reduce == "adasum":
        # Adasum's dot products span one full layer, however the layer is sharded.
        return axis.sharding.split_by_layer(layout).slices_by_device(layout)
    return axis.sharding.slices_by_device(layout)


def _pack_states(codec_states: list[list[Any]]) -> PerMember:
    """Converts `[member][device]` codec states to their stored form."""
    # A single device's state is not wrapped, as that would change checkpoint keys.
    return tuple(row[0] if len(row) == 1 else tuple(row) for row in codec_states)
