"""Weighted losses: a sum over the batch, divided by the batch's weight.

    L = sum_i S_i / W,  W = sum_i W_i

over the K parts i of a batch: the shares of devices, and their microbatches. A part
knows only its own S_i and W_i. So W is added up first, and the loss of a part is

    L_i = K S_i / W

The mean of these over the parts is L, so that their gradients are averaged like those
of any other loss.

Cost: an all-gather of one number over each axis whose copies are equal after each step,
or whose members share the examples or tokens of one copy. Along the other axes a copy
divides by what its own share weighs.
Special cases: K = 1 is the quotient itself. A batch of weight 0 has the loss 0.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.task import Batch, Params, Task, split_aux

WEIGHT = "weight"
# K/W, once for each example, so that it is cut into microbatches with the batch.
_FACTOR = "diamond.factor"


def divide_by_weight(task: Task) -> Task:
    """Turns a task whose loss returns a `Mean` into one whose loss is its quotient."""
    weighted_loss: Callable[..., Any] = task.loss

    def loss(params: Params, batch: Batch) -> jax.Array:
        total, weight = weighted_loss(params, batch)
        quotient: jax.Array = total / jnp.where(weight == 0, 1, weight)
        return quotient

    return task._replace(loss=loss, weighted_loss=weighted_loss)


def make_part_loss(
    weighted_loss: Callable[[Params, Batch], Any],
) -> Callable[[Params, Batch], Any]:
    """Returns L_i as a function of a part of a batch from `add_weight_factor`."""

    def loss(params: Params, batch: Batch) -> Any:
        factor, examples = pop_weight_factor(batch)
        mean, aux = split_aux(weighted_loss(params, examples))
        return mean.sum * factor, aux

    return loss


def pop_weight_factor(batch: Batch) -> tuple[jax.Array, Batch]:
    """Returns K/W of a part of a batch, and the part without it."""
    examples = dict(batch)
    return examples.pop(_FACTOR)[0], examples


def add_weight_factor(
    batch: Batch, axes: Sequence[MeshAxis], task: Task, microbatches: int
) -> Batch:
    """Adds K/W to a share of a batch, for the loss of `make_part_loss`.

    Args:
        batch: This device's share.
        axes: The mesh.
        task: What is trained, with a weighted loss.
        microbatches: Parts of its share that a device takes one after another.
    """
    weight, parts = compute_batch_weight(task, batch), microbatches
    for axis in reversed(axes):
        # Copies along a loose axis train independently, each with its own share's
        # weight.
        is_part = axis.splits_tokens or (axis.splits_batch and not axis.is_loose)
        if is_part and axis.size > 1:
            with jax.named_scope(f"{SCOPE}{axis.name}.{WEIGHT}"):
                weight = jnp.sum(mesh_wire(axis.name, axis.size).all_gather(weight))
            parts *= axis.size
    factor = parts / jnp.where(weight == 0, 1, weight)
    num = len(next(iter(batch.values())))
    return {**batch, _FACTOR: jnp.full(num, factor)}


def compute_batch_weight(task: Task, batch: Batch) -> jax.Array:
    """Returns the weight of a batch, which does not depend on the parameters."""
    assert task.weighted_loss is not None
    shapes: Any = jax.eval_shape(task.init, jax.eval_shape(lambda: jax.random.key(0)))
    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), shapes)
    mean = task.weighted_loss(zeros, batch)
    return mean.weight.astype(mean.sum.dtype)
