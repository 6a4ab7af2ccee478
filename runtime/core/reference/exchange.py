"""Simulates collectives over one mesh axis for the reference engine.

Consistency rules, such as `synchronous` or `local`, pass in one flat vector per member
(model replica) of the whole mesh. This module splits the members into the groups that
differ only along the axis, and splits each vector into the shards held by the member's
devices. It then runs the axis's codec and reduction once per group and shard, as the
compiled program does, with a separate codec state for every member and shard.
"""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import jax

from diamond.dsl.vocabulary import AllReduce
from diamond.dsl.vocabulary.plugins import get_setting
from diamond.runtime.core.reference import compression, jax_ops
from diamond.runtime.core.reference.centralization.registry import exchange_group
from diamond.runtime.core.reference.centralization.robust import take_median
from diamond.runtime.core.reference.consistency.fragments import assign_fragments
from diamond.runtime.core.reference.shards import LeafSlices, put_slices, take_slices
from diamond.runtime.core.reference.state import PerMember, ReferenceState
from diamond.runtime.core.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.core.reference.vectors import (
    Array,
    Tree,
    Vector,
    average,
    get_layout,
    join_leaves,
    split_leaves,
)

# One vector per member of the mesh, and the engine state with updated codec states.
ExchangeResult = tuple[list[Vector], ReferenceState]


def average_over(
    axis: ReplicaAxis,
    state: ReferenceState,
    values: Sequence[Vector],
    fragment_index: int = 0,
) -> ExchangeResult:
    """Replaces each member's vector by its group's mean, like `jax.lax.pmean`.

    The axis's current clauses may compress or weight the mean, or substitute another
    reduction such as Adasum or a round of gossip.

    Args:
        axis: Replica axis to reduce over.
        state: Engine state, which provides the step and the codec states.
        values: One `[num_params]` vector per member of the mesh.
        fragment_index: The model fragment, for rules that exchange a part of the model
            at a time. Each fragment has separate codec states. Values outside the
            fragment are returned unchanged.

    Returns:
        The reduced vector for every member, and `state` with new codec states.
    """
    agreement = axis.agreement_at(state.step)
    layout = get_layout(state.params[0])
    paths, shards = _list_shards(axis, agreement, state.params[0], fragment_index)
    exchange_index = agreement.count_exchanges(state.step, fragment_index)
    inputs = [split_leaves(vector, layout) for vector in values]
    # Write to copies, because several devices read the same replicated leaf.
    outputs = [split_leaves(vector.copy(), layout) for vector in values]
    for leaf in map(layout.paths.index, axis.sent_by_rows):
        means = average_floats(axis, state.step, [leaves[leaf] for leaves in inputs])
        for leaves, mean in zip(outputs, means, strict=True):
            leaves[leaf] = mean
    if not paths:
        return list(map(join_leaves, outputs)), state
    # Indexed [member][device]. This undoes `_pack_states`.
    codec_states = [
        [packed] if len(shards) == 1 else list(packed)
        for packed in state.codec_states(axis, fragment_index)
    ]
    unsent = get_setting(agreement.consistency, "unsent", "")
    for group, (device, shard) in itertools.product(axis.groups, enumerate(shards)):
        messages = [take_slices(inputs[member], shard) for member in group]
        context = axis.make_context(group, paths, exchange_index)
        results, new_states = exchange_group(
            agreement.centralization,
            agreement.codec_at(state.step),
            weight_by_examples(axis, state.step, messages),
            [codec_states[member][device] for member in group],
            replace(
                context,
                weights=list_weights(axis, state.step),
                is_unsent_kept=unsent == "keep",
            ),
        )
        for rank, member in enumerate(group):
            codec_states[member][device] = new_states[rank]
            put_slices(outputs[member], shard, results[rank])
    packed_states = list(map(_pack_states, codec_states))
    state = state.with_codec_states(axis, fragment_index, packed_states)
    return list(map(join_leaves, outputs)), state


