"""The static context shared by all compiled functions of a training program.

`make_context` combines a *plan* (the compiler's IR), a *task* (model, loss and
optimizer) and a device mesh. Lowering then builds each function as one `shard_map` that
is manual over every mesh axis, so XLA inserts no collectives beyond those in the plan.
The exceptions are model parallelism for user-defined models (`xla_partition.py`), and
an optimizer that is not elementwise (`partitioned_optimizer.py`).
If the mesh is *folded* onto fewer devices, `backend/folding/` maps the same functions.

State that differs between replicas has one leading *replica dim* per mesh axis along
which it differs. Inside `shard_map` these dims have size 1, so function bodies drop
them on entry and restore them on exit.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh, NamedSharding

from diamond.compiler.backend.compat import use_fp32_products
from diamond.compiler.backend.folding import (
    UNFOLDED,
    Folding,
    Role,
    count_members,
    count_used_devices,
    fold_mesh,
    shard_map,
)
from diamond.compiler.exchange.contract import Tree
from diamond.compiler.kernels.derivatives import declare_derivatives
from diamond.compiler.parallelism.padding import Padding, find_padding
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.plan import Plan, find_strategy_axis
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import name_program
from diamond.compiler.step.bound_exchanges import (
    ActiveExchanges,
    BoundExchange,
    bind_exchanges,
)
from diamond.compiler.step.by_layer import name_layers
from diamond.compiler.step.clipping import clip_as_planned
from diamond.compiler.step.frozen import FrozenLeaves, find_frozen_leaves
from diamond.compiler.step.global_calls import map_around_calls
from diamond.compiler.step.partitioned_optimizer import partition_optimizer
from diamond.compiler.step.privacy.private import PrivateModel
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.stacker import Stacker
from diamond.compiler.step.state import (
    ArraySpecs,
    ReplicaDims,
    StateArrays,
    add_dims,
    drop_dims,
    find_replica_dims,
    make_specs,
)
from diamond.compiler.step.task import Batch, Metrics, Params, Task
from diamond.compiler.step.xla_partition import XlaPartition, find_partition
from diamond.dsl.vocabulary import Pipeline

StepFn = Callable[[StateArrays, Batch], tuple[Any, Metrics]]


class StepContext(NamedTuple):
    """Everything needed to trace a training step on a given mesh.

    Attributes:
        plan: Mesh axes, tensor shardings and the schedule of exchanges.
        task: Model, loss and optimizer, with gradient clipping already applied.
        mesh: Device mesh, or an abstract mesh if the step is only traced.
        exchanges: Implementations of the plan's exchanges between replicas.
        replica_dims: Mesh axes of the leading dims of each part of the state.
        model: Computes a replica's gradient over all manual axes.
        specs: Partition specs of the state, the batch and the losses.
        partition: The axes delegated to XLA's partitioner, or None.
        frozen: The parameters that no step changes.
        padding: Converts between the true shapes of parameters and the state's.
        folding: The axes along which each device of `mesh` holds several members.
        stacker: Compiles and maps functions of the state, whose blocks it may stack.
    """

    plan: Plan
    task: Task
    mesh: Mesh | AbstractMesh
    exchanges: tuple[BoundExchange, ...]
    replica_dims: ReplicaDims
    model: ShardedModel
    specs: ArraySpecs
    partition: XlaPartition | None
    frozen: FrozenLeaves
    padding: Padding
    folding: Folding
    stacker: Stacker

    @property
    def mesh_shape(self) -> dict[str, int]:
        """The members along each axis of `mesh`, whether or not they share devices."""
        return count_members(self.mesh, self.folding)

    def complete_metrics(self, metrics: Metrics) -> Metrics:
        """Adds zeros for a rule without a round, so that all steps have its metrics."""
        names = (name for bound in self.exchanges for name in bound.rule.list_metrics())
        return {name: jnp.zeros((), float) for name in names} | metrics

    def shard_map(
        self, body: Callable[..., Any], in_specs: Any, out_specs: Any
    ) -> Callable[..., Any]:
        """Applies `jax.shard_map` over the full mesh, without replication checks.

        The body is traced with the scheme's precision of products, whoever traces it.
        """
        if self.plan.update_axes:
            mapping = self._map_members, self.mesh, self.folding
            return map_around_calls(*mapping, body, in_specs, out_specs)
        return self.stacker.shard_map(self._map_members, body, in_specs, out_specs)

    def _map_members(
        self, body: Callable[..., Any], in_specs: Any, out_specs: Any
    ) -> Callable[..., Any]:
        device = self.mesh.abstract_mesh.abstract_device
        platform = device.platform if device else "cpu"
        body = declare_derivatives(self.task.has_own_derivatives)(body)
        body = use_fp32_products(platform, self.plan.precision)(body)
        return shard_map(body, self.mesh, self.folding, in_specs, out_specs)

    def shard_step(
        self, body: StepFn, state_specs: StateArrays, result_specs: Any
    ) -> StepFn:
        """Maps a device's `(state, batch) -> (result, metrics)` over the mesh."""

        def local_step(arrays: StateArrays, batch: Batch) -> tuple[Any, Metrics]:
            result, metrics = body(arrays, batch)
            # Return one value per batch shard, so that logging needs no collective.
            return result, add_dims(metrics, len(self.specs.metrics))

        def step(arrays: StateArrays, batch: Batch) -> Any:
            # The specs depend on the batch's keys, which are known only at call time.
            in_specs = (state_specs, self.specs.for_batch(batch))
            out_specs = (result_specs, self.specs.metrics)
            return self.shard_map(local_step, in_specs, out_specs)(arrays, batch)

        return step

    def jit_step(
        self, step: Callable[..., Any], due: DueExchanges, out_specs: Any, **kwargs: Any
    ) -> jax.stages.Wrapped:
        """Applies `jax.jit` to a step, or a part of one, that runs `due` exchanges."""
        # JAX's persistent cache ignores named scopes but not the function name.
        # Renaming prevents a hit whose collectives have other labels.
        step = name_program(step, self.plan, due)
        shardings = self.make_shardings(out_specs)
        jitted: jax.stages.Wrapped = self.stacker.jit(step, shardings, **kwargs)
        return jitted

    def make_shardings(self, specs: Any) -> Any:
        """Converts a pytree of `PartitionSpec`s to `NamedSharding`s on the mesh."""
        return jax.tree.map(lambda spec: NamedSharding(self.mesh, spec), specs)

    def trace_stored_params(self) -> Params:
        """Returns the shapes of one replica's parameters, with the state's padding."""
        return self.padding.to_stored(self.task.abstract_params())

    def select_due(self, due: DueExchanges) -> ActiveExchanges:
        """Resolves `(name, pattern)` pairs to bound exchanges, in execution order."""
        patterns = dict(due)
        return [
            (bound, patterns[bound.exchange.name])
            for bound in self.exchanges
            if bound.exchange.name in patterns
        ]

    def drop_replica_dims(self, arrays: StateArrays) -> StateArrays:
        """Removes the size-1 replica dims from a state inside `shard_map`."""
        return self._reshape_state(arrays, drop_dims)

    def add_replica_dims(self, arrays: StateArrays) -> StateArrays:
        """Inverts `drop_replica_dims`."""
        return self._reshape_state(arrays, add_dims)

    def _reshape_state(
        self, arrays: StateArrays, reshape: Callable[[Tree, int], Tree]
    ) -> StateArrays:
        dims = self.replica_dims
        return StateArrays(
            params=reshape(arrays.params, len(dims.params)),
            optimizer=reshape(arrays.optimizer, len(dims.optimizer)),
            rules={
                key: reshape(x, len(dims.rules[key])) for key, x in arrays.rules.items()
            },
            mixers={
                key: reshape(x, len(dims.mixers[key]))
                for key, x in arrays.mixers.items()
            },
            # Variables differ between replicas along the same axes as the parameters.
            variables=reshape(arrays.variables, len(dims.params)),
        )


