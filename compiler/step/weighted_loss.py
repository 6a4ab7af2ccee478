"""Normalizes weighted losses by the weight of the global batch.

A masked or class-weighted loss is a ratio of sums, so averaging per-device ratios would
give the wrong result. Let part i of K (one microbatch on one device) have the weighted
loss sum S_i and the weight W_i. The desired loss is

    L = sum_i S_i / W,  W = sum_i W_i

The training step therefore reduces W first, and gives each part the loss

    L_i = K S_i / W

whose plain mean is L. Gradients can then be averaged as for any other loss.

Cost: an all-gather of one scalar over each mesh axis that splits the examples or tokens
of one synchronously trained model. A batch of weight 0 has loss 0.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.task import Batch, Params, Task

# Metric key of the weights, and suffix of the named scope of their all-gather.
WEIGHT = "weight"
# Batch key of K/W. It is repeated per example, so microbatching splits it like data.
_FACTOR_KEY = "diamond.factor"


def with_weighted_loss(task: Task) -> Task:
    """Moves a task's `Mean`-valued loss to `weighted_loss` and makes `loss` scalar."""
    weighted_loss: Callable[..., Any] = task.loss

    def loss(params: Params, batch: Batch) -> jax.Array:
        total, weight = weighted_loss(params, batch)
        quotient: jax.Array = total / jnp.where(weight == 0, 1, weight)
        return quotient

    return task._replace(loss=loss, weighted_loss=weighted_loss)


def pop_weight_factor(batch: Batch) -> tuple[jax.Array, Batch]:
    """Splits a batch from `add_weight_factor` into the scalar K/W and the data."""
    examples = dict(batch)
    return examples.pop(_FACTOR_KEY)[0], examples


def add_weight_factor(
    batch: Batch, axes: Sequence[MeshAxis], task: Task, num_microbatches: int
) -> Batch:
    """Returns the batch with the factor K/W attached. Must run inside `shard_map`.

    Args:
        batch: This device's shard of the batch.
        axes: Mesh axes, outermost first.
        task: A task whose `weighted_loss` is set.
        num_microbatches: Number of microbatches that each device splits its shard into.
    """
    assert task.weighted_loss is not None
    # The weight does not depend on the parameters, so zeros will do. XLA removes the
    # unused forward pass.
    zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), task.abstract_params())
    mean = task.weighted_loss(zeros, batch)
    weight = mean.weight.astype(mean.sum.dtype)
    num_parts = num_microbatches
    for axis in reversed(axes):
        # Replicas along a loose axis (e.g. local SGD) train independently, so each
        # normalizes by the weight of its local batch.
        splits_loss = axis.splits_tokens or (axis.splits_batch and not axis.is_loose)
        if splits_loss and axis.size > 1:
            with jax.named_scope(f"{SCOPE}{axis.name}.{WEIGHT}"):
                weight = jnp.sum(mesh_wire(axis.name, axis.size).all_gather(weight))
            num_parts *= axis.size
    factor = num_parts / jnp.where(weight == 0, 1, weight)
    batch_size = len(next(iter(batch.values())))
    return {**batch, _FACTOR_KEY: jnp.full(batch_size, factor)}
