"""Compiles and caches the JAX functions behind a `Program`.

An exchange averages gradients or parameters over one mesh axis, possibly only every few
steps. The exchanges due at a step follow from the step number, which is available on
the host. Each distinct set of due exchanges therefore gets a separate executable,
compiled on first use, and no collective has to be wrapped in a `lax.cond`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import (
    get_compiler_options,
    get_optimization_limits,
)
from diamond.compiler.backend.folding import UNFOLDED, Folding
from diamond.compiler.exchange.direct_collectives import compile_with_direct_collectives
from diamond.compiler.exchange.redundancy.coded import repeat_rows, repeat_shapes
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.kernels.cpu.fused_update import fuse_updates
from diamond.compiler.parallelism.population import copy_member, find_population_axis
from diamond.compiler.parallelism.rows import make_routes_shape
from diamond.compiler.plan import Plan
from diamond.compiler.plan.cohort import COHORT, Cohort
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.batches import find_local_rows, put_global_array
from diamond.compiler.program.buffer_views import LocalReplicas, assemble_local_shards
from diamond.compiler.program.certificate.certify import count_temporary_bytes
from diamond.compiler.program.client_store import ClientStore
from diamond.compiler.program.consolidation import Consolidation, Reduced, Reduction
from diamond.compiler.program.estimation.abstract_step import AbstractStep
from diamond.compiler.program.initializer import Initializer
from diamond.compiler.program.loss_periods import make_periods
from diamond.compiler.program.measure import make_mesh_measure
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.eval_params import compute_eval_params
from diamond.compiler.step.lookups import make_router
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.model_variables import Variables, join_trees
from diamond.compiler.step.parameter_average import ParameterAverage
from diamond.compiler.step.privacy.private import make_secret_shapes
from diamond.compiler.step.shared_arrays import copy_shared
from diamond.compiler.step.stacker import make_stacker, separate_leaves
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Params, Task


class Executables:
    """The jitted initialization, training and evaluation functions of a program.

    Methods that take `due` expect a frozenset of `(exchange name, pattern index)`. The
    pattern distinguishes an exchange's variants, such as the partner in gossip.

    Attributes:
        meshes: The mesh that computes, followed by that of its twins if it has any.
        platform: That of their devices.
        folding: The axes along which each device holds several members.
        stacker: With `stacks_blocks`, it may put a `StackedLeaf` in an array's place.
        batch_shapes: Shapes and dtypes of a global batch.
        batch_shardings: Sharding of each array in a training batch.
        eval_shardings: Sharding of each array in an evaluation batch.
        measure: Maps `(consolidate(state), batch)` to replicated per-example metrics.
        measure_locally: `Task.measure` of the result of `place_locally`, on one device.
        initializer: Makes the initial state.
        frozen: The parameters that no step changes, donates or copies.
        base: Their arrays, while `hold_base` keeps them.
        padding: Converts between the true shapes of parameters and the state's.
        average: Maintains a running average of the parameters. None if not configured.
        periods: Chooses the periods of the exchanges, between steps.
        clients: Keeps the state of the clients that are not in the current round.
        population: The mesh axis of a population, or None.
        overlapped: Mesh axes whose exchanges overlap with later steps. Only
            `OverlappedExecutables` has any.
        evaluated_batches: The most batches that one call of `measure` should take.
    """

    overlapped: tuple[str, ...] = ()
    base: Params = None
    evaluated_batches = 1

    def __init__(
        self,
        plan: Plan,
        task: Task,
        mesh: Mesh,
        batch_shapes: BatchShapes,
        folding: Folding = UNFOLDED,
        *,
        stacks_blocks: bool = False,
    ) -> None:
        context = make_context(plan, task, mesh, folding)
        if stacks_blocks:
            stacker = make_stacker(
                plan, task, context.exchanges, context.frozen.indices
            )
            context = context._replace(stacker=stacker)
        self._context, self._task, self.stacker = context, task, context.stacker
        self._lowering = Lowering(context)
        self.batch_shapes = batch_shapes
        self._compiled_steps: dict[DueExchanges, jax.stages.Compiled] = {}
        replicated = NamedSharding(mesh, PartitionSpec())
        self._mesh, self.platform = mesh, mesh.devices.flat[0].platform
        self.meshes: tuple[Mesh, ...] = (mesh,)
        self.folding = folding
        specs = context.specs
        self._state_shardings = context.make_shardings(specs.state)
        self.batch_shardings = context.make_shardings(specs.for_batch(batch_shapes))
        self.eval_shardings = context.make_shardings(specs.for_evaluation(batch_shapes))
        self.initializer = Initializer(context, self._lowering)
        frozen = self.frozen = context.frozen
        padding = self.padding = context.padding
        self._consolidation = Consolidation(
            context,
            partial(self.stacker.jit, compiler_options=get_optimization_limits()),
        )
        self.average: ParameterAverage | None = None
        if plan.average_decay is not None:
            shardings = context.make_shardings(specs.owned)
            self.average = ParameterAverage(
                plan.average_decay, shardings, frozen, self.stacker.jit, padding
            )
        self.periods = make_periods(plan, mesh, specs.metrics)
        self.clients = ClientStore(context)
        measure = make_mesh_measure(context, self.platform == "cpu")
        self.measure = self.stacker.jit(
            self._consolidation.accept_dims(measure),
            out_shardings=replicated,
            compiler_options=get_compiler_options(mesh),
        )
        self.measure_locally: Callable[[Params, Any], Metrics] = jax.jit(
            self._consolidation.accept_dims(task.measure)
        )
        self._router = make_router(plan, task)
        self.population = find_population_axis(plan.axes)

    def check_steps(self) -> None:
        """Raises `ValueError` before training if a step could not be compiled later."""

    def without_stacks(self) -> Executables:
        """Returns executables of the same program, whose states have only arrays."""
        if not self.stacker.places:
            return self
        plan, shapes = self._context.plan, self.batch_shapes
        return Executables(plan, self._task, self._mesh, shapes, self.folding)

    def hold_base(self, state: State | None) -> None:
        """Keeps a state's frozen parameters, or with None releases them.

        Loading and quantizing them can take minutes, and a device may not have room for
        two copies. So `init` returns these same arrays from now on, whatever its key.
        """
        self.base = state and self.frozen.split(state.params)[1]

    @pause_collector()
    def init(self, key: jax.Array) -> StateArrays:
        """Initializes the training state from a PRNG key."""
        return self.initializer.init(key, self.base)

    def consolidate(
        self,
        state: StateArrays | State,
        *,
        keeps_dims: bool = False,
        equal_axis: str | None = None,
    ) -> Params:
        """Averages the replicas into one model, sharded and padded like a replica.

        Uses the running parameter average if `state` has one. Non-parameter variables
        such as batch statistics are merged into the returned tree. With `keeps_dims`,
        nothing frozen is copied, but only `measure` accepts the result. Nothing is sent
        over an `equal_axis`, along which the caller knows the replicas to be equal.
        """
        return self.reduce_replicas(state, Reduction(keeps_dims, equal_axis)).model

    def reduce_replicas(self, state: StateArrays | State, how: Reduction) -> Reduced:
        """Like `consolidate`, but can also take one replica, or measure them all."""
        if how.equal_axis:
            state = separate_leaves(state)  # This case computes with single arrays.
        if self._task.optimizer_traits.has_eval_params and not _has_average(state):
            # Equal replicas may have different optimizers.
            how = how._replace(equal_axis=None)
        reduced = self._consolidation.run(*self._read_evaluated(state), how)
        return reduced if how.keeps_dims else separate_leaves(reduced)

    def _read_evaluated(self, state: StateArrays | State) -> tuple[Params, Variables]:
        """Returns the parameters that each replica evaluates, and its variables."""
        has_eval_params = self._task.optimizer_traits.has_eval_params
        if has_eval_params or (_has_average(state) and self.padding.shapes):
            state = separate_leaves(state)  # These cases compute with single arrays.
        params = state.params
        if isinstance(state, State) and _has_average(state):
            params = self.padding.to_stored(state.average)
        elif has_eval_params:
            trained, frozen = self.frozen.split(params)
            trained = compute_eval_params(
                self.padding.to_owned(trained), state.optimizer
            )
            params = self.frozen.join(self.padding.to_stored(trained), frozen)
        return params, state.variables

    def open_local_replicas(
        self, state: State
    ) -> Callable[[tuple[int, ...]], Params | None]:
        """Returns a function from `Reduction.replica` to a model for `measure_locally`.

        No weights leave this process, so the function returns None for a replica of
        which it does not hold all shards. All processes must call this method.
        """
        params, variables = self._read_evaluated(state)
        trained, frozen = self.frozen.split(params)
        is_on_host = self._context.plan.offload == "parameters"
        frozen = self._consolidation.reduce_frozen(frozen, keeps_dims=not is_on_host)
        # The tree must have the structure of a whole model, to be joined with one.
        blanks = jax.tree.map(lambda _: None, variables)
        frozen = frozen and join_trees(self.place_locally(frozen), blanks)
        leaves, treedef = jax.tree.flatten(join_trees(trained, variables))
        arrays = [
            LocalReplicas(x, len(self._context.replica_dims.params)) for x in leaves
        ]

        def read(replica: tuple[int, ...]) -> Params | None:
            own = [array.read(replica) for array in arrays]
            if any(x is None for x in own):
                return None
            model = self.padding.to_true(jax.tree.unflatten(treedef, own))
            return self.frozen.join(
                model if is_on_host else jax.device_put(model), frozen
            )

        return read

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Runs one training step on a sharded batch. Donates what it changes."""
        arrays, frozen = self.frozen.split_state(arrays)
        arrays, metrics = self.stacker.call(
            self.compile_step(due), arrays, frozen, batch
        )
        return self.frozen.join_state(arrays, frozen), metrics

    @property
    def context(self) -> StepContext:
        """What the steps are traced with."""
        return self._context

    def compile_step_parts(self, due: DueExchanges) -> tuple[Any, ...]:
        """Returns every executable that a step runs, compiling as needed."""
        return (self.compile_step(due),)

    def trace_step_parts(self, due: DueExchanges) -> list[jax.stages.Traced]:
        """Returns the programs of a step for `diamondc compile` to show."""
        return [self.trace_step(due)]

    @staticmethod
    def trace_abstract_step(
        context: StepContext, due: DueExchanges, batch: BatchShapes
    ) -> AbstractStep:
        """Traces what the devices compute in a step, for a mesh that need not exist."""
        lowering = Lowering(context)
        return AbstractStep(lowering.make_step(due), lowering.abstract_state(), batch)

    def count_compiled_bytes(self, due: DueExchanges) -> int:
        """Returns the most memory that a step needs on a device, by its compiler."""
        sizes = [part.memory_analysis() for part in self.compile_step_parts(due)]
        return max(
            int(m.argument_size_in_bytes) + count_temporary_bytes(m, self.platform)
            for m in sizes
        )

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Resets the state of the named exchanges as their schedule phase begins.

        Donates `arrays`.
        """
        body = self._lowering.make_start(exchanges)
        run = self.stacker.jit(
            lambda *parts: self.frozen.omit(body(self.frozen.join_state(*parts))),
            donate_argnums=0,
            out_shardings=self.frozen.omit(self._state_shardings),
        )
        arrays, frozen = self.frozen.split_state(arrays)
        return self.frozen.join_state(run(arrays, frozen), frozen)

    def copy_member(self, state: State, source: int, targets: Sequence[int]) -> State:
        """Implements `Program.copy_member`. A population has the outermost axis."""
        arrays, frozen = self.frozen.split_state(state.arrays)
        average, shared = None, None
        if state.average is not None:
            average, shared = self.frozen.split(state.average)
        is_target = np.isin(range(self._context.plan.axes[0].size), targets)
        arrays, average = self._run_copy(
            copy_shared((arrays, average)), np.int32(source), is_target
        )
        average = average and self.frozen.join(average, shared)
        return State(state.step, *self.frozen.join_state(arrays, frozen), average)

    def compile_copy_parts(self) -> tuple[jax.stages.Compiled, ...]:
        """Returns the executables that `copy_member` runs, with repetitions."""
        return (self._member_copy,)

    def _run_copy(self, trained: Any, source: Any, targets: Any) -> Any:
        return self._member_copy(trained, source, targets)

    @cached_property
    def _member_copy(self) -> jax.stages.Compiled:
        """The executable behind `copy_member`. What is frozen is equal, and stays."""
        context = self._context
        axis = context.plan.axes[0]
        arrays = self._single_mesh_arrays
        shapes: Any = self.frozen.omit(arrays), None
        specs: Any = self.frozen.omit(context.specs.state), None
        if self.average is not None:
            average, _ = self.frozen.split(self.average.init_shapes(arrays.params))
            shapes = shapes[0], average
            specs = specs[0], self.frozen.split(context.specs.owned)[0]
        whole = PartitionSpec()
        body = context.shard_map(
            partial(copy_member, axis), (specs, whole, whole), specs
        )

        def copy(*arguments: Any) -> Any:
            return body(*arguments)

        copy.__name__ = f"copy_{axis.name}"  # See `name_program`.
        jitted = jax.jit(
            copy, donate_argnums=0, out_shardings=context.make_shardings(specs)
        )
        source = np.int32(0)
        targets = np.zeros(axis.size, bool)
        return compile_traced(jitted.trace(shapes, source, targets), self._mesh)

    def place_locally(self, params: Params) -> Params:
        """Returns the result of `consolidate` in the form for `measure_locally`."""

        def place(x: jax.Array) -> Any:
            if x.is_fully_replicated:
                return x.addressable_data(0)  # This is no copy.
            return jax.device_put(
                assemble_local_shards(x), x.addressable_shards[0].device
            )

        return jax.tree.map(place, self.padding.to_true(separate_leaves(params)))

    def is_compiled(self, due: DueExchanges) -> bool:
        """Whether `run` can execute this step without compiling."""
        return due in self._compiled_steps

    def compile_step(self, due: DueExchanges) -> jax.stages.Compiled:
        """Returns the cached executable of a step, compiling it on first use."""
        if due not in self._compiled_steps:
            # A fused loop cannot be mapped over the members of a folded mesh.
            fusing = nullcontext() if self.folding else fuse_updates(self._mesh)
            with pause_collector(), fusing:
                traced = self.trace_step(due)
                self._compiled_steps[due] = self._compile(traced, self._mesh)
        return self._compiled_steps[due]

    def _compile(self, traced: jax.stages.Traced, mesh: Mesh) -> jax.stages.Compiled:
        # The plan chooses among gloo's collectives for a device with one member.
        axes = () if self.folding else self._context.plan.axes
        return compile_with_direct_collectives(
            traced, mesh, axes, has_all_replicas=True
        )

    def trace_step(self, due: DueExchanges) -> jax.stages.Traced:
        """Traces a step on abstract arguments, without lowering it."""
        run_step = self._lowering.make_step(due)

        def step(
            arrays: StateArrays, frozen: Params, batch: Batch
        ) -> tuple[StateArrays, Metrics]:
            arrays, metrics = run_step(self.frozen.join_state(arrays, frozen), batch)
            return self.frozen.omit(arrays), metrics

        out_specs = self.frozen.omit(self._context.specs.state), None
        jitted = self._context.jit_step(step, due, out_specs, donate_argnums=0)
        arrays, batch = self._list_step_shapes()
        return jitted.trace(*self.frozen.split_state(arrays), batch)

    def _list_step_shapes(self) -> tuple[StateArrays, BatchShapes]:
        return self._single_mesh_arrays, self.batch

    def route(self, batch: Mapping[str, Any]) -> dict[str, jax.Array]:
        """Returns what the host derives from a batch for its step: routes of rows."""
        return {
            name: put_global_array(x, self.batch[name].shape, self.batch[name].sharding)
            for name, x in self._router.route(batch, self.examples).items()
        }

    def check_examples(self, batch: Any) -> None:
        """Raises if the model cannot evaluate a batch of host arrays."""
        self._router.check_examples(batch)

    @property
    def arrays(self) -> StateArrays:
        """The training state as sharded `ShapeDtypeStruct`s."""
        return self._single_mesh_arrays

    @cached_property
    def _single_mesh_arrays(self) -> StateArrays:
        """Like `arrays`, but on the compute mesh even if a subclass uses two meshes."""
        shapes = self._lowering.abstract_state()
        return add_shardings(shapes, self._context.specs.state, self._mesh)  # type: ignore[no-any-return]

    @cached_property
    def batch(self) -> dict[str, jax.ShapeDtypeStruct]:
        """A step's batch argument: `examples`, `secrets`, routes and the `cohort`."""
        routes = make_routes_shape(self._context.plan, self._context.mesh_shape)
        routes = add_shardings(routes, self._context.specs.batch, self._mesh)
        return {**self.examples, **self.secrets, **routes, **self.cohort}

    @cached_property
    def cohort(self) -> dict[str, jax.ShapeDtypeStruct]:
        """The array that names a batch's clients, if the plan has any."""
        if (axis := self._context.plan.client_axis) is None:
            return {}
        shape = jax.ShapeDtypeStruct((len(Cohort._fields), axis.size), np.int32)
        return {COHORT: add_shardings(shape, PartitionSpec(), self._mesh)}

    @cached_property
    def secrets(self) -> dict[str, jax.ShapeDtypeStruct]:
        """The arrays that come with the examples of a private step."""
        shapes = make_secret_shapes(self._context.plan, self.batch_shapes)
        return dict(add_shardings(shapes, self._context.specs.batch, self._mesh))

    @cached_property
    def examples(self) -> dict[str, jax.ShapeDtypeStruct]:
        """The arrays of a batch, including rows that gradient coding repeats."""
        shapes = dict(repeat_shapes(self._context.plan.axes, self.batch_shapes))
        return dict(
            add_shardings(shapes, self._context.specs.for_batch(shapes), self._mesh)
        )

    @cached_property
    def row_indices(self) -> np.ndarray:
        """The global batch index of each row that this process needs for a step."""
        spans = [find_local_rows(x.shape, x.sharding) for x in self.examples.values()]
        rows = repeat_rows(self._context.plan.axes, self._context.plan.batch)
        start, stop = min(s.start for s in spans), max(s.stop for s in spans)
        span = self._router.span
        return rows if start % span or stop % span else rows[start:stop]


def _has_average(state: StateArrays | State) -> bool:
    return isinstance(state, State) and state.average is not None


def add_shardings(shapes: Any, specs: Any, mesh: Mesh | AbstractMesh) -> Any:
    """Returns sharded `ShapeDtypeStruct`s. `specs` may be a tree prefix of `shapes`."""

    def annotate(spec: PartitionSpec, subtree: Any) -> Any:
        sharding = NamedSharding(mesh, spec)
        return jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), subtree
        )

    return jax.tree.map(annotate, specs, shapes)
