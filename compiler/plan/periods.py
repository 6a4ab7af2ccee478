"""Chooses the period of adaptive local SGD among H_1 (`every`) to H_k (`longer`).

Each period divides the next, so the rule only skips rounds of H_1, and needs no program
that a fixed period lacks. The period changes at *marks*, every H_k steps from the start
of the rule, where all replicas are equal whichever period was in force.

`by_rate` takes the longest period that is at most H_1 (growth * peak / rate)^2, with
the learning rate at the mark. `peak` is the largest rate at any mark of the run, and
stands in for the rates before it, which are a warm-up.

`by_loss` starts with H_k, and decides every `window` steps from the mean training loss
F of that window. It takes the shortest period that is at least H_k sqrt(F / F_1), where
F_1 is that of the first window, but never a longer one than before. If F has not
fallen since the last window, it takes at most the next shorter period.

References: X. Gu et al., A Quadratic Synchronization Rule for Distributed Deep
Learning, arXiv 2310.14423, 2023, whose alpha is growth * peak * sqrt(H_1); J. Wang and
G. Joshi, Adaptive Communication Strategies to Achieve the Best Error-Runtime Trade-off
in Local-Update SGD, arXiv 1810.08313, 2018 (AdaComm), which measures windows in
seconds and F_1 at the initial model. Both may choose any whole number as the period.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.plan.plan import Plan, set_course
from diamond.dsl.vocabulary import ByRate
from diamond.dsl.vocabulary.queries.traits import list_periods

# Halving the rate asks for exactly four times the period, which rounding must not undo.
_SLACK = 1 + 1e-4


def follow_rate(plan: Plan, schedule: Callable[[Any], Any] | None) -> Plan:
    """Returns `plan` with the course of `by_rate`, if it has that rule.

    Raises:
        ValueError: If it has, and the learning rate's `schedule` is unknown.
    """
    agreement = plan.adaptive_agreement
    if agreement is None or not isinstance(adaptive := agreement.adaptive, ByRate):
        return plan
    if schedule is None:
        raise ValueError(
            "`by_rate` cannot read the learning rate of an optimizer from Python; "
            "support for this is not built yet: name the optimizer in the scheme, or "
            "use `by_loss`"
        )
    periods, start = list_periods(agreement.consistency), agreement.rule_start
    marks = np.arange(start % periods[-1], max(plan.steps, start + 1), periods[-1])
    rates = np.abs(np.asarray(jax.jit(jax.vmap(schedule))(marks), np.float64))
    rates[: rates.argmax()] = peak = rates.max()
    limit = periods[0] * (adaptive.growth * peak) ** 2 * _SLACK
    chosen = np.full(len(marks), periods[0])
    for period in periods[1:]:
        chosen[period * rates**2 <= limit] = period
    marks, chosen = marks[marks >= start], chosen[marks >= start]
    changes = np.flatnonzero(np.diff(chosen, prepend=0))
    return set_course(plan, tuple((int(marks[i]), int(chosen[i])) for i in changes))


def choose_by_loss(
    periods: Sequence[int], period: int, first: float, last: float, loss: float
) -> int:
    """Returns the next period, given the losses of the first and the last two windows.

    Example:
        >>> choose_by_loss((2, 4, 8), 8, first=4.0, last=2.0, loss=1.0)
        4
        >>> choose_by_loss((2, 4, 8), 4, first=4.0, last=1.0, loss=1.1)
        2
    """
    if loss >= last:
        period = periods[max(periods.index(period) - 1, 0)]
    if first <= 0:  # The ratio of such losses says nothing about progress.
        return period
    enough = (p for p in periods if p**2 * first >= periods[-1] ** 2 * loss)
    return min(period, next(enough, period))
