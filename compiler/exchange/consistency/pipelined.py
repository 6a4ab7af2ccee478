"""Pipelined: applies the mean of the gradients some steps after it was computed.

    m(t) = mean of g_i(t)
    g <- m(t - D)                          0 for t < D

so that an exchange can overlap with the next steps. All copies apply the same delayed
mean and stay equal.

Cost: one mean of the gradients per step, and D of them in memory.
Special cases: the gradients of `synchronous`, D steps later.
Pitfalls: a delay lowers the largest stable learning rate: at curvature h to (2/h)
sin(pi / (4 D + 2)), half of that of `synchronous` for D = 1. The paper's K is D + 1. At
the end of the rule's phase the last D means are dropped, and those gradients are never
used.

References: Y. Li et al., Pipe-SGD: A Decentralized Pipelined SGD Framework for
Distributed Deep Net Training, arXiv 1811.03619, 2018.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, PendingMeans, Rule


class PipelinedState(NamedTuple):
    """Means in transit.

    Attributes:
        means: D times leaves like the mean, the oldest first.
    """

    means: tuple[Leaves, ...]


PENDING_MEANS = PendingMeans(
    detach=lambda state: (state.means, state._replace(means=())),
    attach=lambda means, state: state._replace(means=means),
    apply_oldest=lambda gradients, mean, state: (mean, state),
)


def pipelined(*, delay: int = 1) -> Rule:
    """Returns the rule that applies a mean `delay` steps after it was computed.

    Args:
        delay: Steps from computing a mean to applying it, at least 1.

    Example:
        >>> rule = pipelined(delay=1)
        >>> state = rule.init([], [jnp.float32(0)])
        >>> rule.apply_mean([], [jnp.float32(7)], [], state)[0]
        [Array(0., dtype=float32)]
    """

    def init(params: Leaves, mean: Leaves) -> PipelinedState:
        return PipelinedState(
            tuple(jax.tree.map(jnp.zeros_like, mean) for _ in range(delay))
        )

    def apply_mean(
        gradients: Leaves, mean: Leaves, x: Leaves, state: PipelinedState
    ) -> tuple[Leaves, PipelinedState]:
        oldest, *rest = state.means
        return oldest, PipelinedState((*rest, mean))

    delay_in_words = "1 step ago" if delay == 1 else f"{delay} steps ago"
    return Rule(
        subject="gradients",
        every=1,
        init=init,
        contribute=lambda gradients, x, state: gradients,
        apply_mean=apply_mean,
        equations=("m = mean[g]", f"g <- m of {delay_in_words}, 0 at first"),
        pending_means=PENDING_MEANS,
    )
