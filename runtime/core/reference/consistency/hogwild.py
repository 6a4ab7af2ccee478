"""NumPy reference for `hogwild(max_staleness = T)`: lock-free, inconsistent reads.

A thread that reads shared parameters while others write them sees coordinates of
different ages. To simulate this, member (model replica) i samples u_k uniformly from
[0, 1) for every coordinate k at every step t:

    d_k  = floor(u_k (T + 1))
    x'_k = x_k(t - d_k)
    g_i <- mean_j grad_j(x' of member j)

Only reads race, so no write is lost. Before the rule's first step, x is taken to be
constant. T = 0 gives `synchronous`.

References:
    Niu, Recht, Re and Wright, "Hogwild!: a lock-free approach to parallelizing
    stochastic gradient descent", arXiv 1106.5730, 2011.
"""

import math
from collections.abc import Sequence

import numpy as np

from diamond.runtime.core.reference import noise, vectors
from diamond.runtime.core.reference.consistency import versions
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector


def read_parameters(
    axis: ReplicaAxis, state: ReferenceState, params: Sequence[Vector]
) -> list[Vector]:
    """Returns the mixed-age parameters x' at which each member takes its gradient.

    Args:
        axis: Replica axis that uses this rule.
        state: Engine state at step t, which holds the parameter history.
        params: x(t) for every member of the mesh, each of shape `[num_params]`.
    """
    age = axis.agreement_at(state.step).age_at(state.step)
    layout = vectors.get_layout(state.params[0])
    count_sent = axis.make_context(axis.groups[0], layout.paths, age).count_sent
    stale_params = []
    for member, history in enumerate(versions.get_histories(axis, state, params)):
        rank, outer_rank = axis.get_rank(member), axis.get_outer_rank(member)
        seed = noise.derive_seed(
            Stream.COORDINATE_DELAYS, axis.name, axis.seed, outer_rank
        )
        # Sample leaf by leaf, to get the same bits as the compiled program.
        samples = [
            noise.sample_uniform(
                noise.fold_in(seed, count_sent(index)), age, rank, math.prod(shape)
            )
            for index, shape in enumerate(layout.shapes)
        ]
        quantiles = np.concatenate(samples).astype(history[0].dtype)
        delays = np.floor(quantiles * len(history)).astype(int)
        # The stack has shape [T + 1, num_params]. Pick one row per column.
        stale_params.append(np.stack(history)[delays, np.arange(delays.size)])
    return stale_params
