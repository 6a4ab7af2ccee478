"""Parameter history for the reference rules that simulate stale reads.

Under `asynchronous` and `hogwild`, a model replica (member) computes its gradient at
parameters that are up to T = `max_staleness` steps old. At step t, each member
therefore stores x(t-1), ..., x(t-T). Versions from before the rule's first step are
defined to equal the parameters at that step.
"""

from collections.abc import Sequence
from typing import NamedTuple

from diamond.dsl.vocabulary import Asynchronous, Hogwild
from diamond.runtime.core.reference.exchange import ExchangeResult, average_over
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector


class Versions(NamedTuple):
    """One member's parameters from the previous T steps."""

    past: tuple[Vector, ...]  # T vectors of shape [num_params], newest first.


def init(rule: Asynchronous | Hogwild, params: Vector) -> Versions:
    """Returns a history filled with the current `params`."""
    return Versions((params,) * rule.max_staleness)


def get_histories(
    axis: ReplicaAxis, state: ReferenceState, params: Sequence[Vector]
) -> list[tuple[Vector, ...]]:
    """Returns x(t - delay), indexed `[member][delay]`, for delays 0 to T.

    Args:
        axis: Replica axis whose current rule stores `Versions`.
        state: Engine state at step t.
        params: Each member's flat parameters to use for delay 0.
    """
    pairs = zip(params, state.rule_states(axis), strict=True)
    return [(x, *versions.past) for x, versions in pairs]


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Averages the gradients, and records x(t) before the optimizer overwrites it."""
    histories = get_histories(axis, state, state.flat_params)
    versions = [Versions(history[:-1]) for history in histories]
    return average_over(axis, state.with_rule_states(axis, versions), grads)
