"""Elastic averaging: pulls the replicas and a centre variable towards each other.

The N replicas x_i along a mesh axis train independently and are coupled only through
the centre c:

    at every H-th step:   m = mean of (x_i - c)
                          x_i <- x_i - (rho/N) (x_i - c)
                          c <- c + rho m

Both right-hand sides use the values before the pull, so the sum of c and all x_i is
conserved. If an exchange over an outer mesh axis has moved the replicas, the stale
centre would pull them back. The next pull therefore starts with

    c <- mean of x_i

Evaluation uses the mean of the replicas, as for every rule, rather than the centre.

Cost: one mean of the parameters every H steps; one copy of the parameters for c.

Special cases: with `rho = 0` the replicas train independently.

Pitfalls: under SGD at curvature h and learning rate e, with q = (1 - e h)^H, it is
stable only if 2 q rho/N < (1 + q)(2 - rho). For e h < 2, rho <= 1 is sufficient.

References: S. Zhang, A. Choromanska, Y. LeCun, Deep learning with Elastic Averaging
SGD, arXiv 1412.6651, 2014, its synchronous form; rho = 0.9 is its beta, rho/N its
alpha. The paper combines step and pull; here the pull follows the step.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Rule, map_leaves
from diamond.compiler.exchange.equations import format_sum
from diamond.compiler.exchange.wire import Wire

_RECENTRING = "c <- c + m, m <- 0 if an outer axis has moved x since the last pull"


class ElasticState(NamedTuple):
    """Per-replica state of elastic averaging.

    Attributes:
        centre: The centre variable c, shaped like the parameters.
        is_stale: `bool[]`, whether the centre was left behind by an exchange over an
            outer axis since the last pull. None if there is no outer axis.
    """

    centre: Leaves
    is_stale: jax.Array | None = None


def elastic(*, every: int = 10, rho: float = 0.9, wire: Wire) -> Rule:
    """Returns the consistency rule of synchronous elastic averaging SGD.

    Args:
        every: Number of steps H between pulls.
        rho: Moving rate of the centre. Each replica moves at the rate `rho / N`.
        wire: The replica axis, which provides N.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> rule = elastic(every=5, rho=0.5, wire=mesh_wire("host", 2))
        >>> rule.apply_mean([4.0], [6.0], [0.0], ElasticState([0.0]))
        ([3.0], ElasticState(centre=[3.0], is_stale=None))
    """
    replica_rate = rho * (1 / wire.size)
    has_outer_axes = wire.outer_rank is not None

    def begin(params: Leaves) -> ElasticState:
        return ElasticState(params, jnp.bool(False) if has_outer_axes else None)

    def contribute(params: Leaves, x: Leaves, state: ElasticState) -> Leaves:
        return map_leaves(lambda x, c: x - c, params, state.centre)

    def apply_mean(
        params: Leaves, mean: Leaves, x: Leaves, state: ElasticState
    ) -> tuple[Leaves, ElasticState]:
        centre, is_stale = state.centre, state.is_stale
        if is_stale is not None:
            # Move a stale centre to the replicas' mean, which makes the mean distance
            # zero. The flag is traced, hence `where` rather than `if`.
            shift = jax.tree.map(lambda m: jnp.where(is_stale, m, 0), mean)
            centre = jax.tree.map(lambda c, s: c + s, centre, shift)
            mean = jax.tree.map(lambda m, s: m - s, mean, shift)
        pulled = jax.tree.map(lambda x, c: x - replica_rate * (x - c), params, centre)
        centre = jax.tree.map(lambda c, m: c + rho * m, centre, mean)
        cleared = None if is_stale is None else jnp.zeros_like(is_stale)
        return pulled, ElasticState(centre, cleared)

    def on_outer_move(state: ElasticState) -> ElasticState:
        if state.is_stale is None:
            return state
        return ElasticState(state.centre, jnp.ones_like(state.is_stale))

    return Rule(
        subject="parameters",
        every=every,
        init=lambda params, mean: begin(jax.tree.map(jnp.copy, params)),
        contribute=contribute,
        apply_mean=apply_mean,
        equations=(
            "m = mean[x - c]",
            *([_RECENTRING] if has_outer_axes else []),
            f"x <- x - {rho:g}/{wire.size} (x - c)",
            f"c <- {format_sum((1, 'c'), (rho, 'm'))}",
        ),
        begin=lambda params, state: begin(params),
        on_outer_move=on_outer_move,
    )
