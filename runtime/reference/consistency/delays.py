"""Simulated delays, drawn from a distribution with a seed.

With thresholds F_0 <= F_1 <= ... and u in [0, 1), drawn for the step and the member,
a delay is the number of the first `bound` thresholds, in float32, that are <= u:

`uniform`    M = round(2 mean);        F_k = (k + 1)/(M + 1)    for k < M
`geometric`  q = mean/(1 + mean);      F_k = 1 - q^(k + 1)
`constant`   the delay is always round(mean): F_k = 0 for k < round(mean)

so that 0, ..., M are equally likely, or k has the probability (1 - q) q^k, before
delays are clipped at the bound. Halves are rounded to even.
"""

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary import Delays
from diamond.runtime.reference import noise
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.timeline import ReplicaAxis


def compute_cdf(delays: Delays, bound: int) -> NDArray[np.float32]:
    """Returns the first `bound` thresholds, or all if there are fewer.

    Example:
        >>> compute_cdf(Delays("uniform", mean=1.5), bound=2)
        array([0.25, 0.5 ], dtype=float32)
    """
    if delays.distribution == "geometric":
        q = delays.mean / (1 + delays.mean)
        values = [1 - q ** (k + 1) for k in range(bound)]
    elif delays.distribution == "uniform":
        longest = round(2 * delays.mean)
        values = [(k + 1) / (longest + 1) for k in range(min(longest, bound))]
    else:
        values = [0.0] * min(round(delays.mean), bound)
    return np.array(values, np.float32)


def sample_delays(delays: Delays, bound: int, axis: ReplicaAxis, age: int) -> list[int]:
    """Returns each member's delay at a step, `age` steps after the rule began."""
    drawn = []
    for member in range(axis.num_members):
        outer_rank = axis.outer_rank_of(member)
        seed = noise.derive_seed(Stream.DELAYS, axis.name, delays.seed, outer_rank)
        u = noise.uniform(seed, age, axis.rank_of(member), 1)[0]
        drawn.append(int((compute_cdf(delays, bound) <= u).sum()))
    return drawn
