"""Elastic averaging: pulls copies and a centre towards each other.

    at every H-th step:   m = mean of (x_i - c)
                          x_i <- x_i - (rho/N) (x_i - c)
                          c <- c + rho m

where both right-hand sides use the values before the pull. The sum of all x_i and c is
conserved. If an exchange over an outer axis has moved the copies, the old centre would
pull them back, so the next pull begins with

    c <- mean of x_i

Evaluation uses the mean of the copies, as for every rule, and not the paper's centre.

Cost: one mean of the parameters every H steps; one copy of the parameters for c.
Special cases: `rho = 0` leaves the copies alone.
Pitfalls: under SGD at curvature h and learning rate e, with q = (1 - e h)^H, it is
stable only if 2 q rho/N < (1 + q)(2 - rho). For e h < 2, rho <= 1 is sufficient.

References: S. Zhang, A. Choromanska, Y. LeCun, Deep learning with Elastic Averaging
SGD, arXiv 1412.6651, 2014, its synchronous form; rho = 0.9 is its beta, rho/N its
alpha. The paper combines step and pull; here the pull follows the step.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Rule, format_sum
from diamond.compiler.exchange.wire import Wire

_RECENTRING = "c <- c + m, m <- 0 if an outer axis has moved x since the last pull"


class ElasticState(NamedTuple):
    """State of one copy; checkpoints contain the names.

    Attributes:
        centre: Like the parameters.
        is_left: `bool[]`, whether an outer axis has moved the copies since the last
            pull; None where there is no outer axis.
    """

    centre: Leaves
    is_left: jax.Array | None = None


def elastic(*, every: int = 10, rho: float = 0.9, wire: Wire) -> Rule:
    """Returns the rule that pulls copies and a centre towards each other.

    Args:
        every: Steps between two pulls.
        rho: Total pull on the centre.
        wire: The axis.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> rule = elastic(every=5, rho=0.5, wire=mesh_wire("host", 2))
        >>> rule.apply_mean([4.0], [6.0], [0.0], ElasticState([0.0]))
        ([3.0], ElasticState(centre=[3.0], is_left=None))
    """
    pull = rho * (1 / wire.size)
    has_outer_axes = wire.outer_rank is not None

    def begin(params: Leaves) -> ElasticState:
        return ElasticState(params, jnp.bool(False) if has_outer_axes else None)

    def contribute(params: Leaves, x: Leaves, state: ElasticState) -> Leaves:
        distances: Leaves = jax.tree.map(lambda x, c: x - c, params, state.centre)
        return distances

    def apply_mean(
        params: Leaves, mean: Leaves, x: Leaves, state: ElasticState
    ) -> tuple[Leaves, ElasticState]:
        centre, is_left = state.centre, state.is_left
        if is_left is not None:
            # An outer axis has moved the copies: the centre first moves to their mean,
            # from where the mean distance is 0.
            shift = jax.tree.map(lambda m: jnp.where(is_left, m, 0), mean)
            centre = jax.tree.map(lambda c, s: c + s, centre, shift)
            mean = jax.tree.map(lambda m, s: m - s, mean, shift)
        pulled = jax.tree.map(lambda x, c: x - pull * (x - c), params, centre)
        centre = jax.tree.map(lambda c, m: c + rho * m, centre, mean)
        cleared = None if is_left is None else jnp.zeros_like(is_left)
        return pulled, ElasticState(centre, cleared)

    def on_outer_move(state: ElasticState) -> ElasticState:
        if state.is_left is None:
            return state
        return ElasticState(state.centre, jnp.ones_like(state.is_left))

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
