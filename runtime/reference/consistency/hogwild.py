"""`hogwild(max_staleness = T)`: gradients of parameters that others are writing.

Member i computes its gradient at parameters whose coordinates are from different steps:
    d_k = floor(u_k (T + 1)), u_k in [0, 1) drawn for step, member and coordinate
    g_i <- grad_i(x'),  x'_k = x_k(t - d_k)
    g_i <- mean_j g_j
where x before the first step of the rule equals x at that step.

Limit: T = 0 is `synchronous`.

Niu, Recht, Re and Wright, "Hogwild!: a lock-free approach to parallelizing stochastic
gradient descent", arXiv 1106.5730, 2011. The races are simulated, and no write is lost.
"""

from collections.abc import Sequence

import numpy as np

from diamond.runtime.reference import exchange, noise, vectors
from diamond.runtime.reference.consistency import versions
from diamond.runtime.reference.exchange import ExchangeResult
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector


def view(
    axis: ReplicaAxis, state: ReferenceState, points: Sequence[Vector]
) -> list[Vector]:
    """Returns x' of each member."""
    histories = versions.past_versions(axis, state, points)
    return [
        _mix_versions(axis, state, i, history) for i, history in enumerate(histories)
    ]


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Returns the mean of the gradients."""
    return exchange.average_over(axis, versions.push_version(axis, state), grads)


def _mix_versions(
    axis: ReplicaAxis, state: ReferenceState, member: int, history: tuple[Vector, ...]
) -> Vector:
    u = _draw_uniform(axis, state, member).astype(history[0].dtype)
    ages = np.floor(u * len(history)).astype(int)
    mixed: Vector = np.stack(history)[ages, np.arange(ages.size)]
    return mixed


def _draw_uniform(axis: ReplicaAxis, state: ReferenceState, member: int) -> Vector:
    """Returns u_k for each coordinate, leaf by leaf."""
    rank, outer_rank = axis.rank_of(member), axis.outer_rank_of(member)
    seed = noise.derive_seed(Stream.AGES, axis.name, axis.seed, outer_rank)
    age = axis.agreement_at(state.step).age(state.step)
    sizes = [int(np.prod(s)) for s in vectors.get_layout(state.params[0]).shapes]
    return vectors.join_leaves(
        [
            noise.uniform(noise.fold_in(seed, leaf), age, rank, n)
            for leaf, n in enumerate(sizes)
        ]
    )
