"""Counts the collectives in the forward and backward pass of one training step.

This predicts the traffic of parallelism strategies such as ZeRO or tensor parallelism
for the plan, the compiler's intermediate representation. Synchronization between
replicas is counted separately, in `route_exchanges`.

The per-device gradient computation is traced under `shard_map` on an abstract mesh, so
no devices are needed. Collectives are read from the jaxpr and multiplied by the trip
counts of enclosing scans. Pipeline stages do different work and are counted separately.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
from jax.extend import core
from jax.sharding import PartitionSpec

from diamond.compiler.backend.compat import (
    dce_jaxpr,
    iter_inner_jaxprs,
    make_abstract_mesh,
)
from diamond.compiler.exchange.wire import to_hlo_dtype
from diamond.compiler.parallelism.rows import ROUTES, RowGroup
from diamond.compiler.parallelism.sharding import drop_zero_axes
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.passes.route_exchanges import to_shapes
from diamond.compiler.plan import CollectiveKind, Message, Plan, StrategyTraffic
from diamond.compiler.plan.axes import to_local_tensor
from diamond.compiler.plan.scopes import (
    name_strategy_scope,
    parse_branch_fractions,
    parse_innermost_scope,
)
from diamond.compiler.step.by_layer import name_layers
from diamond.compiler.step.clipping import compute_global_norm, find_param_sharding_axes
from diamond.compiler.step.context import make_sharded_model
from diamond.compiler.step.offload.gradient import differentiate_by_blocks
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.task import Task, resize_batch
from diamond.compiler.step.xla_partition import XlaPartition, find_partition

_CopiesFn = Callable[[core.JaxprEqn], int]
# Maps each JAX primitive to the HLO collective that it lowers to.
HLO_NAMES: dict[str, CollectiveKind] = {
    "psum": "all-reduce",
    "psum_invariant": "all-reduce",
    "pmax": "all-reduce",
    "all_gather": "all-gather",
    "reduce_scatter": "reduce-scatter",
    "all_to_all": "all-to-all",
    "ppermute": "collective-permute",
}


class _Collective(NamedTuple):
    """One operand of a collective in the traced step.

    Attributes:
        name: Enclosing named scope, e.g. `host.zero`.
        axes: Names of the mesh axes that the collective spans.
        message: Operation, dtype and size of the per-device operand.
        counts: Executions per step, with one entry per pipeline stage, or a single
            entry if all devices execute it equally often.
    """

    name: str
    axes: tuple[str, ...]
    message: Message
    counts: tuple[int, ...]


def count_collectives(
    plan: Plan, task: Task, param_shapes: Any, variables: Any, batch_shapes: Any
) -> tuple[StrategyTraffic, ...]:
    """Traces one step and returns its collectives, grouped by axis and scope.

    Args:
        plan: A plan whose `tensors` are already sharded.
        task: Model and loss as pure functions.
        param_shapes: Pytree of one device's parameter shapes, as stored between steps.
        variables: Shapes of non-trainable model state, such as batch statistics.
        batch_shapes: Shapes of one device's batch shard.
    """
    axes, tensors = plan.axes, plan.tensors
    # Replicas only communicate inside the loss to sum loss weights, compute batch
    # statistics or gather examples.
    has_weights = task.weighted_loss is not None or task.logs_means
    is_local = not has_weights and task.variables is None and not task.gathers_batch
    needs_norm = plan.clip or plan.skip_spikes
    of_update = _trace_norm(plan) if needs_norm and axes else []
    of_update += _trace_rows(plan, batch_shapes) if ROUTES in batch_shapes else []
    if all(axis.size == 1 or (axis.holds_replicas and is_local) for axis in axes):
        return _group_traffic(plan, of_update)
    of_update += _trace_optimizer(plan, task, param_shapes)
    partition = find_partition(axes, task)
    model = make_sharded_model(plan, task, partition)
    placeholders: tuple[StrategyTraffic, ...] = ()
    if partition is not None:
        # XLA's SPMD partitioner inserts the collectives of its axes during compilation,
        # so only those of the update and of the other axes can be counted here.
        placeholders = tuple(
            StrategyTraffic(name_strategy_scope(axis), axis.name, by_partitioner=True)
            for axis in partition.axes
        )
        owned = to_shapes(plan.local_tensors)
        of_update += _trace_collectives(plan, model.to_stored, owned)
        of_update += _trace_manual_axes(plan, partition, model, param_shapes)
        model = partition.take_over(model, is_manual=True)
        if is_local and all(axis.holds_replicas for axis in model.axes):
            return (*placeholders, *_group_traffic(plan, of_update))
        num_shards = math.prod(a.size for a in partition.axes if a.splits_batch)
        batch_shapes = resize_batch(batch_shapes, 1, num_shards)
        sizes = plan.axis_sizes | {axis.name: 1 for axis in partition.axes}
        full = [drop_zero_axes(tensor, axes) for tensor in tensors]
        whole = to_shapes([to_local_tensor(tensor, sizes) for tensor in full])
        param_shapes = jax.tree.unflatten(jax.tree.structure(param_shapes), whole)

    def step(params: Any, variables: Any, batch: Any) -> Any:
        """Runs the parts of a training step that communicate within a replica."""
        if plan.offload == "parameters":
            loss, gradients, *_ = differentiate_by_blocks(
                model, params, variables, batch
            )
        else:
            loss, gradients, variables = model.value_and_grad(params, variables, batch)
        gradients, residuals = model.reduce_compressed(
            gradients, model.init_residuals(params)
        )
        # The optimizer is traced apart, but gathering the updated shards afterwards
        # (ZeRO stages 1 and 2) must be counted.
        stored_params = model.to_stored(model.to_owned(params))
        # Omit unread gradients so that DCE removes their collectives, as XLA will.
        pairs = zip(jax.tree.leaves(gradients), tensors, strict=True)
        used_gradients = [
            gradient for gradient, tensor in pairs if tensor.needs_gradient
        ]
        return loss, used_gradients, residuals, stored_params, variables

    collectives = _trace_collectives(plan, step, param_shapes, variables, batch_shapes)
    return (*placeholders, *_group_traffic(plan, collectives + of_update))


def count_traffic(
    plan: Plan, jaxpr: core.Jaxpr, count_copies: _CopiesFn = lambda equation: 1
) -> tuple[StrategyTraffic, ...]:
    """Like `count_collectives`, for a program that is traced and has no dead code.

    `count_copies` says for how many equations of a deeper model each one stands.
    """
    return _group_traffic(plan, list(_find_collectives(jaxpr, "", 1, count_copies)))


def _trace_manual_axes(
    plan: Plan, partition: XlaPartition, model: ShardedModel, param_shapes: Any
) -> list[_Collective]:
    """Returns what ZeRO and a pipeline send before and after a partitioned gradient."""

    def send(stored: Any) -> Any:
        full = partition.gather(model, stored)  # The gradients have the same shapes.
        pairs = zip(partition.reduce(model, full), plan.tensors, strict=True)
        return full, [x for x, tensor in pairs if tensor.needs_gradient]

    return _trace_collectives(plan, send, jax.tree.leaves(param_shapes))


def _trace_rows(plan: Plan, batch_shapes: Any) -> list[_Collective]:
    """Returns what `rows` sends before and after the gradient."""
    rows = RowGroup(plan.axes, plan.tables)
    shards = to_shapes(plan.cut_tables(plan.local_tensors))

    def send(shards: Any, batch: Any) -> Any:
        fetched = rows.fetch(shards, batch)  # The gradients have the same shapes.
        gradients = rows.average(rows.reduce(fetched, batch))
        pairs = zip(gradients, plan.tensors, strict=True)
        return fetched, [x for x, tensor in pairs if tensor.needs_gradient]

    return _trace_collectives(plan, send, shards, batch_shapes)


def _trace_norm(plan: Plan) -> list[_Collective]:
    """Returns the reductions that the global norm of sharded gradients needs."""
    axes = find_param_sharding_axes(plan)

    def compute_norm(shards: Any) -> jax.Array:
        return compute_global_norm([(x * x).sum() for x in shards], axes)

    return _trace_collectives(plan, compute_norm, to_shapes(plan.local_tensors))


def _trace_optimizer(plan: Plan, task: Task, param_shapes: Any) -> list[_Collective]:
    """Returns what an optimizer sends that needs more than a device's own shards."""
    for_shards = task.optimizer_traits.for_shards
    if for_shards is None or plan.update_axes or not any(t.cuts for t in plan.tensors):
        return []
    optimizer = for_shards(ParamLayout(plan.axes, plan.tensors, name_layers(plan)))
    treedef = jax.tree.structure(param_shapes)
    shards = jax.tree.unflatten(treedef, to_shapes(plan.local_tensors))
    state = jax.eval_shape(optimizer.init, shards)
    return _trace_collectives(plan, optimizer.update, shards, state, shards)


