"""Counts the bytes that a stage on its own host sends, without using any device."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.actors.stages.cut import StagePart, find_holders
from diamond.compiler.actors.stages.passes import StagePasses
from diamond.compiler.actors.stages.program import plan_stage
from diamond.compiler.backend.compat import make_abstract_mesh
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.plan import Plan
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline


def count_stage_bytes(
    hosted: HostedPipeline,
    task: Task,
    batch_shapes: BatchShapes,
    parts: Sequence[StagePart],
    stage: int,
) -> dict[str, float]:
    """Returns the bytes that a stage sends in a step, over each axis of hosts.

    They are those of all its devices, as a mean over the steps, without any headers.
    """
    part = parts[stage]
    _, own, plan = plan_stage(hosted, task, batch_shapes, part)
    context = make_context(plan, own, make_abstract_mesh(plan.mesh_shape))
    passes = StagePasses(context, task, hosted, part)
    batches = trace_microbatches(context, passes, batch_shapes, part)
    (_, answer), (sent, _) = passes.trace_ends(batches)
    # The abstract mesh has the devices of all replicas.
    total = count_bytes((sent, answer)) * plan.accumulate / hosted.num_replicas
    total += count_shared_bytes(hosted, plan, passes, parts, stage)
    by_axis = {hosted.axis.name: total}
    if hosted.num_replicas > 1:
        name = hosted.axes[0].name
        by_axis = {name: plan.wire_bytes()[name] * hosted.num_host_devices, **by_axis}
    return by_axis


def trace_microbatches(
    context: StepContext,
    passes: StagePasses,
    batch_shapes: BatchShapes,
    part: StagePart,
) -> Any:
    """Returns the shapes of a step's microbatches, the same for all stages."""
    specs, shapes = context.specs, dict(batch_shapes)
    in_specs = (specs.for_batch(shapes),)
    # A weighted loss calls the model here, and equal blocks do not change any shape.
    settings = LoopSettings(replace_blocks=None if part.form else lambda _, x: x)
    body = configure_loop(settings)(passes.split_batch)
    split = context.shard_map(body, in_specs, specs.per_device)
    return jax.eval_shape(split, shapes)


def count_shared_bytes(
    hosted: HostedPipeline,
    plan: Plan,
    passes: StagePasses,
    parts: Sequence[StagePart],
    stage: int,
) -> int:
    """Returns what a stage sends in a step for parameters that others train as well."""
    holders, total = find_holders(parts), 0
    for tensor, summed in zip(plan.tensors, passes.summed, strict=True):
        if tensor.path in holders and tensor.needs_gradient:
            # The owner sends the parameter, and the others each device's gradient.
            owner, *others = holders[tensor.path]
            count = summed.elements * hosted.num_host_devices
            if stage == owner:
                count = tensor.elements * (len(others) if hosted.is_direct else 1)
            total += count * np.dtype(tensor.dtype).itemsize
    return total
