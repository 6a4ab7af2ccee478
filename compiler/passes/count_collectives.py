"""Counts the collectives by which devices compute with one copy of the model.

One device's gradient is traced over an abstract mesh, and the collectives in its jaxpr
are counted, those in a loop once for each iteration. In a pipeline they are counted
stage by stage, since stages do different work.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend import core
from jax.sharding import PartitionSpec

from diamond.compiler.compat import dce_jaxpr, inner_jaxprs, make_abstract_mesh
from diamond.compiler.exchange.wire import hlo_dtype
from diamond.compiler.plan import (
    CollectiveKind,
    MeshAxis,
    Message,
    StrategyTraffic,
    TensorSpec,
    local_tensor,
)
from diamond.compiler.plan.scopes import parse_branch_fractions, parse_innermost_scope
from diamond.compiler.step.clip_and_accumulate import (
    clip_by_global_norm,
    find_sharded_parameters,
)
from diamond.compiler.step.replica_gradient import shard_model
from diamond.compiler.step.task import Task
from diamond.compiler.step.xla_partition import find_partition
from diamond.dsl.vocabulary import Train

_KINDS: dict[str, CollectiveKind] = {
    "psum": "all-reduce",
    "psum_invariant": "all-reduce",
    "pmax": "all-reduce",
    "all_gather": "all-gather",
    "reduce_scatter": "reduce-scatter",
    "all_to_all": "all-to-all",
    "ppermute": "collective-permute",
}


class _Collective(NamedTuple):
    """One collective of the traced step.

    Attributes:
        name: Name of the traffic that it belongs to.
        axis: The mesh axis that it crosses; `a x b` where it crosses several.
        message: The device's operand.
        counts: How often a device runs it: one number, or one a pipeline stage.
    """

    name: str
    axis: str
    message: Message
    counts: tuple[int, ...]


def count_collectives(
    axes: Sequence[MeshAxis],
    tensors: Sequence[TensorSpec],
    task: Task,
    kept: Any,
    variables: Any,
    share: Any,
    train: Train,
) -> tuple[StrategyTraffic, ...]:
    """Returns what the strategies of the axes send in a step.

    Args:
        axes: The mesh.
        tensors: The parameters, with their cuts.
        task: What is trained.
        kept: Shapes of one device's parameters, as they are kept between steps.
        variables: Shapes of the model's other variables.
        share: Shapes of one device's share of a batch.
        train: Microbatches, recomputation, precision, clipping and seed.
    """
    sharing = [axis for axis in axes if axis.size > 1]
    is_local = task.weighted_loss is None and task.variables is None
    if is_local and not task.gathered:
        # Else replicas add up the weight of the loss, take batch statistics, or compare
        # their examples.
        sharing = [axis for axis in sharing if not axis.holds_replicas]
    if not sharing:
        return ()
    clipping = []
    if train.clip is not None:
        sizes = {axis.name: axis.size for axis in axes}
        owned = [
            jax.ShapeDtypeStruct(local_tensor(tensor, sizes).shape, tensor.dtype)
            for tensor in tensors
        ]
        clip = functools.partial(
            clip_by_global_norm,
            sharding_axes=find_sharded_parameters(axes, tensors),
            max_norm=train.clip,
        )
        clipping = _trace_collectives(axes, clip, owned)
    partition = find_partition(axes, tensors, task)
    if partition is not None and task.weighted_loss is not None:
        raise ValueError(
            f"`tensor over {partition.axis}` leaves the loss of your own model to "
            "XLA's partitioner, which adds up no weights of a `diamond.Mean`: return a "
            "mean over examples, or use `zero`"
        )
    if partition is not None and task.gathered:
        raise ValueError(
            f"`tensor over {partition.axis}` leaves the loss of your own model to "
            "XLA's partitioner, in which `diamond.gather_batch` cannot gather: use "
            "`zero`"
        )
    if partition is not None:
        unknown = StrategyTraffic(
            partition.name, partition.axis, (), by_partitioner=True
        )
        return (unknown, *_group_traffic(axes, clipping))
    settings = (train.accumulate, train.remat, train.precision, train.seed)
    model = shard_model(axes, tensors, task, *settings)

    def step(params: Any, variables: Any, batch: Any) -> Any:
        result = model.value_and_grad(params, variables, None, batch)
        loss, gradients, variables = result
        gradients, residuals = model.reduce_compressed(
            gradients, model.init_residuals(params)
        )
        updated = model.to_stored(model.to_owned(params))
        used = [
            gradient
            for gradient, tensor in zip(
                jax.tree.leaves(gradients), tensors, strict=True
            )
            if tensor.needs_gradient
        ]
        return loss, used, residuals, updated, variables

    collectives = _trace_collectives(axes, step, kept, variables, share)
    return _group_traffic(axes, collectives + clipping)


def _trace_collectives(
    axes: Sequence[MeshAxis], function: Callable[..., Any], *args: Any
) -> list[_Collective]:
    """Traces what one device does, and returns its collectives."""
    mesh = make_abstract_mesh({axis.name: axis.size for axis in axes})
    mapped = jax.shard_map(
        function,
        mesh=mesh,
        in_specs=PartitionSpec(),
        out_specs=PartitionSpec(),
        check_vma=False,
    )
    traced = jax.make_jaxpr(mapped)(*args)
    # XLA drops results that are not used, and their collectives; a jaxpr has them.
    used, _ = dce_jaxpr(traced.jaxpr, [True] * len(traced.jaxpr.outvars))
    return list(_find_collectives(used, "", 1))


def _group_traffic(
    axes: Sequence[MeshAxis], collectives: list[_Collective]
) -> tuple[StrategyTraffic, ...]:
    """Groups collectives by axis and name, and in a pipeline by equal stages."""
    traffic = []
    order = {axis.name: index for index, axis in enumerate(axes)}
    keys = dict.fromkeys((c.axis, c.name) for c in collectives)
    for axis, name in sorted(keys, key=lambda key: order[key[0].split(" x ")[0]]):
        group = [c for c in collectives if (c.axis, c.name) == (axis, name)]
        everywhere = _repeat_messages(c for c in group if len(c.counts) == 1)
        if everywhere:
            traffic.append(StrategyTraffic(name, axis, everywhere))
        by_stage = [c for c in group if len(c.counts) > 1]
        stages: dict[tuple[Message, ...], list[int]] = {}
        for stage in range(len(by_stage[0].counts) if by_stage else 0):
            stages.setdefault(_repeat_messages(by_stage, stage), []).append(stage)
        traffic += [
            StrategyTraffic(name, axis, messages, tuple(alike))
            for messages, alike in stages.items()
            if messages
        ]
    return tuple(traffic)


def _repeat_messages(
    collectives: Iterable[_Collective], stage: int = 0
) -> tuple[Message, ...]:
    return tuple(c.message for c in collectives for _ in range(c.counts[stage]))


def _find_collectives(
    jaxpr: core.Jaxpr, scope: str, count: int
) -> Iterator[_Collective]:
    for equation in jaxpr.eqns:
        path = f"{scope}/{equation.source_info.name_stack}"
        kind = _KINDS.get(equation.primitive.name)
        if kind is not None:
            yield from _read_collective(equation, kind, path, count)
        inner_count = equation.params.get("length", 1) * count
        for inner in inner_jaxprs(equation):
            yield from _find_collectives(inner, path, inner_count)


def _read_collective(
    equation: Any, kind: CollectiveKind, scope: str, count: int
) -> Iterator[_Collective]:
    axis_names = equation.params.get("axes") or equation.params["axis_name"]
    axes = (axis_names,) if isinstance(axis_names, str) else tuple(axis_names)
    name = parse_innermost_scope(scope)
    if name is None:
        raise AssertionError(f"a {kind} over {axes} in `{scope}` has no place in plans")
    pairs = tuple(sorted(equation.params.get("perm", ())))
    for operand in equation.invars:
        aval = operand.aval
        message = Message(kind, hlo_dtype(aval.dtype), int(aval.size), pairs=pairs)
        # Stages take a branch at different ticks, and thus not equally often.
        by_stage = tuple(int(count * share) for share in parse_branch_fractions(scope))
        yield _Collective(name, " x ".join(axes), message, by_stage or (count,))
