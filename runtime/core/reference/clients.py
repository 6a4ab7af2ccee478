"""Reference for `clients`: the members train for other clients in each round.

The batch names each rank's client (`compiler/plan/cohort.py`). Before a round's first
step, each member hands back what belongs to its last client and takes that of the new
one. A client's own are:

* the optimizer's moments and their count, unless an exchange averages or resets them,
* its error-feedback residuals, and SCAFFOLD's u_i,
* what a plugin's rule leaves different between clients, in its state or parameters,
* the model's other floats, such as batch statistics, if that rule keeps them.

A client that has finished its epochs discards the update of each further step.
"""

from dataclasses import replace
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.task import COHORT
from diamond.dsl.vocabulary.plugins import PluginRule, get_setting, name_functions
from diamond.dsl.vocabulary.queries.traits import keeps_statistics
from diamond.runtime.core.reference import jax_ops, vectors
from diamond.runtime.core.reference.batches import Batch
from diamond.runtime.core.reference.consistency import client_parts, plugin
from diamond.runtime.core.reference.state import ReferenceState, map_members
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Array, Tree

# The fields of the codecs' and the rules' states that are a client's own.
_OWN_FIELDS = {"residual", "worker", "own_variate"}


class StoredClients(NamedTuple):
    """The clients that the ranks hold, and each own leaf as `[clients, ...]`."""

    loaded: Array
    leaves: dict[str, Array]


def read_cohort(
    axis: ReplicaAxis, step: int, batch: Batch
) -> tuple[Batch, ReplicaAxis, list[int]]:
    """Returns the examples, the axis with the round's clients, and which ones train."""
    clients, examples, is_training, _ = np.asarray(batch[COHORT]).tolist()
    sizes = axis.examples_per_rank
    share = axis.size / sum(map(bool, sizes))
    if getattr(axis.agreement_at(step).centralization, "weights", "") == "examples":
        share = sum(examples) / sum(sizes)
    axis = replace(
        axis, clients=tuple(clients), examples_per_rank=tuple(examples), share=share
    )
    return {name: x for name, x in batch.items() if name != COHORT}, axis, is_training


def init_store(
    axis: ReplicaAxis, state: ReferenceState, *, has_epochs: bool
) -> ReferenceState:
    """Gives every client the own leaves of the first member."""
    num_clients = len(axis.examples_per_rank)
    if num_clients == axis.size:
        return state
    marks = _mark_own(axis, state, has_epochs=has_epochs)
    pairs = zip(marks, jax.tree.leaves(_read_member(axis, state, 0)), strict=True)
    leaves = {
        str(position): np.repeat(_to_array(leaf)[None], num_clients, axis=0)
        for position, (is_own, leaf) in enumerate(pairs)
        if is_own
    }
    return state._replace(clients=StoredClients(np.arange(axis.size), leaves))


