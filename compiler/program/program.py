"""`Program`, the compiled training scheme that `diamond.compile` returns.

A scheme declares a device mesh and the exchanges among its model replicas. A program
is its host-side driver: it shards batches, selects the executable for the exchanges
(averaging operations) due at each step, and reads parameters and metrics back from the
state. A "member" is one replica, or one model of an ensemble.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cached_property, wraps
from typing import Any, cast

import jax
import numpy as np
from jax.sharding import Mesh

from diamond.compiler.backend.compat import (
    make_mesh,
    make_virtual_devices,
    put_on_user_mesh,
    suspend_user_mesh,
    take_from_user_mesh,
    use_fp32_products,
)
from diamond.compiler.cost.machine import find_transport, look_up_slowest
from diamond.compiler.parallelism.ensemble import find_member_axis, locate_model
from diamond.compiler.parallelism.model_axes import find_model_axes
from diamond.compiler.parallelism.sequence import make_zigzag_order
from diamond.compiler.plan import Plan
from diamond.compiler.plan.cohort import COHORT
from diamond.compiler.plan.exchanges import Course
from diamond.compiler.plan.members import locate_replica
from diamond.compiler.plan.plan import (
    find_due_exchanges,
    find_starting_exchanges,
    list_step_variants,
)
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.batches import check_batch, put_batch
from diamond.compiler.program.buffer_views import assemble_local_shards
from diamond.compiler.program.certificate.certify import Certificate, certify
from diamond.compiler.program.consolidation import Reduction
from diamond.compiler.program.estimation.folded import describe_folded_program
from diamond.compiler.program.estimation.step_estimate import estimate_step
from diamond.compiler.program.evaluation import evaluate_examples
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.explanation.explain import explain
from diamond.compiler.program.explanation.explain_clients import describe_clients
from diamond.compiler.program.explanation.explain_runs import describe_times
from diamond.compiler.program.footprints import HeldOut
from diamond.compiler.program.kernel_choices import describe_kernels, list_kernels
from diamond.compiler.program.listing.listing import format_listing
from diamond.compiler.program.peak_memory import describe_peaks
from diamond.compiler.program.pictures.draw import format_for_notebook
from diamond.compiler.program.placements import choose_executables
from diamond.compiler.program.restored_state import place_state, refuse_tracers
from diamond.compiler.program.step_text import format_steps
from diamond.compiler.step.batch_tree import flatten_batch
from diamond.compiler.step.frozen import widen_frozen
from diamond.compiler.step.offload.turns import DEVICE, move_tree
from diamond.compiler.step.shared_arrays import copy_shared
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import SQUARED_NORM, Params, Task
from diamond.compiler.step.varied_state import replace_numbers
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.evaluation import REPLICA_DISTANCE
from diamond.dsl.vocabulary.queries.regime import find_regime

# Two asynchronously dispatched steps keep a device busy. Many more can deadlock XLA's
# CPU backend: collectives block in a pool with one thread per device, later steps may
# occupy all threads, and XLA aborts after 40 s.
MAX_STEPS_IN_FLIGHT = 2


def _in_own_precision[Method: Callable[..., Any]](method: Method) -> Method:
    """Gives a method the scheme's precision of products, and 64-bit types for fp64.

    `diamond.run` restores JAX's settings, but its result still offers the program.
    The method also runs outside of any mesh that the caller has set.
    """

    @wraps(method)
    def call(self: Program, *args: Any, **kwargs: Any) -> Any:
        platform, precision = self.executables.platform, self.plan.precision
        types = jax.enable_x64(True) if precision == "fp64" else nullcontext()
        with types, use_fp32_products(platform, precision), suspend_user_mesh():
            return method(self, *args, **kwargs)

    return cast(Method, call)


class ShardedBatch(dict[str, Any]):
    """A batch returned by `Program.shard`, which `Program.step` uses as is."""


@dataclass(eq=False, repr=False)
class Program:
    """A training scheme compiled for a device mesh.

    Typical use:

        state = program.init(jax.random.key(0))
        for batch in batches:
            state, metrics = program.step(state, batch)
        params = program.params(state)

    `step` donates the state. All other methods leave it usable.

    Attributes:
        scheme: The configuration that was compiled.
        task: The model, loss and optimizer as pure functions.
        plan: Intermediate representation listing shardings, exchanges and their costs.
        mesh: The device mesh that computes the steps. If the scheme's mesh is folded
            onto fewer devices, it has the same axes with smaller sizes.
        executables: Cache of the compiled JAX functions.
        numbers: Initial values of the numbers that the optimizer keeps in its state.
    """

    scheme: Scheme
    task: Task
    plan: Plan
    mesh: Mesh
    executables: Executables
    numbers: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    _steps_in_flight: deque[jax.Array] = field(default_factory=deque, init=False)

    @_in_own_precision
    def init(self, key: jax.Array) -> State:
        """Returns the initial training state, a deterministic function of `key`."""
        if isinstance(key, int | np.integer):
            raise TypeError(f"expected a key, not a seed: pass `jax.random.key({key})`")
        executables = self.executables
        # A failed allocation raises here. NumPy would wait for such an array forever.
        arrays = jax.block_until_ready(executables.init(take_from_user_mesh(key)))
        averager = executables.average
        arrays = arrays._replace(
            optimizer=replace_numbers(arrays.optimizer, self.numbers)
        )
        average = None if averager is None else averager.init(arrays.params)
        on_host = {**executables.periods.init(), **executables.clients.init(arrays)}
        return _make_state(0, arrays, on_host, average)

    @_in_own_precision
    def step(self, state: State, batch: Any) -> tuple[State, dict[str, jax.Array]]:
        """Dispatches one training step, compiling it on first use.

        Args:
            state: Current training state. Its buffers are donated, unless they are
                NumPy arrays or frozen parameters.
            batch: A tree of arrays whose leading dim is the global batch size, or the
                result of `shard`. In a multi-process run, a process may pass only its
                `rows`.

        Returns:
            The next state and a dict of metrics: `loss`, and any `aux` values of a
            user-defined loss. Each metric has one value per batch shard, with one dim
            for every mesh axis that splits the batch. Under `skip_spikes`, the metric
            `skipped_steps` is 1 on each device that has skipped the update.

        Raises:
            ValueError: If the batch does not match the compiled shapes and dtypes, or
                `state` has already been donated.
        """
        state = self._place(state)
        # The step is a NumPy value, so reading it never waits for a device.
        step = int(state.step)
        arrays = self.executables.frozen.prepare_donation(state.arrays)
        device_batch = batch if isinstance(batch, ShardedBatch) else self.shard(batch)
        clients = self.executables.clients
        clients.check_step(device_batch, step)
        due = find_due_exchanges(self.plan_for(state), step)
        while len(self._steps_in_flight) >= MAX_STEPS_IN_FLIGHT:
            jax.block_until_ready(self._steps_in_flight.popleft())
        # A schedule may switch algorithms at this step, which needs fresh state.
        new_exchanges = find_starting_exchanges(self.plan, step)
        if new_exchanges:
            arrays = self.executables.start_agreements(arrays, new_exchanges)
        arrays, stored = clients.load(arrays, state.rules, device_batch)
        arrays, metrics = self.executables.run(due, arrays, dict(device_batch))
        # The program in a run's result reuses steps that were compiled for the log.
        if not self.task.measures_norm:
            metrics.pop(SQUARED_NORM, None)
        self._steps_in_flight.append(metrics["loss"])
        average = state.average
        if self.executables.average is not None:
            average = self.executables.average.update(average, arrays.params, step + 1)
        periods = self.executables.periods.update(
            state.rules, metrics["loss"], step + 1
        )
        metrics = put_on_user_mesh(metrics, self.mesh)
        return _make_state(step + 1, arrays, {**periods, **stored}, average), metrics

    def plan_for(self, state: State) -> Plan:
        """Returns `plan` with the periods that `by_loss` has chosen up to `state`."""
        return self.executables.periods.find_plan(state.rules) or self.plan

    def periods(self, state: State) -> Course:
        """Returns `(first step, period)` for each known change of the period."""
        agreement = self.plan_for(state).adaptive_agreement
        return agreement.course if agreement else ()

    def _place(self, state: State) -> State:
        return place_state(state, lambda: self.abstract_state, self.executables.padding)

    def _flatten(self, batch: Any, subject: str) -> dict[str, Any]:
        refuse_tracers(jax.tree.leaves(batch))
        template = self.task.batch_template
        if template is None:
            template = {name: name for name in self.executables.batch_shapes}
        return flatten_batch(template, batch, subject)

    @_in_own_precision
    def shard(self, batch: Any) -> ShardedBatch:
        """Transfers a batch to the devices, e.g. to prefetch it for `step`.

        Raises:
            ValueError: If an array is missing or unexpected, has the wrong shape, or
                cannot be cast to the compiled dtype under NumPy's `same_kind` rule.
                Under `rows`, also if the batch exceeds a table or the `capacity`.
        """
        batch, cohort = self.executables.clients.split_batch(batch)
        secrets = self.executables.secrets
        arrays = put_batch(batch, secrets, {n: x.sharding for n, x in secrets.items()})
        if secrets:
            batch = {name: x for name, x in batch.items() if name not in secrets}
        batch = self._flatten(batch, "the batch")
        check_batch(batch, self.executables.batch_shapes, self.rows)
        sequence = find_model_axes(self.plan.axes).sequence
        if sequence and sequence.method == "ring" and not self.plan.partitioned_axes:
            # Make the two token chunks of each device adjacent.
            batch = {
                name: np.asarray(x)[:, make_zigzag_order(np.shape(x)[1], sequence.size)]
                for name, x in batch.items()
            }
        if self.plan.repeats > 1:
            # Gradient coding gives several members the same examples. Repeating them on
            # the host avoids sending them between devices.
            batch = {name: self._repeat_rows(array) for name, array in batch.items()}
        shardings = self.executables.batch_shardings
        arrays |= put_batch(batch, self.executables.examples, shardings)
        # The cohort stays on the host, which reads it to load the clients' state.
        return ShardedBatch(arrays | self.executables.route(batch) | cohort)

    def _repeat_rows(self, array: Any) -> np.ndarray:
        """Gathers `row_indices` from a global batch or from this process's rows."""
        offset = 0 if len(array) == self.plan.batch else self.rows.start
        rows: np.ndarray = np.take(
            np.asarray(array), self.executables.row_indices - offset, axis=0
        )
        return rows

    @cached_property
    def rows(self) -> slice:
        """The rows of a batch that the devices of this process hold."""
        indices = self.executables.row_indices
        return slice(int(indices.min()), int(indices.max()) + 1)

    def is_compiled(self, state: State) -> bool:
        """Whether the next step runs without compiling first."""
        return self.executables.is_compiled(
            find_due_exchanges(self.plan_for(state), int(state.step))
        )

    @_in_own_precision
    def params(self, state: State, member: int | None = None) -> Params:
        """Returns the model's parameters, averaged over the replicas.

        If `train.average` is set, returns the running average over steps instead of the
        latest values. Frozen parameters that the state has in bf16 are widened to fp32,
        but the kernels that `lora(base = ...)` quantizes stay packed into bytes.
        For a schedule-free optimizer, these are its weights for evaluation. The arrays
        have their true shapes, and are not sharded along a dim that the state pads.

        Args:
            state: Training state to read.
            member: As in `model`, to get one model's own parameters and variables.

        Returns:
            A nested dict that `nnx.update` accepts, including batch statistics and
            other variables. For an ensemble or a population without `member`, each
            array has a leading member dim. Under `adapt`, the factors stand beside the
            untuned weights, which only `model` applies.
        """
        params = copy_shared(widen_frozen(self.plan, self._read_model(state, member)))
        has_members = find_member_axis(self.plan.axes) is not None and member is None
        export = jax.vmap(self.task.export) if has_members else self.task.export
        return put_on_user_mesh(export(params), self.mesh)

    def _read_model(self, state: State, member: int | None) -> Params:
        ensemble = find_member_axis(self.plan.axes)
        state, how = self._select(state, None if ensemble else member)
        model = self.executables.reduce_replicas(state, how).model
        model = self.executables.padding.to_true(move_tree(model, DEVICE))
        if ensemble is None or member is None:
            return model
        [index] = locate_model(self.plan.axes, member)
        return jax.tree.map(lambda leaf: leaf[index], model)

    @_in_own_precision
    def local_params(self, state: State, *, equal_axis: str | None = None) -> Params:
        """Returns the replica-averaged parameters and variables as NumPy arrays.

        The tree has the layout that `Task.measure` expects. Averaging is a collective
        operation, so every process must call this method.

        Args:
            state: Training state to read.
            equal_axis: As in `evaluate_parts`.

        Raises:
            ValueError: If the local devices do not hold a complete replica.
        """
        params = self.executables.consolidate(self._place(state), equal_axis=equal_axis)
        params = jax.tree.map(assemble_local_shards, params)
        return widen_frozen(self.plan, self.executables.padding.to_true(params))

    @_in_own_precision
    def model(self, state: State, member: int | None = None) -> Any:
        """Builds a model, such as an nnx module, from the replica-averaged parameters.

        Args:
            state: Training state to read.
            member: Index of the model within an ensemble or a population. Otherwise,
                that of a replica whose own model to build, as in `member_params`.
                With `clients`, it is the number of a client.

        Raises:
            ValueError: If the task cannot build a model, or `member` is missing for an
                ensemble or names no replica.
        """
        if self.task.module is None:
            raise ValueError("this task cannot build a model from parameters")
        ensemble = find_member_axis(self.plan.axes)
        name = self.plan.name
        if ensemble is not None and member is None:
            raise ValueError(f"`{name}` has {ensemble.size} models: pass `member`")
        params = copy_shared(self._read_model(state, member))
        if self.task.predictions is None:  # The scheme's loss would round them again.
            params = widen_frozen(self.plan, params)
        return self.task.module(put_on_user_mesh(params, self.mesh))

    @_in_own_precision
    def _select(self, state: State, member: int | None) -> tuple[State, Reduction]:
        """Returns a state, and how to reduce it to the model of the user's `member`."""
        state = self._place(state)
        if member is None:
            return state, Reduction()
        if self.executables.clients.is_drawn:
            return self.executables.clients.focus(state, member), Reduction()
        if all(axis.size == 1 for axis in self.plan.axes if axis.holds_replicas):
            raise ValueError(f"`{self.plan.name}` has one model: omit `member`")
        return state, Reduction(replica=locate_model(self.plan.axes, member))

    @_in_own_precision
    def member_params(self, state: State, member: int) -> Params:
        """Returns one replica's parameters as NumPy arrays, without averaging.

        The tree is laid out like `state.params`, and has no batch statistics. For
        `nnx.update`, use `params(state, member)`.

        Args:
            state: Training state to read.
            member: Index of the replica, row-major over the replica axes.
        """
        state = self._place(state)
        index = locate_replica(self.plan.axes, member)
        params = jax.tree.map(lambda leaf: np.asarray(leaf)[index], state.params)
        return widen_frozen(self.plan, self.executables.padding.to_true(params))

    def evaluate(
        self, state: State, data: Any, member: int | None = None
    ) -> dict[str, float]:
        """Computes the task's metrics for the replica-averaged model.

        Args:
            state: Training state to evaluate.
            data: Arrays in the structure of a batch, with any number of examples.
            member: A replica or a client whose own model to evaluate instead, as in
                `model`. An ensemble or a population does not take it.

        Raises:
            ValueError: If the arrays are empty, differ in length, or have examples of
                other shapes than a batch. Under `rows`, also if one exceeds a table.
        """
        if member is None:
            return self.evaluate_parts(state, data, ())[0]
        if find_member_axis(self.plan.axes) is not None:
            raise ValueError(
                "the members of an ensemble or a population are evaluated together: "
                "omit `member`, or apply `model(state, member)` to the data"
            )
        state, how = self._select(state, member)
        return self._evaluate(state, data, (), how)[0]

    def evaluate_parts(
        self,
        state: State,
        data: Any,
        parts: Sequence[Any],
        *,
        equal_axis: str | None = None,
        with_distance: bool = False,
    ) -> list[dict[str, float]]:
        """Like `evaluate`, but also reports metrics for subsets of the examples.

        Args:
            state: Training state to evaluate.
            data: Arrays in the structure of a batch, with any number of examples.
            parts: A non-empty array of example indices for each subset.
            equal_axis: A mesh axis along which the replicas are known to be equal, so
                that the model need not be sent over it.
            with_distance: Whether the overall metrics include `replica_distance`, the
                root of the replicas' mean squared distance from their mean.

        Returns:
            The overall metrics, followed by one dict per subset. Subsets include only
            the metrics that are means over examples.
        """
        if self.executables.population is not None:
            raise ValueError("a population has several models: use `evaluate_members`")
        how = Reduction(equal_axis=equal_axis, with_distance=with_distance)
        return self._evaluate(state, data, parts, how)

    def evaluate_members(self, state: State, data: Any) -> list[dict[str, float]]:
        """Like `evaluate`, for each member of a population, or for the one model."""
        return self._evaluate(state, data, (), Reduction())

    @_in_own_precision
    def copy_member(self, state: State, source: int, targets: Sequence[int]) -> State:
        """Gives members of a population all state of another one. Donates `state`."""
        if self.executables.population is None:
            raise ValueError("there are no members to copy: add a `population`")
        return self.executables.copy_member(self._place(state), source, targets)

    @_in_own_precision
    def _evaluate(
        self, state: State, data: Any, parts: Sequence[Any], how: Reduction
    ) -> list[dict[str, float]]:
        if isinstance(data, Mapping) and COHORT in data:
            data = {name: x for name, x in data.items() if name != COHORT}
        arrays = self._flatten(data, "the batch")
        params, distance = self.executables.reduce_replicas(
            self._place(state), how._replace(keeps_dims=True)
        )
        metrics = evaluate_examples(self.task, self.executables, params, arrays, parts)
        if how.with_distance:
            metrics[0].setdefault(REPLICA_DISTANCE, distance)
        return metrics

    @property
    @_in_own_precision
    def abstract_state(self) -> State:
        """A state of sharded `ShapeDtypeStruct`s, the target for restoring one."""
        arrays = self.executables.arrays
        averager = self.executables.average
        average = None if averager is None else averager.init_shapes(arrays.params)
        on_host = {**self.executables.periods.shapes, **self.executables.clients.shapes}
        return _make_state(0, arrays, on_host, average)

    @_in_own_precision
    def explain(self) -> str:
        """Returns a report of the mesh, algorithms, communication, memory and FLOPs."""
        shapes = self.executables.batch_shapes
        is_on_cpu = self.executables.platform == "cpu"
        device = self.mesh.abstract_mesh.abstract_device
        held_out = HeldOut(self.plan.batch)
        plan, peaks = estimate_step(
            self.plan, self.task, shapes, held_out, is_on_cpu=is_on_cpu, device=device
        )
        choices = [] if is_on_cpu else list_kernels(plan, self.task, shapes, device)
        text = explain(plan, find_transport(self.scheme) if is_on_cpu else "native")
        text += f"\n\n{describe_peaks(peaks, 'estimated')}"
        machine = look_up_slowest(self.scheme)
        times = describe_times(self.scheme, plan, self.task, shapes, machine, is_on_cpu)
        updates = self.task.optimizer_traits.describe()
        if self.executables.folding:
            folding = describe_folded_program(self.plan, self.task, shapes, self.mesh)
            text += f"\n\n{folding}"
        clients = describe_clients(self.plan, self.task)
        return "\n\n".join(
            filter(None, [text, describe_kernels(choices), *times, updates, clients])
        )

    @_in_own_precision
    def emit(self, representation: str = "plan") -> str:
        """Returns what the scheme is lowered to, as `diamondc compile --emit` does.

        Args:
            representation: `"jax"` is the program as it would be written in JAX, with
                its partition specs and its collectives in order. `"plan"` is the
                compiler's intermediate representation. `"jaxpr"`, `"stablehlo"` and the
                optimized `"hlo"` have a function for each combination of exchanges that
                can be due at a step.
        """
        if representation == "plan":
            return format_plan(self.plan)
        if representation == "jax":
            shapes = self.executables.batch_shapes
            device = self.mesh.abstract_mesh.abstract_device
            sends_sums = find_regime(self.scheme.model).is_on_host
            return format_listing(
                self.plan, self.task, shapes, device=device, sends_sums=sends_sums
            )
        if representation not in ("jaxpr", "stablehlo", "hlo"):
            raise ValueError(
                f"cannot emit `{representation}`: choose `jax`, `plan`, `jaxpr`, "
                "`stablehlo` or `hlo`"
            )
        return format_steps(self.plan, self.executables, self.mesh, representation)

    def __repr__(self) -> str:
        parameters = format_count(self.plan.num_parameters, "parameter")
        devices = format_count(self.plan.num_devices, "device")
        if self.executables.folding:
            devices += f", folded onto {self.mesh.size}"
        return f"<Program {self.plan.name}: {parameters} on {devices}>"

    def _repr_pretty_(self, printer: Any, is_cyclic: bool) -> None:
        """Shows the plan in IPython, which compiles nothing."""
        printer.text(self.emit().rstrip("\n"))

    @_in_own_precision
    def _repr_html_(self) -> str:
        """Shows the scheme's pictures in a notebook, which compiles nothing."""
        return format_for_notebook(self.scheme, self.plan)

    @_in_own_precision
    def certify(self) -> Certificate:
        """Compiles every distinct step and checks its collectives against the plan.

        A folded mesh sends less than its plan says, or nothing. Its certificate is that
        of the program for the whole mesh, which is compiled for virtual CPU devices.

        Raises:
            CertificateError: If the compiled and the planned communication differ.
        """
        plan, executables = self.plan, self.executables
        if executables.folding:
            sizes, names = tuple(plan.mesh_shape.values()), tuple(plan.mesh_shape)
            mesh = make_mesh(sizes, names, make_virtual_devices(plan.num_devices))
            shapes = executables.batch_shapes
            executables = choose_executables(plan)(plan, self.task, mesh, shapes)
        steps = list_step_variants(plan)
        compiled = {due: executables.compile_step_parts(due) for due in steps}
        copy = executables.compile_copy_parts() if plan.copies else ()
        return certify(plan, compiled, executables.platform, copy)


def _make_state(step: int, arrays: StateArrays, on_host: Any, average: Any) -> State:
    arrays = arrays._replace(rules={**arrays.rules, **on_host})
    return State(np.asarray(step, np.int32), *arrays, average)
