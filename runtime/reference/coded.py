"""`coded(stragglers = s)`: groups of s + 1 members compute the same gradient.

The batch is split among the groups. At each step s members of the axis are late, drawn
like those of a parameter server, and

    g_i <- mean over the groups of g_j, j the group's first member that is not late

Tandon, Lei, Dimakis and Karampatziakis, "Gradient coding", arXiv 1612.03301, 2017.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from diamond.runtime.reference.batches import Batch, split_batch
from diamond.runtime.reference.centralization.parameter_server import sample_stragglers
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import ExchangeContext, Vector, average


def deal_batch(batch: Batch, axes: Sequence[ReplicaAxis]) -> list[dict[str, Any]]:
    """Returns each member's examples; without `coded` each is a group of its own."""
    counts = [axis.size // (axis.stragglers + 1) for axis in axes]
    shares = split_batch(batch, math.prod(counts))
    by_group = dict(zip(np.ndindex(*counts), shares, strict=True))
    return [
        by_group[tuple(ranks[axis.index] // (axis.stragglers + 1) for axis in axes)]
        for ranks in np.ndindex(*(axis.size for axis in axes))
    ]


def decode_gradients(
    axis: ReplicaAxis, step: int, grads: Sequence[Vector]
) -> list[Vector]:
    """Returns the mean gradient for each member, from those that are on time."""
    means, age = list(grads), axis.agreement_at(step).age(step)
    for members in axis.groups:
        outer_rank = axis.outer_rank_of(members[0])
        context = ExchangeContext(axis.name, (), age, axis.b1, axis.seed, outer_rank)
        late = sample_stragglers(axis.stragglers, axis.size, context)
        received: dict[int, Vector] = {}
        for rank, member in enumerate(members):
            if rank not in late:
                received.setdefault(rank // (axis.stragglers + 1), grads[member])
        mean = average(list(received.values()))
        for member in members:
            means[member] = mean
    return means
