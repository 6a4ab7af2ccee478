"""Reference for a rule from `@diamond.rule`, which it calls member by member.

    at every step:        g_i <- correct(g_i, x_i, s_i)      if there is a `correct`
    at every H-th step:   x_i, s_i <- exchange(x_i, s_i, key, peers)     see `peers.py`

or, for a rule without `exchange`:

    at every H-th step:   m_i, s_i <- send(x_i, s_i, key)
    D steps later:        x_i, s_i <- receive(x_i, mean_i m_i, s_i, key)

If D = H, the step receives before it sends. The functions are the user's own, so this
checks how they are distributed, and not their mathematics. As in a compiled program,
they run once for each device of a member, on its shards of the trained parameters.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.dsl.vocabulary.plugins import (
    RULE_METRIC,
    RULE_ROUNDS,
    SCALAR_PATH,
    PluginRule,
    exclude_scalars,
    name_functions,
)
from diamond.dsl.vocabulary.queries.traits import is_encoded_once
from diamond.runtime.core.reference import compression, exchange, noise, vectors
from diamond.runtime.core.reference.centralization.registry import exchange_group
from diamond.runtime.core.reference.consistency import peers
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
        mean: The latest mean of the messages, or zeros. A rule with `exchange` has ().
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


class _Message(NamedTuple):
    """A tree that `exchange` passes to `peers`, and how it is sent.

    Attributes:
        calls: The indices of the calls that get it.
        methods: Their methods.
        context: Its names and seeds.
    """

    calls: list[int]
    methods: set[str]
    context: ExchangeContext


def make_functions(rule: PluginRule, size: int) -> dict[str, Callable[..., Any]]:
    """Returns the user's functions by their roles. `peers.py` compiles `exchange`."""
    functions = name_functions(rule.make_functions(size))
    return {k: x if k == "exchange" else jax.jit(x) for k, x in functions.items()}


