"""Reference for a rule from `@diamond.rule`, which it calls member by member.

    at every step:        g_i <- correct(g_i, x_i, s_i)      if there is a `correct`
    at every H-th step:   m_i, s_i <- send(x_i, s_i, key)
    D steps later:        x_i, s_i <- receive(x_i, mean_i m_i, s_i, key)

If D = H, the step receives before it sends. The functions are the user's own, so this
checks how they are distributed, and not their mathematics. As in a compiled program,
they run once for each device of a member, on its shards of the trained parameters.
"""

import itertools
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.dsl.vocabulary.plugins import SCALAR_PATH, exclude_scalars
from diamond.runtime.core.reference import compression, exchange, noise, vectors
from diamond.runtime.core.reference.centralization.registry import exchange_group
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.jax_ops import as_numpy
from diamond.runtime.core.reference.shards import LeafSlices, put_slices, take_slices
from diamond.runtime.core.reference.state import PerMember, ReferenceState
from diamond.runtime.core.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.core.reference.vectors import Array, Tree, Vector


class DeviceState(NamedTuple):
    """One device's state. A member has a tuple of these.

    Attributes:
        own: The state s of the user's functions.
        num_sent: The number of rounds so far.
        mean: The latest mean of the messages, or zeros.
    """

    own: Any
    num_sent: Array
    mean: Any


class _Shards:
    """Reads and writes the trained parameters of a member's devices."""

    def __init__(self, axis: ReplicaAxis, params: Tree) -> None:
        self._layout = vectors.get_layout(params)
        paths = self._layout.paths
        trained = [i for i, path in enumerate(paths) if path not in axis.frozen]
        self._paths = [paths[i] for i in trained]
        self._slices: list[LeafSlices] = [
            [(i, slices[i]) for i in trained]
            for slices in axis.sharding.slices_by_device(self._layout)
        ]

    def read(self, vector: Vector) -> list[Tree]:
        """Returns a tree of JAX's arrays for each device."""
        leaves = vectors.split_leaves(vector, self._layout)
        return [
            jax.device_put(vectors.nest(self._paths, take_slices(leaves, slices)))
            for slices in self._slices
        ]

    def write(self, vector: Vector, trees: list[Tree]) -> Vector:
        """Returns a copy of `vector` with the values of each device's tree."""
        leaves = vectors.split_leaves(vector.copy(), self._layout)
        for slices, tree in zip(self._slices, trees, strict=True):
            put_slices(leaves, slices, jax.tree.leaves(tree))
        return vectors.join_leaves(leaves)


