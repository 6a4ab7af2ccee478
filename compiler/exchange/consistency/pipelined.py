"""Pipelined: applies each mean gradient a fixed number of steps late.

With g_i the gradient of replica i and D the delay, the optimizer at step t receives

    m(t) = mean of g_i(t)
    g <- m(t - D)                          0 for t < D

The all-reduce can then overlap with the next D steps. All replicas apply the same
delayed mean and stay identical.

Cost: one gradient mean per step, and D copies of the gradients in memory.

Special cases: the gradients of `synchronous`, D steps later.

Pitfalls: at curvature h, the largest stable learning rate drops to
(2/h) sin(pi / (4 D + 2)), which for D = 1 is half the synchronous limit. When the run
ends or switches to another rule, the last D means are discarded.

References: Y. Li et al., Pipe-SGD: A Decentralized Pipelined SGD Framework for
Distributed Deep Net Training, arXiv 1811.03619, 2018. The paper's K is D + 1.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, PendingMeans, Rule
from diamond.dsl.diagnostics.wording import format_count


class PipelinedState(NamedTuple):
    """A FIFO queue of mean gradients that have not been applied yet.

    Attributes:
        means: D lists of leaves, oldest first. Initially all zeros.
    """

    means: tuple[Leaves, ...]


# Lets the runtime remove in-flight means from the state, so that a step blocks only on
# the mean that it applies.
PENDING_MEANS = PendingMeans(
    detach=lambda state: (state.means, state._replace(means=())),
    attach=lambda means, state: state._replace(means=means),
    apply_oldest=lambda gradients, mean, state: (mean, state),
)


def pipelined(*, delay: int = 1) -> Rule:
    """Returns a consistency rule that applies each mean gradient `delay` steps late.

    Args:
        delay: Number of steps between computing a mean and applying it, at least 1.

    Example:
        >>> rule = pipelined(delay=1)
        >>> state = rule.init([], [jnp.float32(0)])
        >>> rule.apply_mean([], [jnp.float32(7)], [], state)[0]
        [Array(0., dtype=float32)]
    """

    def init(params: Leaves, mean: Leaves) -> PipelinedState:
        # Use the shapes of `mean`, which is a flat shard under a parameter server.
        return PipelinedState(
            tuple(jax.tree.map(jnp.zeros_like, mean) for _ in range(delay))
        )

    def apply_mean(
        gradients: Leaves, mean: Leaves, params: Leaves, state: PipelinedState
    ) -> tuple[Leaves, PipelinedState]:
        """Enqueues the new mean and passes the oldest one to the optimizer."""
        oldest, *rest = state.means
        return oldest, PipelinedState((*rest, mean))

    age = format_count(delay, "step")
    return Rule(
        subject="gradients",
        init=init,
        apply_mean=apply_mean,
        equations=("m = mean[g]", f"g <- m of {age} ago, 0 at first"),
        pending_means=PENDING_MEANS,
    )
