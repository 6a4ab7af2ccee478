"""Normalizes weighted losses across model replicas in the reference engine.

A masked or class-weighted loss returns a sum S_i and a total weight W_i for the batch
shard of member (replica) i. Averaging S_i / W_i would make the result depend on how the
batch is sharded. Instead, with M the members that stay identical to member i,

    W   = sum_(j in M) W_j
    L_i = |M| S_i / W

The mean of L_i over M is then the weighted mean over all their examples, and the same
holds for the gradients.
"""

import functools
from collections.abc import Callable, Sequence

import jax
import numpy as np

from diamond.compiler.step.task import Mean, Task
from diamond.runtime.reference.batches import Batch
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Tree


def compute_loss_scales(
    task: Task, axes: Sequence[ReplicaAxis], params: Tree, shards: Sequence[Batch]
) -> list[float]:
    """Returns the factor |M| / W that turns each member's S_i into L_i.

    Args:
        task: The model and loss as pure functions. `task.weighted_loss` must be set.
        axes: Replica axes, outermost first.
        params: Any member's parameters, since weights depend only on the batch.
        shards: Each member's examples, in row-major order over `axes`.

    Returns:
        One factor per member, which is 0 if W is 0.
    """
    compute_weight = _jit_weight(task.weighted_loss)
    weights = np.array([float(compute_weight(params, shard)) for shard in shards])
    grid = weights.reshape([axis.size for axis in axes])
    # Members along a loose axis train independently, so they do not pool weights.
    pooled_axes = tuple(axis.index for axis in axes if not axis.is_loose)
    means = np.broadcast_to(grid.mean(axis=pooled_axes, keepdims=True), grid.shape)
    return [1 / mean if mean != 0 else 0.0 for mean in means.reshape(-1).tolist()]


# Both are cached because `jit` recompiles for every new function object.
@functools.lru_cache(maxsize=32)
def select_loss_sum(loss: Callable[..., Mean]) -> Callable[..., jax.Array]:
    """Wraps a weighted loss to return only S_i."""
    return lambda params, batch: loss(params, batch).sum


@functools.lru_cache(maxsize=32)
def _jit_weight(loss: Callable[..., Mean]) -> Callable[..., jax.Array]:
    return jax.jit(lambda params, batch: loss(params, batch).weight)