def load_clients(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Swaps the clients of `axis` in, unless the members hold them."""
    if state.clients is None or tuple(state.clients.loaded) == axis.clients:
        return state
    store = {position: x.copy() for position, x in state.clients.leaves.items()}
    members = [
        jax.tree.flatten(_read_member(axis, state, member))
        for member in range(axis.num_members)
    ]
    for member, (leaves, _) in enumerate(members):
        client = state.clients.loaded[axis.get_rank(member)]
        for position, rows in store.items():
            rows[client] = _to_array(leaves[int(position)])
    for member, (leaves, _) in enumerate(members):
        for position, rows in store.items():
            row: Any = np.array(rows[axis.clients[axis.get_rank(member)]])
            is_key = _is_key(leaves[int(position)])
            leaves[int(position)] = jax.random.wrap_key_data(row) if is_key else row
    trees = (jax.tree.unflatten(treedef, leaves) for leaves, treedef in members)
    params, optimizer, rules, codecs, variables = zip(*trees, strict=True)
    by_agreement = tuple((states,) for states in zip(*codecs, strict=True))
    return state.with_rule_states(axis, rules)._replace(
        params=params,
        optimizer=optimizer,
        variables=state.variables and variables,
        codecs=tuple(
            by_agreement if index == axis.index else old
            for index, old in enumerate(state.codecs)
        ),
        clients=StoredClients(np.array(axis.clients), store),
    )


def list_own_weights(axis: ReplicaAxis, state: ReferenceState) -> list[int]:
    """Returns the positions of the stored leaves that are part of a client's model."""
    if state.clients is None:
        return []
    params, *others, _ = _read_member(axis, state, 0)
    start = len(jax.tree.leaves(params))
    between = range(start, start + len(jax.tree.leaves(others)))
    return [x for x in map(int, state.clients.leaves) if x not in between]


def focus(axis: ReplicaAxis, state: ReferenceState, client: int) -> ReferenceState:
    """Returns a state in which the mean of the members is one client's model."""
    if state.clients is None or not (positions := list_own_weights(axis, state)):
        return state
    own = {x: state.clients.leaves[str(x)][client] for x in positions}
    members = [_read_member(axis, state, i) for i in range(axis.num_members)]
    for member, tree in enumerate(members):
        # The store is out of date for a client that a member holds.
        if state.clients.loaded[axis.get_rank(member)] == client:
            leaves = jax.tree.leaves(tree)
            own = {x: leaves[x] for x in positions}

    def substitute(tree: Any) -> Any:
        leaves, treedef = jax.tree.flatten(tree)
        leaves = [own.get(i, x) for i, x in enumerate(leaves)]
        return jax.tree.unflatten(treedef, leaves)

    params, *_, variables = zip(*map(substitute, members), strict=True)
    # A running average would mix the own parameters of all clients.
    return state._replace(
        params=params, variables=state.variables and variables, averages=()
    )


def undo_idle_steps(
    axis: ReplicaAxis, is_training: list[int], old: ReferenceState, new: ReferenceState
) -> ReferenceState:
    """Takes back the local step of each member whose client has finished its epochs."""
    is_idle = [not is_training[axis.get_rank(i)] for i in range(axis.num_members)]
    if not any(is_idle):
        return new

    def choose(befores: Any, afters: Any) -> Any:
        triples = zip(is_idle, befores, afters, strict=False)  # A field may be empty.
        return tuple(before if idle else after for idle, before, after in triples)

    held = map_members(choose, old, new)
    is_moment = _mark_moments(new.optimizer[0], new.params[0])
    keeps_counts = _get_policy(axis) == "keep"

    # Schedules and the counters of a model go on, so that all members agree on them.
    def choose_optimizer(is_own: bool, before: Any, after: Any) -> Any:
        is_held = is_own and (keeps_counts or jax_ops.is_floating(after))
        return before if is_held else after

    optimizer = (
        jax.tree.map(choose_optimizer, is_moment, before, after)
        for before, after in zip(held.optimizer, new.optimizer, strict=True)
    )
    variables = jax.tree.map(
        lambda before, after: before if jax_ops.is_floating(after) else after,
        held.variables,
        new.variables,
    )
    return held._replace(optimizer=tuple(optimizer), variables=variables)


def _read_member(axis: ReplicaAxis, state: ReferenceState, member: int) -> Any:
    codecs = tuple(fragments[0][member] for fragments in state.codecs[axis.index])
    rule = state.rule_states(axis)[member]
    variables = state.variables[member] if state.variables else None
    return state.params[member], state.optimizer[member], rule, codecs, variables


def _mark_own(axis: ReplicaAxis, state: ReferenceState, *, has_epochs: bool) -> Any:
    """Returns for each leaf of `_read_member` whether it is the client's."""

    def is_own_field(keys: Any, leaf: Any) -> bool:
        return getattr(keys[-1], "name", "") in _OWN_FIELDS

    member = _read_member(axis, state, 0)
    marks = jax.tree.map_with_path(is_own_field, member)
    params, optimizer, rule, codecs, variables = marks
    if _get_policy(axis) == "keep":
        optimizer = _mark_moments(optimizer, state.params[0])
    term = axis.agreements[0].consistency
    if keeps_statistics(term):
        variables = jax.tree.map(jax_ops.is_floating, member[-1])
    if isinstance(term, PluginRule):
        own_params, own_state = client_parts.mark_own(
            name_functions(term.make_functions(axis.size)),
            plugin.read_first_shard(axis, state.params[0]),
            axis.size,
            has_epochs=has_epochs,
        )
        rule = tuple(
            jax.tree.map(lambda _: False, device)._replace(own=own_state)
            for device in rule
        )
        is_own = dict(vectors.walk_leaves(own_params))
        params = [is_own.get(path, False) for path, _ in vectors.walk_leaves(params)]
    return jax.tree.leaves((params, optimizer, rule, codecs, variables))


def _get_policy(axis: ReplicaAxis) -> str:
    policy: str = get_setting(axis.agreements[0].consistency, "state", "keep")
    return policy


def _mark_moments(opt_state: Any, params: Tree) -> Any:
    """Marks the arrays for each parameter, and all else in the nodes that hold them."""
    endings = tuple(f"/{path}" for path, _ in vectors.walk_leaves(params))

    def find_node(keys: Any) -> tuple[str, bool]:
        path = "/" + jax.tree_util.keystr(keys, simple=True, separator="/")
        ending = max((x for x in endings if path.endswith(x)), key=len, default="")
        return path.removesuffix(ending).rpartition("/")[0], bool(ending)

    found = (find_node(keys) for keys, _ in jax.tree.leaves_with_path(opt_state))
    nodes = {node for node, is_moment in found if is_moment}
    return jax.tree.map_with_path(
        lambda keys, _: find_node(keys)[0] in nodes, opt_state
    )


def _is_key(leaf: Any) -> bool:
    return bool(jax.numpy.issubdtype(leaf.dtype, jax.dtypes.prng_key))


def _to_array(leaf: Any) -> Array:
    return np.asarray(jax.random.key_data(leaf) if _is_key(leaf) else leaf)
