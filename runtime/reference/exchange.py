"""Exchanges values over an axis, in each group of members separately.

If several devices hold shards of a copy, each shard is exchanged separately, and the
codec has a state for each.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from diamond.dsl.vocabulary import AllReduce
from diamond.runtime.reference import centralization
from diamond.runtime.reference.shards import ReplicaSharding, put_slices, take_slices
from diamond.runtime.reference.state import PerMember, ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import (
    ExchangeContext,
    Layout,
    LeafIndices,
    Leaves,
    Vector,
    get_layout,
    join_leaves,
    split_leaves,
)

# (agreement, each member's leaves and state, context) -> the new leaves and states
GroupExchange = Callable[
    [Agreement, list[Leaves], list[Any], ExchangeContext],
    tuple[list[Leaves], list[Any]],
]
ExchangeResult = tuple[list[Vector], ReferenceState]


def average_over(
    axis: ReplicaAxis,
    state: ReferenceState,
    values: Sequence[Vector],
    fragment: int = 0,
    leaves: LeafIndices | None = None,
) -> ExchangeResult:
    """Replaces each member's values by its group's mean, or an alternative to it.

    Args:
        axis: The axis.
        state: The state; its agreement and its codec's state are used.
        values: One vector per member.
        fragment: Index of the model's fragment.
        leaves: Indices of the leaves in the vectors; by default, all.
    """

    def mean(
        agreement: Agreement,
        values: list[Leaves],
        memory: list[Any],
        context: ExchangeContext,
    ) -> tuple[list[Leaves], list[Any]]:
        term, codec = agreement.centralization, agreement.codec_at(state.step)
        values = axis.weigh(state.step, values)
        result, memory = centralization.mean(term, codec, values, memory, context)
        return [result] * len(values), memory

    return map_groups(axis, state, values, mean, fragment, leaves)


def map_groups(
    axis: ReplicaAxis,
    state: ReferenceState,
    values: Sequence[Vector],
    exchange: GroupExchange,
    fragment: int = 0,
    leaves: LeafIndices | None = None,
) -> ExchangeResult:
    """Exchanges values within each group of members along an axis."""
    agreement, layout = axis.agreement_at(state.step), get_layout(state.params[0])
    layout = layout if leaves is None else layout.select(leaves)
    sharding = _find_sharding(axis, agreement, layout)
    count = agreement.count_exchanges(state.step, fragment)
    results, memory = list(values), list(state.codec_states(axis, fragment))
    for group in axis.groups:
        context = _make_context(axis, group, layout, count)
        old = [split_leaves(values[i], layout) for i in group]
        new = [[np.array(leaf) for leaf in leaves] for leaves in old]
        memories = [_split_memory(sharding, memory[i]) for i in group]
        for device, slices in enumerate(sharding.slices_by_device(layout)):
            shards, new_memories = exchange(
                agreement,
                [take_slices(leaves, slices) for leaves in old],
                [by_device[device] for by_device in memories],
                context,
            )
            for k in range(len(group)):
                put_slices(new[k], slices, shards[k])
                memories[k][device] = new_memories[k]
        for k, i in enumerate(group):
            results[i], memory[i] = join_leaves(new[k]), _join_memory(memories[k])
    return results, state.with_codec_states(axis, fragment, memory)


def init(
    axis: ReplicaAxis, agreement: Agreement, layout: Layout, vectors: Sequence[Vector]
) -> PerMember:
    """Returns the members' initial states of a codec, for a part of the model.

    Args:
        axis: The axis.
        agreement: The agreement, which has the codec.
        layout: The leaves of that part.
        vectors: One vector per member, with the size of those that will be exchanged.
    """
    term, codec = agreement.centralization, agreement.compression
    sharding = _find_sharding(axis, agreement, layout)
    memory: list[list[Any]] = [[] for _ in vectors]
    for group in axis.groups:
        context = _make_context(axis, group, layout, 0)
        whole = split_leaves(vectors[group[0]], layout)
        for slices in sharding.slices_by_device(layout):
            leaves = take_slices(whole, slices)
            memories = centralization.init(term, codec, leaves, axis.size, context)
            for i, codec_states in zip(group, memories, strict=True):
                memory[i].append(codec_states)
    return tuple(map(_join_memory, memory))


def _find_sharding(
    axis: ReplicaAxis, agreement: Agreement, layout: Layout
) -> ReplicaSharding:
    """Returns the sharding for an exchange: Adasum needs whole layers."""
    term = agreement.centralization
    is_adasum = isinstance(term, AllReduce) and term.reduce == "adasum"
    return axis.sharding.by_layer(layout) if is_adasum else axis.sharding


def _make_context(
    axis: ReplicaAxis, group: Sequence[int], layout: Layout, count: int
) -> ExchangeContext:
    outer_rank = axis.outer_rank_of(group[0])
    return ExchangeContext(
        axis.name, layout.paths, count, axis.b1, axis.seed, outer_rank
    )


# With one device, its state is not wrapped in a list: checkpoints contain the names.


def _join_memory(memories: list[Any]) -> Any:
    return memories[0] if len(memories) == 1 else tuple(memories)


def _split_memory(sharding: ReplicaSharding, memory: Any) -> list[Any]:
    return [memory] if sharding.num_devices == 1 else list(memory)