def init(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> tuple[DeviceState, ...]:
    """Returns one member's state at the rule's first step."""
    init_own, send, *_ = _get_functions(axis, agreement)
    states = []
    for x in _Shards(axis, params).read(vectors.flatten(params)):
        own = init_own(x)
        message, _ = send(x, own, jax.random.key(0))
        zeros = jax.tree.map(np.zeros_like, message)
        states.append(DeviceState(own, np.zeros((), np.uint32), zeros))
    return tuple(states)


def init_codec_states(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> tuple[PerMember, ...]:
    """Works like that of `exchange.py`, but for the arrays of a message."""
    devices = init(axis, agreement, params)
    message = devices[0].mean
    context = _make_context(axis, axis.groups[0], params, message, exchange_index=0)
    size = exchange.count_summed(axis, agreement)
    leaves = jax.tree.leaves(message)
    state = compression.init(
        exclude_scalars(agreement.compression), leaves, size, context
    )
    return (((state,) * len(devices),) * axis.num_members,)


def correct_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: list[Vector]
) -> list[Vector]:
    """Applies the rule's `correct`, if it has one."""
    _, _, _, *optional = _get_functions(axis, axis.agreement_at(state.step))
    if not optional:
        return grads
    [correct] = optional
    shards = _Shards(axis, state.params[0])
    members = zip(grads, state.flat_params, state.rule_states(axis), strict=True)
    corrected = []
    for g, x, devices in members:
        own = [device.own for device in devices]
        trees = list(map(correct, shards.read(g), shards.read(x), own))
        corrected.append(shards.write(g, trees))
    return corrected


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Receives the round that arrives at this step, and sends the one that is due."""
    agreement = axis.agreement_at(state.step)
    delay = agreement.consistency.delay
    has_sent = state.rule_states(axis)[0][0].num_sent > 0
    if delay and has_sent and agreement.is_due(state.step - delay):
        state = _receive(axis, state)
    if not agreement.is_due(state.step):
        return state
    state = _send(axis, state)
    return state if delay else _receive(axis, state)


def _send(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    agreement = axis.agreement_at(state.step)
    _, send, *_ = _get_functions(axis, agreement)
    # These three are indexed [member][device].
    params = list(map(_Shards(axis, state.params[0]).read, state.flat_params))
    states = list(map(list, state.rule_states(axis)))
    codec_states = list(map(list, state.codec_states(axis, 0)))
    index = agreement.count_exchanges(state.step)
    for group, device in itertools.product(axis.groups, range(len(params[0]))):
        messages = []
        for member in group:
            old = states[member][device]
            key = _make_key(axis, int(old.num_sent))
            message, own = send(params[member][device], old.own, key)
            num_sent = np.asarray(old.num_sent + 1)
            states[member][device] = old._replace(own=own, num_sent=num_sent)
            messages.append(as_numpy(jax.tree.leaves(message)))
        means, new_codec_states = exchange_group(
            agreement.centralization,
            exclude_scalars(agreement.codec_at(state.step)),
            exchange.weight_by_examples(axis, state.step, messages),
            [codec_states[member][device] for member in group],
            _make_context(axis, group, state.params[0], message, index),
        )
        for rank, member in enumerate(group):
            mean = jax.tree.unflatten(jax.tree.structure(message), means[rank])
            states[member][device] = states[member][device]._replace(mean=mean)
            codec_states[member][device] = new_codec_states[rank]
    state = state.with_codec_states(axis, 0, list(map(tuple, codec_states)))
    return state.with_rule_states(axis, list(map(tuple, states)))


def _receive(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    _, _, receive, *_ = _get_functions(axis, axis.agreement_at(state.step))
    shards = _Shards(axis, state.params[0])
    params = state.flat_params
    states = list(map(list, state.rule_states(axis)))
    for member, devices in enumerate(states):
        trees = shards.read(params[member])
        for device, old in enumerate(devices):
            key = _make_key(axis, int(old.num_sent) - 1)
            trees[device], own = receive(trees[device], old.mean, old.own, key)
            devices[device] = old._replace(own=own)
        params[member] = shards.write(params[member], trees)
    state = state.with_flat_params(params)
    return state.with_rule_states(axis, list(map(tuple, states)))


def _get_functions(axis: ReplicaAxis, agreement: Agreement) -> list[Callable[..., Any]]:
    return list(axis.own_code[agreement.rule_index])


def _make_key(axis: ReplicaAxis, round_index: int) -> jax.Array:
    axis_hash = np.uint32(noise.hash_axis_name(axis.name))
    axis_key = jax.random.fold_in(jax.random.key(axis.seed), axis_hash)
    return jax.random.fold_in(axis_key, round_index)


def _make_context(
    axis: ReplicaAxis,
    group: tuple[int, ...],
    params: Tree,
    message: Any,
    exchange_index: int,
) -> ExchangeContext:
    """Names each array of a message after the parameter in whose path its own ends."""
    shard, *_ = _Shards(axis, params).read(vectors.flatten(params))
    shapes = {path: leaf.shape for path, leaf in vectors.walk_leaves(shard)}
    paths = []
    dims = {}
    for keys, array in jax.tree.leaves_with_path(message):
        path = jax.tree_util.keystr(keys, simple=True, separator="/")
        endings = (name for name in shapes if f"/{path}".endswith(f"/{name}"))
        path = max(endings, key=len, default=path)
        paths.append(path if np.ndim(array) else SCALAR_PATH)
        if shapes.get(path) == array.shape:
            dims[path] = axis.sharding.dims.get(path, ())
    context = axis.make_context(group, tuple(paths), exchange_index)
    return replace(context, dims=dims, frozen=())
