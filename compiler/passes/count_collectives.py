"""Counts the collectives in the forward and backward pass of one training step.

This predicts the traffic of parallelism strategies such as ZeRO or tensor parallelism
for the plan, the compiler's intermediate representation. Synchronization between
replicas is counted separately, in `route_exchanges`.

The per-device gradient computation is traced under `shard_map` on an abstract mesh, so
no devices are needed. Collectives are read from the jaxpr and multiplied by the trip
counts of enclosing scans. Pipeline stages do different work and are counted separately.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend import core
from jax.sharding import PartitionSpec

from diamond.compiler.compat import dce_jaxpr, iter_inner_jaxprs, make_abstract_mesh
from diamond.compiler.exchange.wire import to_hlo_dtype
from diamond.compiler.plan import (
    CollectiveKind,
    MeshAxis,
    Message,
    StrategyTraffic,
    TensorSpec,
    to_local_tensor,
)
from diamond.compiler.plan.scopes import parse_branch_fractions, parse_innermost_scope
from diamond.compiler.step.clip_and_accumulate import (
    clip_by_global_norm,
    find_param_sharding_axes,
)
from diamond.compiler.step.replica_gradient import shard_model
from diamond.compiler.step.task import Task
from diamond.compiler.step.xla_partition import find_partition
from diamond.dsl.vocabulary import Train

# Maps each JAX primitive to the HLO collective that it lowers to.
_HLO_NAMES: dict[str, CollectiveKind] = {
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
        axis: Mesh axis name, or `a x b` for a collective over several axes.
        message: Operation, dtype and size of the per-device operand.
        counts: Executions per step, with one entry per pipeline stage, or a single
            entry if all devices execute it equally often.
    """

    name: str
    axis: str
    message: Message
    counts: tuple[int, ...]


def count_collectives(
    axes: Sequence[MeshAxis],
    tensors: Sequence[TensorSpec],
    task: Task,
    param_shapes: Any,
    variables: Any,
    batch_shapes: Any,
    train: Train,
) -> tuple[StrategyTraffic, ...]:
    """Traces one step and returns its collectives, grouped by axis and scope.

    Args:
        axes: Mesh axes, outermost first.
        tensors: Global parameter specs with their shardings.
        task: Model and loss as pure functions.
        param_shapes: Pytree of one device's parameter shapes, as stored between steps.
        variables: Shapes of non-trainable model state, such as batch statistics.
        batch_shapes: Shapes of one device's batch shard.
        train: Supplies accumulation, rematerialization, precision, clipping and seed.

    Raises:
        ValueError: If XLA partitions the model but the loss needs explicit collectives.
    """
    communicating_axes = [axis for axis in axes if axis.size > 1]
    if task.weighted_loss is None and task.variables is None and not task.gathers_batch:
        # Replicas only communicate inside the loss to sum loss weights, compute batch
        # statistics or gather examples. This task does none of these.
        communicating_axes = [
            axis for axis in communicating_axes if not axis.holds_replicas
        ]
    if not communicating_axes:
        return ()
    clip_collectives = []
    # The global norm of sharded gradients needs an extra reduction.
    if train.clip is not None:
        sizes = {axis.name: axis.size for axis in axes}
        shard_shapes = [
            jax.ShapeDtypeStruct(to_local_tensor(tensor, sizes).shape, tensor.dtype)
            for tensor in tensors
        ]
        clip = functools.partial(
            clip_by_global_norm,
            sharding_axes=find_param_sharding_axes(axes, tensors),
            max_norm=train.clip,
        )
        clip_collectives = _trace_collectives(axes, clip, shard_shapes)
    partition = find_partition(axes, tensors, task)
    if partition is not None:
        # XLA's SPMD partitioner inserts the collectives during compilation, so there is
        # nothing to count here, and the loss cannot contain explicit collectives.
        cause = f"`tensor over {partition.axis}` shards a user-defined model with"
        if task.weighted_loss is not None:
            raise ValueError(
                f"{cause} XLA's partitioner, which cannot sum the weights of a "
                "`diamond.Mean`: return a mean over examples, or use `zero`"
            )
        if task.gathers_batch:
            raise ValueError(
                f"{cause} XLA's partitioner, which does not support "
                "`diamond.gather_batch`: use `zero`"
            )
        placeholder = StrategyTraffic(
            partition.name, partition.axis, (), by_partitioner=True
        )
        return (placeholder, *_group_traffic(axes, clip_collectives))
    model = shard_model(
        axes, tensors, task, train.accumulate, train.remat, train.precision, train.seed
    )

    def step(params: Any, variables: Any, batch: Any) -> Any:
        """Runs the parts of a training step that communicate within a replica."""
        loss, gradients, variables = model.value_and_grad(
            params, variables, None, batch
        )
        gradients, residuals = model.reduce_compressed(
            gradients, model.init_residuals(params)
        )
        # The optimizer sends nothing and is skipped, but gathering the updated shards
        # afterwards (ZeRO stages 1 and 2) must be counted.
        updated = model.to_stored(model.to_owned(params))
        # Omit unread gradients so that DCE removes their collectives, as XLA will.
        pairs = zip(jax.tree.leaves(gradients), tensors, strict=True)
        used = [gradient for gradient, tensor in pairs if tensor.needs_gradient]
        return loss, used, residuals, updated, variables

    collectives = _trace_collectives(axes, step, param_shapes, variables, batch_shapes)
    return _group_traffic(axes, collectives + clip_collectives)