def make_context(
    plan: Plan, task: Task, mesh: Mesh | AbstractMesh, folding: Folding = UNFOLDED
) -> StepContext:
    """Binds a plan and a task to a mesh, without compiling or allocating any state.

    Raises:
        ValueError: If the task does not support the plan's parallelism strategies.
    """
    exchanges = bind_exchanges(plan)
    replica_dims = find_replica_dims(plan, exchanges)
    partition = find_partition(plan.axes, task)
    optimizer = task.optimizer
    if plan.update_axes:
        optimizer = partition_optimizer(plan, task)
    elif for_shards := task.optimizer_traits.for_shards:
        optimizer = for_shards(ParamLayout(plan.axes, plan.tensors, name_layers(plan)))
    optimizer = clip_as_planned(optimizer, plan, exchanges)
    return StepContext(
        plan=plan,
        task=task.with_optimizer(optimizer, needs_whole=bool(plan.update_axes)),
        mesh=mesh,
        exchanges=exchanges,
        replica_dims=replica_dims,
        model=make_sharded_model(plan, task, partition),
        specs=make_specs(plan, replica_dims, task),
        partition=partition,
        frozen=find_frozen_leaves(plan),
        padding=find_padding(plan),
        folding=folding,
        stacker=Stacker(),
    )


def fold_plan(plan: Plan, num_available: int) -> tuple[dict[str, int], Folding]:
    """Returns the mesh's shape on at most so many devices, and its folding."""
    num_devices = count_used_devices(plan.num_devices, num_available)
    roles = dict.fromkeys(plan.replica_axes, Role.REPLICAS)
    if stages := find_strategy_axis(plan.axes, Pipeline):
        roles[stages.name] = Role.STAGES
    return fold_mesh(plan.mesh_shape, num_devices, roles)


def make_sharded_model(
    plan: Plan, task: Task, partition: XlaPartition | None
) -> ShardedModel:
    """Returns what computes a replica's gradient over the plan's manual axes."""
    hidden = partition.axes if partition else ()
    make_model: Callable[..., ShardedModel] = ShardedModel
    if plan.example_clip is not None:
        make_model = partial(
            PrivateModel, max_norm=plan.example_clip, unit_rows=plan.person_rows or 1
        )
    return make_model(
        tuple(axis for axis in plan.axes if axis not in hidden),
        plan.tensors,
        # Equal models share a trace, and the gradient is the same with or without a log
        # of its norm. A run's step can thus reuse what planning has traced.
        task._replace(measures_norm=False),
        num_microbatches=plan.accumulate,
        remat=plan.remat,
        precision=plan.precision,
        seed=plan.seed,
        tables=plan.tables,
        update_axes=plan.axes if partition else (),
    )
