"""Stale synchronous: a copy's gradients reach the others with a bounded delay.

    p_i <- p_i + g_i
    r_i = p_i if copy i sends, else 0
    p_i <- p_i - r_i
    g <- mean of r_i + (g_i - r_i) / N

After sending, a copy waits for a random number of steps (0 .. bound), and then sends
the sum of all gradients since. Each copy uses its own gradients at once, so the copies
differ by the gradients that are not sent yet, and never become equal.

Cost: one mean of the gradients per step, to which waiting copies contribute zeros; one
copy of the gradients in memory. The copies step together, and a seed determines the
simulated delays.
Special cases: `bound = 0` is `synchronous`.
Pitfalls: with an optimizer that rescales gradients (Adam), one step with the sum of
late gradients differs from a step with each.

References: Q. Ho et al., More Effective Distributed ML via a Stale Synchronous
Parallel Parameter Server, NIPS 2013: reads see all updates older than the bound, and
the reader's own. There updates add up at a server; here the gradients do, before each
copy's own optimizer.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Rule
from diamond.compiler.exchange.staleness import DelayDistribution
from diamond.compiler.exchange.wire import Wire


class StaleSynchronousState(NamedTuple):
    """The gradients that one copy has not sent.

    Attributes:
        clock: `int32[]`, steps so far.
        wait: `int32[]`, steps until it sends.
        gradients: Sum of the gradients since it last sent.
    """

    clock: jax.Array
    wait: jax.Array
    gradients: Leaves


def stale_synchronous(*, distribution: DelayDistribution, wire: Wire) -> Rule:
    """Returns the rule under which copies send with a bounded delay.

    Args:
        distribution: Distribution of the number of steps without sending between two
            sends, cut off at the bound.
        wire: The axis.

    Example:
        >>> from diamond.compiler.exchange.staleness import make_distribution
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> delays = make_distribution(
        ...     distribution="uniform", mean=1.0, seed=0, bound=3
        ... )
        >>> stale_synchronous(distribution=delays, wire=mesh_wire("host", 4)).is_shared
        False
    """

    def init(params: Leaves, mean: Leaves) -> StaleSynchronousState:
        zeros = jax.tree.map(jnp.zeros_like, params)
        return StaleSynchronousState(jnp.int32(0), jnp.int32(0), zeros)

    def contribute(
        gradients: Leaves, x: Leaves, state: StaleSynchronousState
    ) -> Leaves:
        sent: Leaves = jax.tree.map(
            lambda g, p: jnp.where(state.wait == 0, p + g, 0),
            gradients,
            state.gradients,
        )
        return sent

    def apply_mean(
        gradients: Leaves, mean: Leaves, x: Leaves, state: StaleSynchronousState
    ) -> tuple[Leaves, StaleSynchronousState]:
        # A copy uses its own gradient of this step at once: its share of the mean,
        # which holds what it sent, is replaced by that.
        updates = jax.tree.map(
            lambda m, g, r: m + (g - r) * (1 / wire.size),
            mean,
            gradients,
            contribute(gradients, x, state),
        )
        is_sending = state.wait == 0
        unsent = jax.tree.map(
            lambda g, p: jnp.where(is_sending, 0, p + g), gradients, state.gradients
        )
        delay = distribution.sample(state.clock, wire)
        wait = jnp.where(is_sending, delay, state.wait - 1)
        return updates, StaleSynchronousState(state.clock + 1, wait, unsent)

    return Rule(
        subject="gradients",
        every=1,
        init=init,
        contribute=contribute,
        apply_mean=apply_mean,
        equations=(
            "p <- p + g",
            "r = p, p <- 0 after w steps without sending, else r = 0",
            f"w is drawn when the copy sends: {distribution.name}",
            "m = mean[r]",
            f"g <- m + (g - r) / {wire.size}",
        ),
        is_shared=False,
    )
