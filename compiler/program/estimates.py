"""Estimates the memory of activations and temporaries during a step."""

import math
from collections.abc import Mapping
from dataclasses import replace

import jax

from diamond.compiler.compat import dce_jaxpr, make_abstract_mesh
from diamond.compiler.exchange.redundancy.coded import repeat_shapes
from diamond.compiler.plan import ON_HOST, TEMPORARIES, MemoryItem, Plan
from diamond.compiler.plan.plan import distinct_due_exchanges
from diamond.compiler.program.liveness import (
    device_bytes,
    estimate_peak_bytes,
    host_bytes,
)
from diamond.compiler.step.context import make_context
from diamond.compiler.step.lower import lower
from diamond.compiler.step.task import Task


def add_flops(
    plan: Plan, task: Task, batch_shapes: Mapping[str, jax.ShapeDtypeStruct]
) -> Plan:
    """Adds the operations of one device's loss and gradient, before optimization.

    Args:
        plan: The plan.
        task: What is trained.
        batch_shapes: Shapes of a global batch.
    """
    members = math.prod(axis.size for axis in plan.axes if axis.splits_batch)
    parts = math.prod(axis.size for axis in plan.axes if axis.splits_tokens)
    share = {
        name: jax.ShapeDtypeStruct(
            (plan.repeats * shape.shape[0] // members, *shape.shape[1:]), shape.dtype
        )
        for name, shape in batch_shapes.items()
    }
    params = jax.eval_shape(task.init, jax.eval_shape(lambda: jax.random.key(0)))
    lowered = jax.jit(jax.value_and_grad(task.loss)).lower(params, share)
    cost = lowered.cost_analysis()
    return replace(plan, flops=None if cost is None else float(cost["flops"]) / parts)


def add_activation_memory(
    plan: Plan, task: Task, batch_shapes: Mapping[str, jax.ShapeDtypeStruct]
) -> Plan:
    """Adds an estimate of activations and temporaries to a plan's memory.

    Traces the step with the most exchanges; no device is needed. Activations that
    `remat = offload` keeps in host memory are listed separately.
    """
    if any(traffic.by_partitioner for traffic in plan.traffic):
        return plan  # the traced step does not show how XLA partitions layers
    peak, offloaded = _estimate_peaks(plan, task, batch_shapes)
    # The peak includes the gradients, which the plan lists already.
    gradients = sum(item.bytes for item in plan.memory if item.name == "gradients")
    items = [MemoryItem(TEMPORARIES, max(0, peak - gradients))]
    if offloaded:
        items.append(MemoryItem(ON_HOST, offloaded))
    return replace(plan, memory=(*plan.memory, *items))


def _estimate_peaks(
    plan: Plan, task: Task, batch_shapes: Mapping[str, jax.ShapeDtypeStruct]
) -> tuple[int, int]:
    """Returns the peak bytes in a device's memory, and in its host's."""
    mesh = make_abstract_mesh(
        {axis.name: axis.size for axis in plan.axes} or {"device": 1}
    )
    lowering = lower(make_context(plan, task, mesh))
    arrays = lowering.shapes()
    due = max(distinct_due_exchanges(plan), key=len)
    batch = repeat_shapes(plan.axes, batch_shapes)
    traced = jax.make_jaxpr(lowering.step(due))(arrays, batch)
    outs = len(traced.jaxpr.outvars)
    used, _ = dce_jaxpr(traced.jaxpr, [True] * outs, instantiate=True)
    states = len(jax.tree.leaves(arrays))
    pairs = list(zip(used.outvars[:states], used.invars, strict=False))
    offloads = plan.remat == "offload"
    return (
        estimate_peak_bytes(used, pairs, device_bytes),
        estimate_peak_bytes(used, pairs, host_bytes) if offloads else 0,
    )