def _trace_collectives(
    plan: Plan, function: Callable[..., Any], *args: Any
) -> list[_Collective]:
    """Traces `function` on per-device shapes and returns its live collectives."""
    # `args` already have per-device shapes, which replicated specs leave unchanged.
    mapped = jax.shard_map(
        function,
        mesh=make_abstract_mesh(plan.mesh_shape),
        in_specs=PartitionSpec(),
        out_specs=PartitionSpec(),
        check_vma=False,
    )
    traced = jax.make_jaxpr(mapped)(*args)
    # XLA eliminates collectives with unused results, so they must not be counted.
    live_jaxpr, _ = dce_jaxpr(traced.jaxpr, [True] * len(traced.jaxpr.outvars))
    return list(_find_collectives(live_jaxpr, scope="", num_runs=1))


def _group_traffic(
    plan: Plan, collectives: list[_Collective]
) -> tuple[StrategyTraffic, ...]:
    """Groups collectives by axis and scope name, outermost axis first."""
    depths = {axis.name: index for index, axis in enumerate(plan.axes)}
    groups = defaultdict(list)
    for collective in sorted(collectives, key=lambda c: depths[c.axes[0]]):
        groups[collective.name, collective.axes].append(collective)
    return tuple(
        StrategyTraffic(name, " x ".join(axis_names), messages, stages)
        for (name, axis_names), group in groups.items()
        for stages, messages in _split_by_stages(group).items()
        if messages
    )


