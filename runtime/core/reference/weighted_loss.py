"""Normalizes weighted losses across model replicas in the reference engine.

A masked or class-weighted loss returns a sum S_i and a total weight W_i for the batch
shard of member (replica) i. Averaging S_i / W_i would make the result depend on how the
batch is sharded. Instead, with M the members that stay identical to member i,

    W   = sum_(j in M) W_j
    L_i = |M| S_i / W

The mean of L_i over M is then the weighted mean over all their examples, and the same
holds for the gradients. A loss of several terms has an S_i and a W_i for each.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import PENALTY, Mean, Task, split_aux
from diamond.runtime.core.reference.batches import Batch, count_examples
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Array, Tree

# Batch key of the factor that turns a sum into L_i, repeated for every example.
SCALES = "diamond.scales"


def add_loss_scales(
    task: Task,
    axes: Sequence[ReplicaAxis],
    params: Tree,
    shards: Sequence[Batch],
    num_losses: int,
    key: str = SCALES,
) -> list[Batch]:
    """Returns the shards, each with the factors that `normalize` needs.

    Args:
        task: The model and loss as pure functions. `task.weighted_loss` must be set.
        axes: Replica axes, outermost first.
        params: Any member's parameters, since weights depend only on the batch.
        shards: Each member's examples, in row-major order over `axes`.
        num_losses: Into how many parts a member splits its shard. It averages their
            losses, whereas S_i is their sum.
        key: The name of the factors in the batch, if the loss applies them itself.
    """
    compute_weight = _jit_weight(task.weighted_loss)
    weights = [compute_weight(params, shard) for shard in shards]
    scales = num_losses * compute_scales(axes, weights)
    return [
        {**shard, key: np.stack([scale] * count_examples(shard))}
        for shard, scale in zip(shards, scales, strict=True)
    ]


def compute_scales(axes: Sequence[ReplicaAxis], weights: Sequence[Any]) -> Array:
    """Returns |M| / W as `[members, terms]`, given each member's W_i. 0 if W is 0."""
    grid = np.array(weights, float).reshape([*(axis.size for axis in axes), -1])
    # Members along a loose axis train independently, so they do not pool weights.
    pooled_axes = tuple(axis.index for axis in axes if not axis.is_loose)
    means = np.broadcast_to(grid.mean(axis=pooled_axes, keepdims=True), grid.shape)
    scales: Array = np.divide(1, means, out=np.zeros(grid.shape), where=means != 0)
    return scales.reshape(len(weights), -1)


def normalize(loss: Callable[[Batch], Any], batch: Batch) -> tuple[jax.Array, Any]:
    """Returns a scalar loss and the second result of `loss(batch)`, whichever it is."""
    examples = {name: x for name, x in batch.items() if name != SCALES}
    output, rest = loss(examples)
    value, aux = split_aux(output)
    if isinstance(value, Mean):
        value = (value.sum * batch[SCALES][0].astype(value.sum.dtype)).sum()
        value += aux.get(PENALTY, 0)
    return value, rest


# Both are cached because `jit` recompiles for every new function object.
@functools.lru_cache(maxsize=32)
def make_scalar_loss(loss: Callable[..., Mean]) -> Callable[..., jax.Array]:
    """Wraps a stateless loss, also for batches from `add_loss_scales`."""
    return lambda params, batch: normalize(lambda b: (loss(params, b), None), batch)[0]


@functools.lru_cache(maxsize=32)
def _jit_weight(loss: Callable[..., Mean]) -> Callable[..., jax.Array]:
    return jax.jit(lambda params, batch: loss(params, batch).weight)
