"""NumPy reference for a `local` that chooses among the periods H_1 < ... < H_k.

`by_rate`, at every H_k-th step t of the rule, with the learning rate r:

    H = the largest H_j <= H_1 (growth * max r / r(t))^2, or else H_1

The maximum is over those steps, continued back to the start of the run, and it replaces
r(t) until it is reached. `by_loss`, after the n-th window, whose mean loss was F_n:

    H_new = min(H, the smallest H_j >= H_k sqrt(F_n / F_1))
    H_new = min(H_new, the period below H)        if F_n >= F_(n-1)
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary import ByLoss, ByRate
from diamond.runtime.core.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.core.reference.vectors import Array

Course = tuple[tuple[int, int], ...]


class LossState(NamedTuple):
    """What `by_loss` remembers.

    Attributes:
        starts: The first step of each period, shortest first, or -1 if it has none.
        total: Sum of the losses of the current window.
        first: F_1.
        last: F_(n-1).
    """

    starts: Array
    total: float = 0.0
    first: float = 0.0
    last: float = 0.0


class Periods:
    """The periods of a run. Only `by_loss` has a state: any other's is None."""

    def __init__(self, axes: Sequence[ReplicaAxis], rate: Any, num_steps: int) -> None:
        self._axes = axes
        self._course: Course = ()
        self.initial_state: LossState | None = None
        self._rule: Any = next(
            (x for a in axes for x in a.agreements if x.adaptive), None
        )
        if self._rule and isinstance(self._rule.adaptive, ByRate):
            if rate is None:
                raise ValueError("`by_rate` needs an optimizer that the scheme names")
            self._course = follow_rate(self._rule, rate, num_steps)
        elif self._rule:
            starts = np.full(len(_list_periods(self._rule)), -1, np.int32)
            starts[-1] = self._rule.rule_start
            self.initial_state = LossState(starts)

    def read_course(self, state: LossState | None) -> Course:
        """Returns `(first step, period)` for each known change of the period."""
        return self._course if state is None else read_course(self._rule, state)

    def update(self, state: Any, losses: Sequence[Array], step: int) -> Any:
        """Returns the state after the zero-based `step`, given each member's loss."""
        for rule in (axis.agreement_at(step) for axis in self._axes):
            if isinstance(rule.adaptive, ByLoss):
                state = follow_loss(
                    rule, state, float(np.mean(losses, dtype=float)), step
                )
        return state


def follow_rate(
    agreement: Agreement, schedule: Callable[[int], Any], num_steps: int
) -> Course:
    """Returns `(first step, period)` for each change of the period under `by_rate`."""
    periods, start = _list_periods(agreement), agreement.rule_start
    steps = range(start % periods[-1], max(num_steps, start + 1), periods[-1])
    rates = {step: abs(float(schedule(step))) for step in steps}
    peak_step = max(rates, key=rates.__getitem__)
    scale = agreement.consistency.adaptive.growth * rates[peak_step]
    course: list[tuple[int, int]] = []
    for step in range(start, steps.stop, periods[-1]):
        rate = rates[max(step, peak_step)]
        # The slack lets a rate that is rounded to fp32 meet a period exactly.
        bound = periods[0] * (scale / rate) ** 2 * 1.0001 if rate else math.inf
        period = max((p for p in periods if p <= bound), default=periods[0])
        if not course or course[-1][1] != period:
            course.append((step, period))
    return tuple(course)


def read_course(agreement: Agreement, state: LossState) -> Course:
    """Returns `(first step, period)` for each period that `by_loss` has chosen."""
    pairs = zip(map(int, state.starts), _list_periods(agreement), strict=True)
    return tuple((start, period) for start, period in pairs if start >= 0)[::-1]


def follow_loss(
    agreement: Agreement, state: LossState, loss: float, step: int
) -> LossState:
    """Returns the state of `by_loss` after the zero-based `step`."""
    periods = _list_periods(agreement)
    window = agreement.consistency.adaptive.window or periods[-1]
    num_windows, rest = divmod(agreement.age_at(step) + 1, window)
    if rest:
        return state._replace(total=state.total + loss)
    loss = (state.total + loss) / window
    if num_windows == 1:
        return LossState(state.starts, 0.0, loss, loss)
    old = index = periods.index(read_course(agreement, state)[-1][1])
    if state.first > 0:
        wanted = periods[-1] * math.sqrt(max(loss, 0) / state.first)
        index = min(index, sum(period < wanted for period in periods))
    if loss >= state.last:
        index = min(index, max(old - 1, 0))
    starts = np.array(state.starts)
    if index != old:
        starts[index] = step + 1
    return LossState(starts, 0.0, state.first, loss)


def set_course(axis: ReplicaAxis, course: Course) -> ReplicaAxis:
    """Returns `axis` with these periods for its adaptive rule, if it has one."""
    agreements = tuple(
        replace(agreement, course=course) if agreement.adaptive else agreement
        for agreement in axis.agreements
    )
    return replace(axis, agreements=agreements)


def _list_periods(agreement: Agreement) -> tuple[int, ...]:
    return (agreement.every, *agreement.consistency.adaptive.longer)
