"""The parameters of the last steps, for rules with stale gradients.

These are x(t-1), ..., x(t-T), which all equal x when the rule begins.
"""

from collections.abc import Sequence
from typing import NamedTuple

from diamond.dsl.vocabulary import Asynchronous, Hogwild
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector


class Versions(NamedTuple):
    """The state of one member."""

    past: tuple[Vector, ...]  # [max_staleness][parameters]: the newest first


def init(rule: Asynchronous | Hogwild, x: Vector) -> Versions:
    """Returns T copies of x."""
    return Versions((x,) * rule.max_staleness)


def past_versions(
    axis: ReplicaAxis, state: ReferenceState, points: Sequence[Vector]
) -> list[tuple[Vector, ...]]:
    """Returns x(t), x(t-1), ..., x(t-T) for each member, where x(t) is given."""
    memories = state.rule_states(axis)
    return [(x, *memory.past) for x, memory in zip(points, memories, strict=True)]


def push_version(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Adds x(t) to the versions and drops the oldest; called before x(t) is updated."""
    histories = past_versions(axis, state, state.flat_params)
    memories = [Versions(history[:-1]) for history in histories]
    return state.with_rule_states(axis, memories)