def _trace_collectives(
    axes: Sequence[MeshAxis], function: Callable[..., Any], *args: Any
) -> list[_Collective]:
    """Traces `function` on per-device shapes and returns its live collectives."""
    mesh = make_abstract_mesh({axis.name: axis.size for axis in axes})
    # `args` already have per-device shapes, which replicated specs leave unchanged.
    mapped = jax.shard_map(
        function,
        mesh=mesh,
        in_specs=PartitionSpec(),
        out_specs=PartitionSpec(),
        check_vma=False,
    )
    traced = jax.make_jaxpr(mapped)(*args)
    # XLA eliminates collectives with unused results, so they must not be counted.
    live_jaxpr, _ = dce_jaxpr(traced.jaxpr, [True] * len(traced.jaxpr.outvars))
    return list(_find_collectives(live_jaxpr, scope="", count=1))


def _group_traffic(
    axes: Sequence[MeshAxis], collectives: list[_Collective]
) -> tuple[StrategyTraffic, ...]:
    """Groups collectives by axis and scope name, outermost axis first."""
    traffic = []
    order = {axis.name: index for index, axis in enumerate(axes)}
    keys = dict.fromkeys((c.axis, c.name) for c in collectives)
    for axis, name in sorted(keys, key=lambda key: order[key[0].split(" x ")[0]]):
        group = [c for c in collectives if (c.axis, c.name) == (axis, name)]
        common_messages = _repeat_messages(c for c in group if len(c.counts) == 1)
        if common_messages:
            traffic.append(StrategyTraffic(name, axis, common_messages))
        # Pipeline stages with identical message lists share one entry.
        by_stage = [c for c in group if len(c.counts) > 1]
        stages_by_messages: dict[tuple[Message, ...], list[int]] = {}
        num_stages = len(by_stage[0].counts) if by_stage else 0
        for stage in range(num_stages):
            messages = _repeat_messages(by_stage, stage)
            stages_by_messages.setdefault(messages, []).append(stage)
        traffic += [
            StrategyTraffic(name, axis, messages, tuple(stage_ids))
            for messages, stage_ids in stages_by_messages.items()
            if messages
        ]
    return tuple(traffic)


def _repeat_messages(
    collectives: Iterable[_Collective], stage: int = 0
) -> tuple[Message, ...]:
    """Lists each message once per execution on `stage`."""
    return tuple(c.message for c in collectives for _ in range(c.counts[stage]))


def _find_collectives(
    jaxpr: core.Jaxpr, scope: str, count: int
) -> Iterator[_Collective]:
    """Recursively yields the collectives of a jaxpr that runs `count` times a step."""
    for equation in jaxpr.eqns:
        # Name stacks are relative to the enclosing jaxpr.
        path = f"{scope}/{equation.source_info.name_stack}"
        kind = _HLO_NAMES.get(equation.primitive.name)
        if kind is not None:
            yield from _read_collective(equation, kind, path, count)
        # `length` is the trip count of a `scan`.
        inner_count = equation.params.get("length", 1) * count
        for inner in iter_inner_jaxprs(equation):
            yield from _find_collectives(inner, path, inner_count)


def _read_collective(
    equation: Any, kind: CollectiveKind, scope: str, count: int
) -> Iterator[_Collective]:
    """Yields one `_Collective` for each operand of a collective equation."""
    # Reductions call this parameter `axes`, and other collectives `axis_name`.
    axis_names = equation.params.get("axes") or equation.params["axis_name"]
    axes = (axis_names,) if isinstance(axis_names, str) else tuple(axis_names)
    name = parse_innermost_scope(scope)
    if name is None:
        raise AssertionError(
            f"a {kind} over {axes} in `{scope}` is outside every Diamond scope"
        )
    pairs = tuple(sorted(equation.params.get("perm", ())))
    # Inside a pipeline branch, the scope records how often each stage takes it.
    fractions = parse_branch_fractions(scope)
    counts = [int(count * fraction) for fraction in fractions] if fractions else [count]
    for operand in equation.invars:
        aval = operand.aval
        message = Message(kind, to_hlo_dtype(aval.dtype), int(aval.size), pairs=pairs)
        yield _Collective(name, " x ".join(axes), message, tuple(counts))
