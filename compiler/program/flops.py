"""Counts the operations of a step, for those who ask for them.

XLA lowers the gradient for this, which would take half of the time of planning.
"""

import math
from collections.abc import Mapping
from dataclasses import replace

import jax

from diamond.compiler.plan import Plan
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
