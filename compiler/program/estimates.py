"""Adds FLOP and activation-memory estimates to a plan.

The plan (the compiler's intermediate representation) already lists communication and
state sizes. These two estimates are added only on request, for example by
`Program.explain`, because they are slow: lowering the gradient for the FLOP count alone
roughly doubles planning time. Both work on shapes and need no device mesh.
"""

import math
from dataclasses import replace

import jax

from diamond.compiler.compat import dce_jaxpr, make_abstract_mesh
from diamond.compiler.exchange.redundancy.coded import repeat_shapes
from diamond.compiler.plan import ON_HOST, TEMPORARIES, MemoryItem, Plan
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.liveness import (
    count_device_bytes,
    count_host_bytes,
    estimate_peak_bytes,
)
from diamond.compiler.step.context import make_context
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.task import BatchShapes, Task


def add_flops(plan: Plan, task: Task, batch_shapes: BatchShapes) -> Plan:
    """Sets `plan.flops` to the cost of the loss and gradient of one batch shard.

    The count is XLA's cost analysis of the unsharded model before optimization, or None
    if the backend provides no analysis.

    Args:
        plan: Plan that determines how the batch is sharded.
        task: The model and loss to analyze.
        batch_shapes: Shapes and dtypes of a global batch.
    """
    num_token_shards = math.prod(axis.size for axis in plan.axes if axis.splits_tokens)
    # Gradient coding processes every example `plan.repeats` times.
    local_batch = {}
    for name, x in batch_shapes.items():
        num_examples = plan.repeats * x.shape[0] // plan.num_batch_shards
        local_batch[name] = jax.ShapeDtypeStruct((num_examples, *x.shape[1:]), x.dtype)
    params = task.abstract_params()
    lowered = jax.jit(jax.value_and_grad(task.loss)).lower(params, local_batch)
    cost = lowered.cost_analysis()
    # Attention spans the full sequence, so divide the result and not the input shape.
    flops = None if cost is None else float(cost["flops"]) / num_token_shards
    return replace(plan, flops=flops)


def add_activation_memory(plan: Plan, task: Task, batch_shapes: BatchShapes) -> Plan:
    """Appends the peak per-device bytes of temporaries to `plan.memory`.

    Activations that `remat = offload` stores on the host get a separate entry. If XLA's
    partitioner shards the model, the jaxpr does not show the local shapes and the plan
    is returned unchanged. The arguments are the same as for `add_flops`.
    """
    if any(traffic.by_partitioner for traffic in plan.traffic):
        return plan
    # A plan without a mesh runs on one device, under a placeholder axis.
    sizes = {a.name: a.size for a in plan.axes} if plan.axes else {"device": 1}
    lowering = Lowering(make_context(plan, task, make_abstract_mesh(sizes)))
    state = lowering.abstract_state()
    batch = repeat_shapes(plan.axes, batch_shapes)
    # Take the step with the most exchanges as the worst case.
    due = max(list_step_variants(plan), key=len)
    jaxpr = jax.make_jaxpr(lowering.make_step(due))(state, batch).jaxpr
    jaxpr, _ = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=True)
    # The state is donated. Its leaves come first in both the inputs and the outputs.
    num_leaves = len(jax.tree.leaves(state))
    aliases = list(zip(jaxpr.outvars[:num_leaves], jaxpr.invars, strict=False))

    # The peak includes the gradients, which the plan already lists.
    peak_bytes = estimate_peak_bytes(jaxpr, aliases, count_device_bytes)
    grad_bytes = sum(item.bytes for item in plan.memory if item.name == "gradients")
    items = [MemoryItem(TEMPORARIES, max(0, peak_bytes - grad_bytes))]
    if plan.remat == "offload":
        offloaded_bytes = estimate_peak_bytes(jaxpr, aliases, count_host_bytes)
        if offloaded_bytes:
            items.append(MemoryItem(ON_HOST, offloaded_bytes))
    return replace(plan, memory=(*plan.memory, *items))
