"""`elastic(every, rho)`: pulls the copies and a centre towards each other.

The centre c is x at first. At the end of every H-th step, with the old values on the
right-hand sides,
    m   = mean_i (x_i - c)
    x_i <- x_i - (rho/N) (x_i - c)
    c   <- c + rho m

If an outer axis moves the members after a pull, the old c would pull them back. So the
next pull first sets c to the mean of all x_i.

Limits: without compression, each pull conserves sum_i x_i + c.

Zhang, Choromanska and LeCun, "Deep learning with elastic averaging SGD", arXiv
1412.6651, 2015; its beta is rho.
"""

from typing import NamedTuple

from diamond.dsl.vocabulary import Elastic
from diamond.runtime.reference import exchange
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector


class ElasticState(NamedTuple):
    """The state of one member; checkpoints contain the names."""

    centre: Vector  # [parameters]: c, equal for all members along the axis
    is_old: bool  # whether an outer axis moved the members after the last pull


def init(rule: Elastic, x: Vector) -> ElasticState:
    """Returns the initial state, with the centre at x."""
    return ElasticState(x, False)


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Pulls members and centre towards each other, if they are due."""
    agreement, points = axis.agreement_at(state.step), state.flat_params
    if not agreement.is_due(state.step):
        return state
    rho = agreement.consistency.rho
    memories = state.rule_states(axis)
    displacements = [
        x - memory.centre for x, memory in zip(points, memories, strict=True)
    ]
    means, state = exchange.average_over(axis, state, displacements)
    results = [
        _pull(rho, axis.size, x, memory, m)
        for x, memory, m in zip(points, memories, means, strict=True)
    ]
    state = state.with_rule_states(axis, [memory for _, memory in results])
    return state.with_flat_params([x for x, _ in results])


def on_outer_move(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Marks the centre as out of date."""
    memories = state.rule_states(axis)
    moved = [memory._replace(is_old=True) for memory in memories]
    return state.with_rule_states(axis, moved)


def _pull(
    rho: float, size: int, x: Vector, memory: ElasticState, mean: Vector
) -> tuple[Vector, ElasticState]:
    """Returns a member and its centre after the pull; `mean` is the mean of x_i - c."""
    c, m = memory.centre, mean
    if memory.is_old:
        c, m = c + m, 0 * m
    return x - rho * (1 / size) * (x - c), ElasticState(c + rho * m, False)