def init_codec_states(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> tuple[PerMember, ...]:
    """Returns initial codec states, indexed `[model fragment][member]`.

    Args:
        axis: Replica axis of the exchange.
        agreement: The axis's clauses during the phase that the states are for.
        params: One member's unsharded parameters. Only shapes and dtypes are used.
    """
    codec, leaves = agreement.compression, jax.tree.leaves(params)
    group_size = count_summed(axis, agreement)

    def init_fragment(fragment_index: int) -> PerMember:
        paths, shards = _list_shards(axis, agreement, params, fragment_index)
        if not paths:  # The model has fewer layers than fragments.
            return (None,) * axis.num_members
        # All members of all groups start from the same state.
        context = axis.make_context(axis.groups[0], paths, exchange_index=0)
        states = [
            compression.init(codec, take_slices(leaves, shard), group_size, context)
            for shard in shards
        ]
        return (_pack_states(states),) * axis.num_members

    return tuple(map(init_fragment, range(agreement.num_fragments)))


def count_summed(axis: ReplicaAxis, agreement: Agreement) -> int:
    """Returns the number of members whose messages a codec combines."""
    # Messages to a server, to gossip neighbors, under masks or for a robust mean are
    # quantized by their sender alone.
    topology = agreement.centralization
    is_summed = isinstance(topology, AllReduce) and not topology.masked
    return axis.size if is_summed and not _is_robust(agreement) else 1


def average_floats(axis: ReplicaAxis, step: int, trees: Sequence[Any]) -> PerMember:
    """Averages the floating-point leaves of one pytree per member, without a codec.

    Used for optimizer states and batch statistics. Every member keeps its integer
    counters, which lag behind if it was late for an exchange. Under a robust mean, the
    median takes the place of the mean.
    """
    reduce = take_median if _is_robust(axis.agreement_at(step)) else average

    def average_leaf(leaf: Array, *group_leaves: Array) -> Array:
        return reduce(group_leaves) if jax_ops.is_floating(leaf) else leaf

    results = jax_ops.as_numpy(list(trees))
    for group in axis.groups:
        weighted = weight_by_examples(axis, step, [results[i] for i in group])
        for member in group:
            results[member] = jax.tree.map(average_leaf, results[member], *weighted)
    return tuple(results)


def _is_robust(agreement: Agreement) -> bool:
    centralization = agreement.centralization
    return isinstance(centralization, AllReduce) and centralization.is_robust


def list_weights(axis: ReplicaAxis, step: int) -> tuple[float, ...]:
    """Returns N n_i / n for each rank i under `allreduce(weights = examples)`, or ().

    With n_i of the n training examples at rank i, the plain mean of values with these
    factors is the weighted mean sum_i (n_i / n) v_i.
    """
    centralization = axis.agreement_at(step).centralization
    if not isinstance(centralization, AllReduce) or centralization.weights == "equal":
        return ()
    examples = axis.examples_per_rank
    return tuple(axis.size * count / sum(examples) for count in examples)


def weight_by_examples(axis: ReplicaAxis, step: int, trees: list[Any]) -> list[Any]:
    """Scales the floats of each rank by its factor from `list_weights`."""
    weights = list_weights(axis, step)
    if not weights:
        return trees

    def scale(rank: int, leaf: Array) -> Array:
        is_float = jax_ops.is_floating(leaf)
        return leaf * leaf.dtype.type(weights[rank]) if is_float else leaf

    return [jax.tree.map(partial(scale, rank), tree) for rank, tree in enumerate(trees)]


def _list_shards(
    axis: ReplicaAxis, agreement: Agreement, params: Tree, fragment_index: int
) -> tuple[tuple[str, ...], list[LeafSlices]]:
    """Returns a fragment's leaf paths, and its independently exchanged shards."""
    indices = assign_fragments(params, agreement.num_fragments)[fragment_index]
    layout = get_layout(params)
    indices = tuple(i for i in indices if layout.paths[i] not in axis.sent_by_rows)
    layout = layout.select(indices)
    centralization, sharding = agreement.centralization, axis.sharding
    if isinstance(centralization, AllReduce) and centralization.reduce == "adasum":
        # Adasum's dot products span one full layer, however the layer is sharded.
        sharding = sharding.split_by_layer(layout)
    devices = sharding.slices_by_device(layout)
    return layout.paths, [list(zip(indices, slices, strict=True)) for slices in devices]


def _pack_states(states: list[Any]) -> Any:
    """Converts the codec states of one member's devices to their stored form."""
    # A single device's state is not wrapped, as that would change checkpoint keys.
    return states[0] if len(states) == 1 else tuple(states)
