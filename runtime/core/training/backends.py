"""Adapts the two implementations of a training step to the interface of the loop.

`MeshEngine` runs the compiled JAX program on a mesh of devices. `NumpyEngine` runs the
*reference engine*, which simulates all replicas one after another in NumPy, and against
which the compiled program is tested. `engine.py` documents the methods of both.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
import psutil

from diamond.compiler.passes.trace_task import (
    assign_dim_names,
    plan_scheme,
    round_batch_up,
)
from diamond.compiler.plan import Plan
from diamond.compiler.plan.step_bytes import make_byte_counter
from diamond.compiler.program.consolidation import Reduction
from diamond.compiler.program.footprints import count_shard_bytes
from diamond.compiler.program.placements import choose_placement
from diamond.compiler.program.program import Program
from diamond.compiler.step.bound_exchanges import BoundExchange, bind_exchanges
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.offload.turns import DEVICE, move
from diamond.compiler.step.state import State
from diamond.compiler.step.varied_state import replace_numbers
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.evaluation import REPLICA_DISTANCE
from diamond.dsl.vocabulary.queries.roles import find_site_axis, replicas_agree_after
from diamond.dsl.vocabulary.queries.traits import is_choco
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.arrays import gather_to_host
from diamond.runtime.base.storage.run_layout import PADDED, RunDirectory
from diamond.runtime.base.system.memory import find_host_memory
from diamond.runtime.core.checkpoints.compatibility import is_resharded
from diamond.runtime.core.checkpoints.identity import Meta
from diamond.runtime.core.checkpoints.stacks import LAYER_DIMS_KEY
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.training.distillation import (
    compile_student,
    make_reference_student,
)
from diamond.runtime.core.training.engine import Backend, Engine, Evaluation, Outputs
from diamond.runtime.core.training.evaluation.replica_metrics import (
    ReplicaMetrics,
    open_compiled_replicas,
)
from diamond.runtime.core.training.evaluation.site_metrics import (
    evaluate_by_site,
    open_private_sites,
)
from diamond.runtime.core.training.lineage import Numbers
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.former_words import load_former


class MeshEngine(Backend):
    """Takes training steps with a compiled program on a mesh of devices.

    Raises:
        InvalidSchemeError: If the loss or a metric needs all examples in one process,
            but the sites' data is private.
    """

    core: Program

    def __init__(
        self,
        program: Program,
        data: Dataset,
        peers: Peers = ALONE,
        replica_metrics: ReplicaMetrics | None = None,
    ) -> None:
        self._replica_metrics = replica_metrics
        self.core, self._data, self._peers = program, data, peers
        self._private_sites = open_private_sites(program, data, peers)
        self._count_bytes = make_byte_counter(program.plan)
        self._may_refuse_batch = choose_placement(program.plan).may_refuse_batch
        self.rows, self.frozen_tensors = program.rows, find_frozen_tensors(program.plan)
        self.padding = program.executables.padding
        self.devices = list(program.mesh.devices.flat)

    def init(self, key: jax.Array) -> Any:
        # Linux grants more memory than it has, and later kills the process unannounced.
        own = self.core.mesh.local_devices
        if own[0].platform == "cpu":
            needed = len(own) * count_shard_bytes(self.core.executables.arrays)
            if needed > (memory := find_host_memory() + psutil.swap_memory().total):
                raise MemoryError(
                    f"the state needs {format_bytes(needed)}, but this host has "
                    f"{format_bytes(memory)}"
                )
        return self.core.init(key)

    def prepare(self, batch: Batch) -> Any:
        # If embedding tables are sharded by rows, devices send each other the rows that
        # a batch looks up, in buffers of a fixed size. A batch that needs more rows
        # than fit causes an error when it is sharded. It is therefore sharded here,
        # before its step begins, when the run can still save the state of the earlier
        # steps.
        return self.core.shard(batch) if self._may_refuse_batch else batch

    def is_compiled(self, state: State) -> bool:
        return self.loop.is_compiled if self.loop else self.core.is_compiled(state)

    def step(self, state: State, batch: Any) -> tuple[State, Outputs]:
        return self.core.step(state, batch)

    def evaluate(self, state: State, examples: Batch) -> Evaluation:
        program, axis = self.core, self._find_equal_axis(state)
        further = self._replica_metrics
        with_distance = further is not None and further.needs_distance(int(state.step))
        if self._private_sites:
            how = Reduction(
                keeps_dims=True, equal_axis=axis, with_distance=with_distance
            )
            params, distance = program.executables.reduce_replicas(state, how)
            evaluation = self._private_sites(params, examples)
            if with_distance:
                evaluation.overall.setdefault(REPLICA_DISTANCE, distance)
        else:
            evaluate = partial(
                program.evaluate_parts,
                state,
                examples,
                equal_axis=axis if self._peers.num_processes > 1 else None,
                with_distance=with_distance,
            )
            evaluation = evaluate_by_site(evaluate, self._data, program.task)
        if further is None:
            return evaluation
        is_private = self._private_sites is not None
        replicas = partial(
            open_compiled_replicas, program, state, is_private=is_private
        )
        is_personal = bool(program.executables.clients.own_weights)
        return further.add(
            evaluation, int(state.step), examples, replicas, is_personal=is_personal
        )

    def _find_equal_axis(self, state: State) -> str | None:
        """Returns the mesh axis of the sites if their models are now equal, or None.

        An evaluation normally averages the sites' models first, which sends them
        between the sites. It can skip that if they are equal.
        """
        scheme = self.core.scheme
        axis = find_site_axis(scheme)
        if axis is None or not replicas_agree_after(scheme, int(state.step)):
            return None
        return axis.name

    def count_bytes(self, step: int) -> Mapping[str, int]:
        return self._count_bytes(step)

    def conclude(self, state: State, run: RunDirectory, step: int) -> dict[str, Any]:
        # The user's own steps return the same metrics as those of `diamond.compile`.
        task = self.core.task._replace(measures_norm=False)
        executables = self.core.executables.without_stacks()
        return {"program": replace(self.core, task=task, executables=executables)}

    def plan_resharding(self, saved: Meta, meta: Meta) -> tuple[Plan, Plan] | None:
        has_new_mesh = is_resharded(saved, meta)
        # A branch may start from an unpadded step of a run that has been padded since.
        is_newly_padded = "scheme" in saved and PADDED in meta.keys() - saved.keys()
        if not (has_new_mesh or is_newly_padded):
            return None
        program, saved_scheme = self.core, load_former(str(saved.get("scheme")))
        # The checkpoint was saved with another sharding. To convert it, that sharding
        # must be known, so the compiler plans the current model again, with the mesh
        # and the parallelism of the saved scheme.
        scheme = replace(
            program.scheme,
            mesh=saved_scheme.mesh,
            parallelism=saved_scheme.parallelism,
            shards=saved_scheme.shards,
            replicas=saved_scheme.replicas,
            hardware=(),
        )
        task = program.task._replace(
            is_unpadded=PADDED not in saved,
            layer_dims=dict(saved.get(LAYER_DIMS_KEY, {})),
        )
        task = assign_dim_names(scheme, task)
        # A private run pads its batch for the new mesh, which the old need not divide.
        shapes = round_batch_up(scheme, program.executables.batch_shapes)
        plan = plan_scheme(scheme, task, shapes)
        has_new_shards = has_new_mesh or plan.tensors != program.plan.tensors
        return (plan, program.plan) if has_new_shards else None

    def reset_exchanges(
        self, state: State, paths: set[str], *, may_average: bool = False
    ) -> State:
        return reset_exchanges(self.core, state, paths, may_average=may_average)

    def recount_bytes(self, state: State) -> None:
        self._count_bytes = make_byte_counter(self.core.plan_for(state))

    def stack_optimizers(self, state: State) -> Any:
        return state.optimizer

    def write_numbers(self, state: State, numbers: Sequence[Numbers]) -> State:
        stacked = {path: [each[path] for each in numbers] for path in numbers[0]}
        return state._replace(optimizer=replace_numbers(state.optimizer, stacked))

    def distill(self, session: Session, state: State) -> Engine:
        executables = self.core.executables
        members = executables.padding.to_true(
            gather_to_host(executables.consolidate(state))
        )
        return compile_student(
            session.scheme, session.task, members, session.data, session.list_devices()
        )


def reset_exchanges(
    program: Program, state: State, paths: set[str], *, may_average: bool = False
) -> State:
    """Implements `Engine.reset_exchanges` for any compiled program."""
    plan, executables = program.plan, program.executables

    def restarts(bound: BoundExchange) -> bool:
        # Of all codec states, only CHOCO-SGD's estimates derive from the parameters.
        agreement = bound.exchange.agreement
        has_estimates = is_choco(agreement.centralization, agreement.compression)
        is_mixer_new = has_estimates and f"mixers/{bound.mixer_key}" in paths
        return is_mixer_new or f"rules/{bound.rule_key}" in paths

    exchanges = list(filter(restarts, bind_exchanges(plan)))
    for bound in exchanges:
        if _are_replicas_equal(plan, state.params, bound.wire.axis):
            continue
        if may_average:
            trained, frozen = executables.frozen.split(state.params)
            dim = plan.loose_axes.index(bound.wire.axis)
            trained = jax.tree.map(partial(_average_replicas, dim=dim), trained)
            state = state._replace(params=executables.frozen.join(trained, frozen))
        else:
            refuse_unequal_replicas(int(state.step), bound.wire.axis)
    names = frozenset(bound.exchange.name for bound in exchanges)
    arrays = executables.frozen.prepare_donation(state.arrays)
    arrays = executables.start_agreements(arrays, names)
    average, averager = state.average, executables.average
    if averager is not None and any(p.startswith("average/") for p in paths):
        average = averager.init(arrays.params)
    arrays = arrays._replace(rules=state.rules | arrays.rules)
    return State(state.step, *arrays, average)


def refuse_unequal_replicas(step: int, axis: str) -> NoReturn:
    """Raises `SetupError`, since an exchange can only begin among equal replicas."""
    raise SetupError(
        f"cannot change `consistency` or `compression` at step {step}, because the "
        f"replicas over `{axis}` have different parameters: resume with the original "
        "setting up to a step at which they are averaged, or choose another output "
        "directory"
    )


def _are_replicas_equal(plan: Plan, params: Any, axis: str) -> bool:
    """Returns whether all replicas over an axis have the same parameters."""
    # A *loose* axis is one along which replicas may differ. Parameters have a leading
    # dim for each such axis.
    loose_axes = [each.name for each in plan.axes if each.is_loose]
    if axis not in loose_axes:
        return True
    dim = loose_axes.index(axis)
    is_equal = jax.jit(lambda x: (x.min(dim) == x.max(dim)).all())
    # The parameters may be offloaded to the host because they do not all fit on the
    # device, so they are moved there one at a time.
    return all(is_equal(move(x, DEVICE)) for x in jax.tree.leaves(params))


def _average_replicas(x: jax.Array, dim: int) -> jax.Array:
    """Gives all replicas along a dim of a parameter their mean."""
    on_device = move(x, DEVICE)
    mean = jnp.broadcast_to(on_device.mean(dim, keepdims=True), x.shape)
    averaged: jax.Array = jax.device_put(mean, x.sharding)
    return averaged


class NumpyEngine(Backend):
    """Takes training steps with the NumPy reference engine.

    Nothing is sent between devices, so the run's metrics have no counts of bytes.
    """

    core: ReferenceEngine

    def __init__(
        self, session: Session, replica_metrics: ReplicaMetrics | None = None
    ) -> None:
        self._replica_metrics = replica_metrics
        self.core, self._session = session.make_reference_engine(), session

    def step(self, state: ReferenceState, batch: Any) -> tuple[Any, Outputs]:
        return self.core.step(state, batch, with_norm=True)

    def evaluate(self, state: ReferenceState, examples: Batch) -> Evaluation:
        evaluate = partial(self.core.evaluate_parts, state, examples)
        evaluation = evaluate_by_site(evaluate, self._session.data, self._session.task)
        if (further := self._replica_metrics) is None:
            return evaluation
        if further.needs_distance(int(state.step)):
            distance = self.core.measure_distance(state)
            evaluation.overall.setdefault(REPLICA_DISTANCE, distance)
        core = self.core
        measure = core.measure_client if further.draws_clients else core.measure_member
        return further.add(
            evaluation,
            int(state.step),
            examples,
            lambda: partial(measure, state),
            is_personal=core.has_personal_clients(state),
        )

    def stack_optimizers(self, state: ReferenceState) -> Any:
        shape = self.core.num_models, -1
        return jax.tree.map(lambda *x: np.stack(x).reshape(shape), *state.optimizer)

    def write_numbers(
        self, state: ReferenceState, numbers: Sequence[Numbers]
    ) -> ReferenceState:
        stride = len(state.optimizer) // len(numbers)
        replicas = enumerate(state.optimizer)
        optimizers = (replace_numbers(x, numbers[i // stride]) for i, x in replicas)
        return state._replace(optimizer=tuple(optimizers))

    def distill(self, session: Session, state: ReferenceState) -> Engine:
        members = jax.tree.map(lambda *x: np.stack(x), *self.core.models(state))
        return make_reference_student(
            session.scheme, session.task, members, session.data
        )
