"""Keeps each client's own state in host memory between the rounds that it trains in.

The devices hold only the clients of one round. When the next round begins, their own
arrays (`step/clients.py` says which) are written to the store, and those of the new
clients are read from it. The store is an entry of `State.rules`, so checkpoints have
it. Plain federated averaging has no such arrays, and no store.
"""

from collections.abc import Mapping
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.exchange.param_trees import name_leaves
from diamond.compiler.plan.cohort import COHORT, Cohort, check_place, split_cohort
from diamond.compiler.step.clients import mark_client_state
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.lookups import find_host
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.state import CLIENTS_KEY, State, StateArrays

Rules = Mapping[str, Any]


class StoredClients(NamedTuple):
    """The entry of `State.rules`.

    Attributes:
        loaded: `int32[replicas]`, the clients that the devices hold. Their rows of
            `arrays` are out of date.
        arrays: By its path in the state, each own array of all clients, stacked.
    """

    loaded: Any
    arrays: dict[str, Any]


class ClientStore:
    """Moves clients in and out of a state. Without `clients`, it does nothing.

    Its methods take and return the entries of `State.rules` that it owns.
    """

    def __init__(self, context: StepContext) -> None:
        self._context, self._axis = context, context.plan.client_axis

    @property
    def is_drawn(self) -> bool:
        """Whether there are more clients than replicas."""
        return self._axis is not None and self._axis.clients > self._axis.size

    @cached_property
    def round_steps(self) -> int:
        """The number of steps after which other clients come."""
        assert self._axis is not None
        exchanges = self._context.exchanges
        return next(x.rule.every for x in exchanges if x.wire.axis == self._axis.name)

    @cached_property
    def own_leaves(self) -> dict[str, tuple[int, jax.ShapeDtypeStruct]]:
        """By its path, each stored array's position in a flat state, and its shape."""
        if not self.is_drawn:
            return {}
        context = self._context
        shapes = Lowering(context).abstract_state()
        marks = mark_client_state(context.plan, context.exchanges, shapes)
        pairs = zip(name_leaves(shapes), jax.tree.leaves(marks), strict=True)
        return {
            path.replace("/", "."): (position, shape)
            for position, ((path, shape), is_own) in enumerate(pairs)
            if is_own and shape.size
        }

    @cached_property
    def own_weights(self) -> list[str]:
        """The paths of the stored arrays that are part of a client's model."""
        return [x for x in self.own_leaves if x.startswith(("params.", "variables."))]

    @property
    def shapes(self) -> Rules:
        """The entries as `ShapeDtypeStruct`s on the host."""
        if self._axis is None or not self.own_leaves:
            return {}
        make = partial(jax.ShapeDtypeStruct, sharding=self._host)
        # The axis of the clients is the outermost, so its dim is an array's first.
        arrays = {
            path: make((self._axis.clients, *x.shape[1:]), x.dtype)
            for path, (_, x) in self.own_leaves.items()
        }
        return {CLIENTS_KEY: StoredClients(make((self._axis.size,), np.int32), arrays)}

    def split_batch(self, batch: Any) -> tuple[Any, dict[str, np.ndarray]]:
        """Returns a batch's examples, and its cohort as a batch of that one array."""
        if self._axis is None:
            return batch, {}
        examples, cohort = split_cohort(batch, self._axis.size, self._axis.clients)
        return examples, {COHORT: cohort}

    def check_step(self, batch: Mapping[str, Any], step: int) -> None:
        """Raises `ValueError` unless a batch's cohort suits the zero-based `step`."""
        if self._axis is not None:
            check_place(Cohort(*batch[COHORT]), step, self.round_steps)

    def init(self, arrays: StateArrays) -> Rules:
        """Returns a store in which every client has the first replica's state."""
        if self._axis is None or not self.own_leaves:
            return {}
        fill = jax.jit(_fill, static_argnums=1, out_shardings=self._host)
        own = jax.device_put(self._select(jax.tree.leaves(arrays)), self._host)
        return {CLIENTS_KEY: fill(own, self._axis.clients)}

    def load(
        self, arrays: StateArrays, rules: Rules, batch: Mapping[str, Any]
    ) -> tuple[StateArrays, Rules]:
        """Gives `arrays` the state of the batch's clients. Donates the store."""
        if CLIENTS_KEY not in rules:
            return arrays, {}
        clients = Cohort(*batch[COHORT]).clients
        if np.array_equal(rules[CLIENTS_KEY].loaded, clients):
            return arrays, {CLIENTS_KEY: rules[CLIENTS_KEY]}
        leaves, treedef = jax.tree.flatten(arrays)
        old = self._select(leaves)
        if self._is_on_host:
            store, new = self._swap(rules[CLIENTS_KEY], old, clients)
        else:
            shardings = {path: x.sharding for path, x in old.items()}
            old = jax.device_put(old, self._host)
            store, new = self._swap(rules[CLIENTS_KEY], old, clients)
            new = jax.device_put(new, shardings)
        for path, (position, _) in self.own_leaves.items():
            leaves[position] = new[path]
        return jax.tree.unflatten(treedef, leaves), {CLIENTS_KEY: store}

    def focus(self, state: State, client: int) -> State:
        """Returns a state to read a client's model from, as the mean of its replicas.

        Raises:
            ValueError: If there is no such client.
        """
        assert self._axis is not None
        if not (
            isinstance(client, int | np.integer) and 0 <= client < self._axis.clients
        ):
            raise ValueError(
                f"there is no client {client!r}: choose a `member` from 0 to "
                f"{self._axis.clients - 1}"
            )
        if not self.own_weights:
            return state
        store = state.rules[CLIENTS_KEY]
        loaded = store.loaded.tolist()
        leaves, treedef = jax.tree.flatten(state.arrays)
        for path in self.own_weights:
            position, _ = self.own_leaves[path]
            x = leaves[position]
            own = (
                x[loaded.index(client)]
                if client in loaded
                else store.arrays[path][client]
            )
            rows = np.broadcast_to(np.asarray(own), x.shape)
            leaves[position] = jax.device_put(rows, x.sharding)
        # A running average would mix the own parameters of all clients.
        return State(state.step, *jax.tree.unflatten(treedef, leaves))

    def _select(self, leaves: list[Any]) -> dict[str, jax.Array]:
        return {path: leaves[i] for path, (i, _) in self.own_leaves.items()}

    @cached_property
    def _swap(self) -> Any:
        return jax.jit(_swap, donate_argnums=0, out_shardings=self._host)

    @cached_property
    def _is_on_host(self) -> bool:
        """Whether the steps run on the device of the store, so that nothing is sent."""
        return bool(self._host.mesh == self._context.mesh)

    @cached_property
    def _host(self) -> NamedSharding:
        mesh = self._context.mesh
        assert isinstance(mesh, Mesh)
        if mesh.size > 1 or mesh.devices.flat[0].platform != "cpu":
            mesh = Mesh([find_host("`clients` keeps their state")], ("host",))
        return NamedSharding(mesh, PartitionSpec())


def _fill(own: dict[str, jax.Array], num_clients: int) -> StoredClients:
    size = len(next(iter(own.values())))
    arrays = {path: jnp.repeat(x[:1], num_clients, axis=0) for path, x in own.items()}
    return StoredClients(jnp.arange(size, dtype=jnp.int32), arrays)


def _swap(
    store: StoredClients, old: dict[str, jax.Array], clients: jax.Array
) -> tuple[StoredClients, dict[str, jax.Array]]:
    """Stores the `old` arrays of the loaded clients, and returns those of `clients`."""
    arrays = {
        path: x.at[store.loaded].set(old[path]) for path, x in store.arrays.items()
    }
    new = {path: x[clients] for path, x in arrays.items()}
    return StoredClients(clients.copy(), arrays), new
