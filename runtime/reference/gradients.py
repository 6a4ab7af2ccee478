"""Differentiates the loss of every model replica (member) in the reference engine.

Each member trains on one shard of the global batch. Expert routing, ZeRO's codec and
stateful layers act on each device's *part* of that shard, so the parts are
differentiated separately, and the engine reduces them afterwards.
"""

from collections.abc import Sequence

import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.reference import batches
from diamond.runtime.reference.batches import Batch
from diamond.runtime.reference.coded import assign_batch_shards
from diamond.runtime.reference.jax_ops import jit_value_and_grad
from diamond.runtime.reference.model_variables import (
    LossAndGradient,
    differentiate_jointly,
)
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Tree, flatten
from diamond.runtime.reference.weighted_loss import compute_loss_scales, select_loss_sum


def differentiate_parts(
    scheme: Scheme,
    task: Task,
    axes: Sequence[ReplicaAxis],
    params: Sequence[Tree],
    variables: tuple[Tree, ...],
    batch: Batch,
) -> tuple[list[list[LossAndGradient]], tuple[Tree, ...]]:
    """Computes the loss and gradient of every part of the global batch.

    Args:
        scheme: The user's declaration of the mesh and its parallelism strategies.
        task: The model and loss as pure functions.
        axes: Replica axes, outermost first.
        params: Each member's parameters to differentiate at.
        variables: Each member's non-parameter state. Empty for a stateless model.
        batch: The global batch.

    Returns:
        Losses and gradients indexed `[member][part]`, and each member's variables for
        the next step. A member's loss is the mean over its parts.
    """
    if variables:
        batch = batches.add_example_indices(batch)
    shards = assign_batch_shards(batch, axes)
    num_parts = batches.count_batch_parts(scheme, has_variables=bool(variables))
    parts = [batches.split_batch(shard, num_parts) for shard in shards]
    if variables:
        order = batches.order_microbatches(scheme)
        losses_per_member = num_parts * len(order)
        results, variables = differentiate_jointly(
            task, axes, params, variables, parts, order
        )
    else:
        losses_per_member = num_parts
        results = [
            [_differentiate_part(scheme, task, x, part) for part in member_parts]
            for x, member_parts in zip(params, parts, strict=True)
        ]
    if task.weighted_loss is None:
        return results, variables

    for member, scale in enumerate(compute_loss_scales(task, axes, params[0], shards)):
        # A weighted loss is a sum, so cancel the means over microbatches and parts.
        scale *= losses_per_member
        results[member] = [
            LossAndGradient(loss * scale, grad * scale)
            for loss, grad in results[member]
        ]
    return results, variables


def _differentiate_part(
    scheme: Scheme, task: Task, params: Tree, part: Batch
) -> LossAndGradient:
    """Differentiates a stateless model. A weighted loss is left unnormalized."""
    routing_groups = batches.find_routing_groups(scheme, part)
    if task.weighted_loss is not None:
        value_and_grad = jit_value_and_grad(select_loss_sum(task.weighted_loss))
    elif routing_groups is not None:
        value_and_grad = jit_value_and_grad(task.routed_loss, routing_groups)
    else:
        value_and_grad = jit_value_and_grad(task.loss)
    loss, grad = value_and_grad(params, part)
    return LossAndGradient(np.asarray(loss), flatten(grad))