def _split_by_stages(
    collectives: list[_Collective],
) -> dict[tuple[int, ...], tuple[Message, ...]]:
    """Maps pipeline stages to their messages, and `()` to those of all devices."""
    common = [collective for collective in collectives if len(collective.counts) == 1]
    staged = [collective for collective in collectives if len(collective.counts) > 1]
    # Stages with identical message lists share one entry.
    stages_by_messages = defaultdict(list)
    num_stages = len(staged[0].counts) if staged else 0
    for stage in range(num_stages):
        stages_by_messages[_repeat_messages(staged, stage)].append(stage)
    return {
        (): _repeat_messages(common),
        **{tuple(stages): messages for messages, stages in stages_by_messages.items()},
    }


def _repeat_messages(
    collectives: Iterable[_Collective], stage: int = 0
) -> tuple[Message, ...]:
    """Lists each message once per execution on `stage`."""
    return tuple(c.message for c in collectives for _ in range(c.counts[stage]))


def _find_collectives(
    jaxpr: core.Jaxpr,
    scope: str,
    num_runs: int,
    count_copies: _CopiesFn = lambda equation: 1,
) -> Iterator[_Collective]:
    """Yields the collectives of a jaxpr that runs `num_runs` times."""
    for equation in jaxpr.eqns:
        # Name stacks are relative to the enclosing jaxpr.
        path = f"{scope}/{equation.source_info.name_stack}"
        kind = HLO_NAMES.get(equation.primitive.name)
        num_own_runs = count_copies(equation) * num_runs
        if kind is not None:
            yield from _read_collective(equation, kind, path, num_own_runs)
        # `length` is the trip count of a `scan`.
        num_inner_runs = equation.params.get("length", 1) * num_own_runs
        for inner in iter_inner_jaxprs(equation):
            yield from _find_collectives(inner, path, num_inner_runs, count_copies)


def read_axes(equation: Any) -> tuple[str, ...]:
    """Returns the mesh axes that a collective equation spans."""
    # Reductions call this parameter `axes`, and other collectives `axis_name`.
    axis_names = equation.params.get("axes") or equation.params["axis_name"]
    return (axis_names,) if isinstance(axis_names, str) else tuple(axis_names)


def _read_collective(
    equation: Any, kind: CollectiveKind, scope: str, num_runs: int
) -> Iterator[_Collective]:
    """Yields one `_Collective` for each operand of a collective equation."""
    axes = read_axes(equation)
    name = parse_innermost_scope(scope)
    if name is None:
        raise AssertionError(
            f"a {kind} over {axes} in `{scope}` is outside every Diamond scope"
        )
    pairs = tuple(sorted(equation.params.get("perm", ())))
    # Inside a pipeline branch, the scope records how often each stage takes it.
    fractions = parse_branch_fractions(scope)
    counts = [int(num_runs * fraction) for fraction in fractions] or [num_runs]
    for operand in equation.invars:
        aval = operand.aval
        message = Message(kind, to_hlo_dtype(aval.dtype), int(aval.size), pairs=pairs)
        yield _Collective(name, axes, message, tuple(counts))
