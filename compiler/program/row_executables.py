"""Runs the steps of a model whose tables go by rows.

The ordinary step sees a small model, in which each table and its optimizer state
consist of the rows that the batch touches. This module takes those rows before the
step, and puts them back in place afterwards: within the same executable if the tables
are on the devices, and in executables for the CPU if they are in host memory.
"""

import weakref
from collections import deque
from collections.abc import Mapping
from functools import cached_property
from itertools import pairwise
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.parallelism.rows import (
    ROUTES,
    find_rows_axis,
    make_routes_shape,
    route_rows,
    split_routes,
)
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.abstract_step import AbstractStep
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.executables import Executables, add_shardings, ignores_key
from diamond.compiler.program.huge_pages import use_huge_pages
from diamond.compiler.step.context import StepContext, StepFn
from diamond.compiler.step.lookups import find_host, find_lookups, make_task_finder
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Params, Task
from diamond.dsl.vocabulary import Rows

Arrays = list[Any]  # Each table and each array of its optimizer state, in leaf order.
# More than the batches that the training loop prepares ahead.
_MAX_UPCOMING = 8


class RowExecutables(Executables):
    """The executables of a program whose tables are on its devices."""

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, batch_shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, batch_shapes)
        axis = find_rows_axis(plan.axes)
        assert axis is not None and isinstance(axis.strategy, Rows)
        self._tables, self._size = plan.tables, axis.size
        self._by_rows = NamedSharding(mesh, PartitionSpec(axis.name))
        state = self._single_mesh_arrays
        leaves, treedef = jax.tree.flatten(state.params)
        indices = {table.leaf: index for index, table in enumerate(plan.tables)}
        labels = jax.tree.unflatten(
            treedef, [indices.get(i, -1) for i in range(len(leaves))]
        )
        both = labels, label_param_arrays(state.optimizer, labels, default=-1)
        # Maps a position among the state's leaves to the index of its table.
        self._table_at = {i: t for i, t in enumerate(jax.tree.leaves(both)) if t >= 0}
        paths = [table.path for table in plan.tables]

        def find_ids(batch: Batch) -> list[jax.Array]:
            # A loss may pair the examples of a microbatch, so each is traced apart.
            count = axis.size * plan.accumulate
            parts = {k: x.reshape(count, -1, *x.shape[1:]) for k, x in batch.items()}
            ids = jax.vmap(lambda part: find_lookups(task, paths, part))(parts)
            return [x.reshape(axis.size, -1) for x in ids]

        self._find_ids = jax.jit(find_ids)
        self.check_examples = make_task_finder(task, axis.strategy, evaluates=True)
        # An owner must know what all other devices look up.
        self.row_indices = np.arange(plan.batch)
        # The last step's tables. A state that is dropped must free them.
        self._latest: list[weakref.ref[jax.Array]] = []
        # Under `store = host`: the next routes, and their rows of those tables.
        self._ahead: tuple[jax.Array, Arrays] | None = None

    @staticmethod
    def trace_abstract_step(
        context: StepContext, due: DueExchanges, batch: BatchShapes
    ) -> AbstractStep:
        """Traces the step on only the rows that it touches."""
        plan, lowering = context.plan, Lowering(context)
        state, size = lowering.abstract_state(), plan.num_devices
        leaves, treedef = jax.tree.flatten(state.params)
        for table in plan.tables:
            x = leaves[table.leaf]
            leaves[table.leaf] = jax.ShapeDtypeStruct(
                (size * table.owned, *x.shape[1:]), x.dtype
            )
        params = jax.tree.unflatten(treedef, leaves)
        state = jax.eval_shape(lowering.init_state, params, state.variables)
        routes = make_routes_shape(plan.tables, size, size)
        return AbstractStep(lowering.make_step(due), state, {**batch, **routes})

    def _select(self, arrays: StateArrays) -> Arrays:
        leaves = jax.tree.leaves(arrays)
        return [leaves[position] for position in self._table_at]

    def _replace(self, arrays: StateArrays, tables: Arrays) -> StateArrays:
        leaves, treedef = jax.tree.flatten(arrays)
        for position, table in zip(self._table_at, tables, strict=True):
            leaves[position] = table
        replaced: StateArrays = jax.tree.unflatten(treedef, leaves)
        return replaced

    def _list_owned(self, routes: Any) -> Arrays:
        """Returns the `[devices, U]` touched rows for each array of `_select`."""
        by_table = split_routes(routes, self._tables, self._size)
        return [by_table[index].owned for index in self._table_at.values()]

    def init(self, key: jax.Array) -> StateArrays:
        """Initializes the state, writing each table once and where it stays."""
        task, lowering = self._context.task, self._lowering

        def init_all(key: jax.Array) -> StateArrays:
            params, variables = lowering.init_params(key), lowering.init_variables(key)
            return StateArrays(params, task.optimizer.init(params), {}, {}, variables)

        def init_others(key: jax.Array) -> StateArrays:
            return self._replace(init_all(key), [jnp.zeros(())] * len(self._table_at))

        shardings = [x.sharding for x in self._select(self.arrays)]
        given: Arrays = [None] * len(shardings)
        if ignores_key(lowering.init_params, key):
            # A module's own tables. An executable would keep them as its constants.
            with jax.default_device(find_host()):
                leaves = jax.tree.leaves(lowering.init_params(key))
            for index, position in enumerate(sorted(t.leaf for t in self._tables)):
                x = np.array(leaves[position])
                given[index] = put_global_array(x, x.shape, shardings[index])
        missing = [index for index, x in enumerate(given) if x is None]

        def init_missing(key: jax.Array) -> Arrays:
            tables = self._select(init_all(key))
            return [tables[index] for index in missing]

        new = jax.jit(init_missing, out_shardings=[shardings[i] for i in missing])(key)
        tables = [new.pop(0) if x is None else x for x in given]
        replicated = NamedSharding(self._mesh, PartitionSpec())
        others = jax.jit(init_others, out_shardings=replicated)(key)
        return self._replace(others, tables)

    def route(self, batch: Mapping[str, Any]) -> dict[str, jax.Array]:
        """Finds the rows of a global batch, and where each has to go.

        Raises:
            RowError: If a row does not exist, or a message has no room for it.
        """
        shapes = self.batch_shapes
        arrays = {name: np.asarray(batch[name], x.dtype) for name, x in shapes.items()}
        with jax.default_device(find_host()):
            lookups = self._find_ids(arrays)
        pairs = zip(lookups, self._tables, strict=True)
        routes = np.hstack(
            [x for ids, t in pairs for x in route_rows(np.asarray(ids), t)]
        )
        return {ROUTES: put_global_array(routes, routes.shape, self._by_rows)}

    def consolidate(
        self,
        state: StateArrays | State,
        *,
        keeps_dims: bool = False,
        equal_axis: str | None = None,
    ) -> Params:
        """Returns the one model: with `keeps_dims`, as the state's own arrays."""
        model = join_trees(state.params, state.variables)
        return model if keeps_dims else jax.tree.map(jnp.copy, model)

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Runs one training step, which writes its rows into the donated tables."""
        tables = self._select(arrays)
        # A state that the last step did not return is new, restored or another trial's.
        if [id(ref()) for ref in self._latest] != list(map(id, tables)):
            self._ahead = None
            for table in tables:
                use_huge_pages(table)
        arrays, metrics = self._run(due, arrays, batch)
        self._latest = list(map(weakref.ref, self._select(arrays)))
        return arrays, metrics

    def _run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        return super().run(due, arrays, batch)

    def _make_step(self, due: DueExchanges) -> StepFn:
        run_step, spec = super()._make_step(due), self._by_rows.spec

        def step(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Metrics]:
            tables, owned = self._select(arrays), self._list_owned(batch[ROUTES])
            rows = self._context.shard_map(_take_rows, spec, spec)(tables, owned)
            arrays, metrics = run_step(self._replace(arrays, rows), batch)
            put_rows = self._context.shard_map(_put_rows, spec, spec)
            tables = put_rows(tables, owned, self._select(arrays))
            return self._replace(arrays, tables), metrics

        return step

    def _list_step_shapes(self) -> tuple[StateArrays, BatchShapes]:
        arrays, batch = super()._list_step_shapes()
        routes = make_routes_shape(self._tables, self._size, self._size)
        return arrays, {
            **batch,
            **add_shardings(routes, self._by_rows.spec, self._mesh),
        }


class HostRowExecutables(RowExecutables):
    """The executables of a program whose tables are in host memory.

    While step t runs, the rows of the batch that was sharded next are read and sent.
    They lack only the updates of step t, which the devices then copy from its result.
    """

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, batch_shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, batch_shapes)
        if not self._by_rows.is_fully_addressable and jax.process_count() > 1:
            raise ValueError(
                "`store = host` keeps a table in the memory of one process, but the "
                "mesh spans several: use `store = device`, or one process"
            )
        self._host = NamedSharding(Mesh([find_host()], ("host",)), PartitionSpec())
        self._upcoming: deque[jax.Array] = deque(maxlen=_MAX_UPCOMING)
        self._take = jax.jit(_take_rows)
        self._put = jax.jit(_put_rows, donate_argnums=0)
        spec = self._by_rows.spec
        self._refresh = jax.jit(self._context.shard_map(_refresh_rows, spec, spec))
        # An evaluation reads any rows, so it runs where the tables are.
        measure = jax.jit(task.measure)
        self.measure = lambda *args: measure(*jax.device_put(args, self._host))  # type: ignore[assignment]

    @cached_property
    def arrays(self) -> StateArrays:
        """The training state as `ShapeDtypeStruct`s, with the tables on the host."""
        arrays = self._single_mesh_arrays
        tables = add_shardings(self._select(arrays), PartitionSpec(), self._host.mesh)  # type: ignore[arg-type]
        return self._replace(arrays, tables)

    def route(self, batch: Mapping[str, Any]) -> dict[str, jax.Array]:
        """Routes a batch, and notes that it follows the one before."""
        routes = super().route(batch)
        self._upcoming.append(routes[ROUTES])
        return routes

    def consolidate(
        self,
        state: StateArrays | State,
        *,
        keeps_dims: bool = False,
        equal_axis: str | None = None,
    ) -> Params:
        """Returns the one model, all of it in host memory."""
        return jax.device_put(
            super().consolidate(state, keeps_dims=keeps_dims), self._host
        )

    def _run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Runs one training step, and fetches the rows of the next one meanwhile."""
        tables, routes = self._select(arrays), batch[ROUTES]
        ahead, self._ahead = self._ahead, None
        rows = ahead[1] if ahead and ahead[0] is routes else self._fetch(tables, routes)
        arrays, metrics = super()._run(due, self._replace(arrays, rows), batch)
        updated = self._select(arrays)

        pairs = pairwise(list(self._upcoming))  # A copy, since a thread appends to it.
        following = next((b for a, b in pairs if a is routes), None)
        if following is not None:
            stale = self._fetch(tables, following)
            owned = [self._list_owned(np.asarray(x)) for x in (following, routes)]
            rows = self._refresh(stale, owned[0], updated, owned[1])
        updated = jax.device_put(updated, self._host)
        tables = self._put(tables, self._number_rows(routes), updated)
        self._ahead = None if following is None else (following, rows)
        return self._replace(arrays, tables), metrics

    def _fetch(self, tables: Arrays, routes: jax.Array) -> Arrays:
        rows = self._take(tables, self._number_rows(routes))
        sent: Arrays = jax.device_put(rows, self._by_rows)
        return sent

    def _number_rows(self, routes: jax.Array) -> Arrays:
        """Returns the touched rows by their numbers in the whole tables."""
        numbers = []
        owned = self._list_owned(np.asarray(routes))
        for local, index in zip(owned, self._table_at.values(), strict=True):
            num_rows = self._tables[index].rows
            starts = np.arange(self._size)[:, None] * (num_rows // self._size)
            unused = num_rows + np.arange(local.size).reshape(local.shape)
            numbers.append(np.where(local < num_rows, starts + local, unused))
        return numbers

    def _make_step(self, due: DueExchanges) -> StepFn:
        return self._lowering.make_step(due)

    def _list_step_shapes(self) -> tuple[StateArrays, BatchShapes]:
        arrays, batch = super()._list_step_shapes()
        rows = jax.eval_shape(
            lambda tables, routes: _take_rows(tables, self._list_owned(routes)),
            self._select(self._lowering.abstract_state()),
            batch[ROUTES].update(sharding=None),
        )
        rows = add_shardings(rows, self._by_rows.spec, self._mesh)
        return self._replace(arrays, rows), batch


def _take_rows(tables: Arrays, owned: Arrays) -> Arrays:
    pairs = zip(tables, owned, strict=True)
    rows = [jnp.take(table, ids.ravel(), axis=0, mode="clip") for table, ids in pairs]
    # XLA would copy a table if it read the old rows in the kernel that writes the new.
    return list(jax.lax.optimization_barrier(rows))


def _put_rows(tables: Arrays, owned: Arrays, rows: Arrays) -> Arrays:
    return [
        table.at[ids.ravel()].set(new, mode="drop", unique_indices=True)
        for table, ids, new in zip(tables, owned, rows, strict=True)
    ]


def _refresh_rows(
    stale: Arrays, owned: Arrays, new: Arrays, new_owned: Arrays
) -> Arrays:
    """Returns `stale`, with the `new` version of each row that is among both."""
    fresh = []
    for old, (ids,), rows, (new_ids,) in zip(stale, owned, new, new_owned, strict=True):
        places = jnp.searchsorted(new_ids, ids)
        fresh.append(jnp.where((new_ids[places] == ids)[:, None], rows[places], old))
    return fresh