def init(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> tuple[DeviceState, ...]:
    """Returns one member's state at the rule's first step."""
    functions = _get_functions(axis, agreement)
    states = []
    for x in _Shards(axis, params).read(vectors.flatten(params)):
        own, message = functions["init"](x), ()
        if "send" in functions:
            message, _ = functions["send"](x, own, jax.random.key(0))
        zeros = jax.tree.map(np.zeros_like, message)
        states.append(DeviceState(own, np.zeros((), np.uint32), zeros))
    return tuple(states)


def read_first_shard(axis: ReplicaAxis, params: Tree) -> Tree:
    """Returns the parameters that the functions get on a member's first device."""
    return _Shards(axis, params).read(vectors.flatten(params))[0]


def init_codec_states(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> tuple[PerMember, ...]:
    """Works like that of `exchange.py`, but for the arrays of a message."""
    devices = init(axis, agreement, params)
    group, size = axis.groups[0], exchange.count_summed(axis, agreement)
    codec = exclude_scalars(agreement.compression)
    if "send" in _get_functions(axis, agreement):
        message = devices[0].mean
        context = _make_context(axis, group, params, message, exchange_index=0)
        state = compression.init(codec, jax.tree.leaves(message), size, context)
    else:
        run = _run_first_round(axis, agreement, params)
        state = []
        for each in _list_messages(
            axis, agreement, group, params, run, agreement.start
        ):
            leaves = as_numpy(jax.tree.leaves(run.arguments[each.calls[0]]))
            is_alone = peers.is_separate(agreement.centralization, codec, each.methods)
            count = 1 if is_alone else size
            state.append(compression.init(codec, leaves, count, each.context))
    return (((state,) * len(devices),) * axis.num_members,)


def correct_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: list[Vector]
) -> exchange.ExchangeResult:
    """Applies the rule's `correct`, if it has one."""
    correct = _get_functions(axis, axis.agreement_at(state.step)).get("correct")
    if correct is None:
        return grads, state
    shards = _Shards(axis, state.params[0])
    members = zip(grads, state.flat_params, state.rule_states(axis), strict=True)
    corrected, states = [], []
    for g, x, devices in members:
        own = [device.own for device in devices]
        trees = list(map(correct, shards.read(g), shards.read(x), own))
        if isinstance(trees[0], tuple):
            trees, own = map(list, zip(*trees, strict=True))
        corrected.append(shards.write(g, trees))
        pairs = zip(devices, own, strict=True)
        states.append(tuple(device._replace(own=new) for device, new in pairs))
    return corrected, state.with_rule_states(axis, states)


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Receives the round that arrives at this step, and sends the one that is due."""
    agreement = axis.agreement_at(state.step)
    delay = agreement.consistency.delay
    has_sent = state.rule_states(axis)[0][0].num_sent > 0
    if delay and has_sent and agreement.is_due(state.step - delay):
        state = _receive(axis, state)
    if not agreement.is_due(state.step):
        return state
    if "exchange" in _get_functions(axis, agreement):
        return _exchange(axis, state)
    state = _send(axis, state)
    return state if delay else _receive(axis, state)


def take_metrics(
    axes: Sequence[ReplicaAxis], state: ReferenceState
) -> tuple[ReferenceState, dict[str, Array]]:
    """Removes what a rule has logged from the state, and returns it by member.

    A step without a round has zeros.
    """
    logged = state.logged
    for axis in axes:
        last = axis.agreements[-1]  # No phase follows a plugin's rule.
        is_own = isinstance(last.consistency, PluginRule)
        if not logged and is_own and "exchange" in _get_functions(axis, last):
            _, _, *optional = _run_first_round(axis, last, state.params[0]).outputs
            zeros = dict.fromkeys(optional[0] if optional else (), 0.0)
            logged = (zeros,) * axis.num_members
    metrics = {
        RULE_METRIC + name: np.array([member[name] for member in logged])
        for name in (logged[0] if logged else ())
    }
    if metrics:
        metrics[RULE_ROUNDS] = np.full(len(logged), float(bool(state.logged)))
    return state._replace(logged=()), metrics


def _exchange(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    shards = _Shards(axis, state.params[0])
    # These four are indexed [member][device].
    params = list(map(shards.read, state.flat_params))
    states = list(map(list, state.rule_states(axis)))
    codec_states = list(map(list, state.codec_states(axis, 0)))
    logged: list[list[dict[str, Any]]] = [[] for _ in params]
    for group, device in itertools.product(axis.groups, range(len(params[0]))):
        runs, new_codec_states = _run_group(
            axis,
            state,
            group,
            [(params[i][device], states[i][device]) for i in group],
            [codec_states[i][device] for i in group],
        )
        for rank, member in enumerate(group):
            params[member][device], own, *optional = runs[rank].outputs
            num_sent = np.asarray(states[member][device].num_sent + 1)
            states[member][device] = DeviceState(own, num_sent, mean=())
            codec_states[member][device] = new_codec_states[rank]
            logged[member].append(optional[0] if optional else {})
    means = (
        {name: np.mean([x[name] for x in devices], dtype=float) for name in devices[0]}
        for devices in logged
    )
    state = state.with_flat_params(list(map(shards.write, state.flat_params, params)))
    state = state.with_codec_states(axis, 0, list(map(tuple, codec_states)))
    state = state.with_rule_states(axis, list(map(tuple, states)))
    return state._replace(logged=tuple(means))


def _run_group(
    axis: ReplicaAxis,
    state: ReferenceState,
    group: tuple[int, ...],
    devices: list[tuple[Tree, DeviceState]],
    codec_states: list[list[Any]],
) -> tuple[list[peers.Run], list[list[Any]]]:
    """Runs a round for one device of each member of a group, given by rank."""
    agreement = axis.agreement_at(state.step)

    def run(rank: int, results: list[Any] | None) -> peers.Run:
        return _run_device(axis, agreement, state.step, rank, *devices[rank], results)

    runs = [run(rank, None) for rank in range(axis.size)]
    messages = _list_messages(
        axis, agreement, group, state.params[0], runs[0], state.step
    )
    new_states = list(map(list, codec_states))
    for index, call in enumerate(runs[0].calls):
        [slot] = (i for i, message in enumerate(messages) if index in message.calls)
        answers, sent_states = peers.answer_call(
            call.method,
            messages[slot].methods,
            (agreement.centralization, exclude_scalars(agreement.codec_at(state.step))),
            [as_numpy(jax.tree.leaves(each.arguments[index])) for each in runs],
            [states[slot] for states in codec_states],
            messages[slot].context,
        )
        for rank, answer in enumerate(answers):
            results = runs[rank].results
            runs[rank] = run(rank, [*results[:index], answer, *results[index + 1 :]])
            if call.method != "decoded":
                new_states[rank][slot] = sent_states[rank]
    return runs, new_states


def _run_first_round(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> peers.Run:
    """Runs `exchange` for one device, to learn what it sends and logs."""
    shard = read_first_shard(axis, params)
    device, *_ = init(axis, agreement, params)
    return _run_device(axis, agreement, agreement.start, 0, shard, device, None)


def _run_device(
    axis: ReplicaAxis,
    agreement: Agreement,
    step: int,
    rank: int,
    params: Tree,
    device: DeviceState,
    results: list[Any] | None,
) -> peers.Run:
    round_index, pattern = int(device.num_sent), agreement.count_exchanges(step)
    senders = peers.list_senders(agreement.centralization, axis.size, pattern)
    run: peers.Run = peers.run_exchange(
        _get_functions(axis, agreement)["exchange"],
        (params, device.own, _make_key(axis, round_index)),
        results,
        rank=rank,
        client=axis.clients[rank] if axis.clients else rank,
        share=axis.share,
        round_index=round_index,
        count=axis.size,
        num_senders=len(senders[0]),
    )
    return run


def _list_messages(
    axis: ReplicaAxis,
    agreement: Agreement,
    group: tuple[int, ...],
    params: Tree,
    run: peers.Run,
    step: int,
) -> list[_Message]:
    """Returns a round's messages: first those that are sent, in that order."""

    def make_context(tree: Tree) -> ExchangeContext:
        return _make_context(axis, group, params, tree, agreement.count_exchanges(step))

    def describe(tree: Tree) -> object:
        return make_context(tree).paths, [x.shape for x in jax.tree.leaves(tree)]

    owners = peers.assign_messages(run, describe)
    order = sorted(set(owners), key=lambda i: (run.calls[i].method == "decoded", i))
    messages = []
    for number, first in enumerate(order):
        calls = [first, *(i for i, x in enumerate(owners) if x == first != i)]
        methods = {run.calls[i].method for i in calls}
        context = replace(
            make_context(run.arguments[first]),
            is_gathered=is_encoded_once(
                agreement.centralization, agreement.consistency
            ),
            seed=axis.seed + number * 2**16,
            weights=exchange.list_weights(axis, step),
        )
        messages.append(_Message(calls, methods, context))
    return messages


def _send(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    agreement = axis.agreement_at(state.step)
    send = _get_functions(axis, agreement)["send"]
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
        context = _make_context(axis, group, state.params[0], message, index)
        is_gathered = is_encoded_once(agreement.centralization, agreement.consistency)
        means, new_codec_states = exchange_group(
            agreement.centralization,
            exclude_scalars(agreement.codec_at(state.step)),
            exchange.weight_by_examples(axis, state.step, messages),
            [codec_states[member][device] for member in group],
            replace(context, is_gathered=is_gathered),
        )
        for rank, member in enumerate(group):
            mean = jax.tree.unflatten(jax.tree.structure(message), means[rank])
            states[member][device] = states[member][device]._replace(mean=mean)
            codec_states[member][device] = new_codec_states[rank]
    state = state.with_codec_states(axis, 0, list(map(tuple, codec_states)))
    return state.with_rule_states(axis, list(map(tuple, states)))


def _receive(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    receive = _get_functions(axis, axis.agreement_at(state.step))["receive"]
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


def _get_functions(
    axis: ReplicaAxis, agreement: Agreement
) -> dict[str, Callable[..., Any]]:
    return dict(axis.own_code[agreement.rule_index])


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
    shard = read_first_shard(axis, params)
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
    return replace(context, dims=dims, roles={}, frozen=())
