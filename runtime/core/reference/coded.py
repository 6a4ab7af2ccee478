"""NumPy reference for `coded(stragglers = s)`: gradient coding by repetition.

The model replicas along a mesh axis (the members) form teams of s + 1 consecutive
ranks, and all members of a team compute the gradient of the same examples. At each
step, s random members straggle. Every team still has a punctual member, so the
full-batch gradient is recovered exactly:

    g_i <- mean over teams of g_j, where j is the team's first punctual member

References:
    Tandon, Lei, Dimakis and Karampatziakis, "Gradient coding", arXiv 1612.03301, 2017.
"""

import math
from collections.abc import Sequence

import numpy as np

from diamond.runtime.core.reference.batches import Batch, split_batch
from diamond.runtime.core.reference.centralization.parameter_server import (
    sample_stragglers,
)
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector, average


def assign_batch_shards(batch: Batch, axes: Sequence[ReplicaAxis]) -> list[Batch]:
    """Returns each member's shard of the global batch, in row-major member order.

    The members of a team get the same shard. Along an axis without `coded`, s is 0 and
    every member gets a different shard.
    """
    num_teams = [axis.size // axis.team_size for axis in axes]
    shards = split_batch(batch, math.prod(num_teams))
    # Number the teams, then repeat each number for all members of the team.
    shard_indices = np.arange(len(shards)).reshape(num_teams)
    for axis in axes:
        shard_indices = shard_indices.repeat(axis.team_size, axis.index)
    return [shards[index] for index in shard_indices.flat]


def decode_gradients(
    axis: ReplicaAxis, step: int, grads: Sequence[Vector]
) -> list[Vector]:
    """Averages one gradient per team, without reading the stragglers' gradients.

    Args:
        axis: Replica axis that uses `coded`.
        step: Current step, which determines the stragglers.
        grads: One `[num_params]` gradient for every member of the mesh.

    Returns:
        The mean gradient along `axis` for every member of the mesh.
    """
    means = list(grads)
    age = axis.agreement_at(step).age_at(step)
    teams = np.arange(axis.size).reshape(-1, axis.team_size).tolist()
    for group in axis.groups:
        context = axis.make_context(group, paths=(), exchange_index=age)
        stragglers = sample_stragglers(axis.num_stragglers, axis.size, context)
        first_punctual = [min(set(team) - stragglers) for team in teams]
        mean = average([grads[group[rank]] for rank in first_punctual])
        for member in group:
            means[member] = mean
    return means
