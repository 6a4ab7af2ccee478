"""Samples the simulated delays of `asynchronous` and `stale_synchronous`.

The reference engine has no real clocks. Instead, each model replica (member) samples a
delay in steps by inverting a cumulative distribution F_k = P(delay <= k):

    uniform    F_k = (k + 1)/(M + 1)   on 0, ..., M, with M = round(2 mean)
    geometric  F_k = 1 - q^(k + 1)     with q = mean/(1 + mean)
    constant   F_k = 0                 for k < round(mean)

`round` rounds half to even. F is compared with the uniform sample in float32.
"""

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary import Delays
from diamond.runtime.core.reference import noise
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.timeline import ReplicaAxis


def compute_cdf(delays: Delays, bound: int) -> NDArray[np.float32]:
    """Returns F_k for k < `bound`, stopping before the largest possible delay.

    Example:
        >>> compute_cdf(Delays("uniform", mean=1.5), bound=2)
        array([0.25, 0.5 ], dtype=float32)
    """
    if delays.distribution == "geometric":
        q = delays.mean / (1 + delays.mean)
        cdf = [1 - q ** (k + 1) for k in range(bound)]
    elif delays.distribution == "uniform":
        max_delay = round(2 * delays.mean)
        cdf = [(k + 1) / (max_delay + 1) for k in range(min(max_delay, bound))]
    else:
        cdf = [0.0] * min(round(delays.mean), bound)
    return np.array(cdf, np.float32)


def sample_delays(
    delays: Delays, bound: int, axis: ReplicaAxis, step: int
) -> list[int]:
    """Returns a deterministic pseudo-random delay for every member of the mesh.

    Args:
        delays: Distribution and seed from the scheme.
        bound: Longer delays are clipped to this number of steps.
        axis: Replica axis of the rule. Members that differ only along axes inside it
            get the same delay.
        step: Current step. Repeated calls for one step give the same delays.
    """
    cdf = compute_cdf(delays, bound)
    age = axis.agreement_at(step).age_at(step)
    samples = []
    for member in range(axis.num_members):
        outer_rank = axis.get_outer_rank(member)
        seed = noise.derive_seed(
            Stream.REPLICA_DELAYS, axis.name, delays.seed, outer_rank
        )
        [quantile] = noise.sample_uniform(seed, age, axis.get_rank(member), 1)
        # `cdf` has at most `bound` entries, so the index is already clipped.
        samples.append(int(np.searchsorted(cdf, quantile, side="right")))
    return samples
