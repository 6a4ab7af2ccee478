"""`asynchronous(max_staleness = T)`: gradients of parameters that are some steps old.

In step t, member i computes its gradient at x(t - d), with a delay d <= T drawn at t:
    g_i <- grad_i(x(t - d))
    g_i <- g_i (1/max(d, 1))                          compensation = damped
    g_i <- g_i + strength * g_i * g_i * (x - x(t-d))  compensation = dc
    g_i <- mean_j g_j
where x before the first step of the rule equals x at that step.

Limits: T = 0 is `synchronous`. With a constant delay d and sgd(lr), training on a
parabola of curvature h is stable if and only if lr h < 2 sin(pi/(4 d + 2)).

Lian, Huang, Li and Liu, "Asynchronous parallel stochastic gradient for nonconvex
optimization", arXiv 1506.08272, 2015. Damped: Zhang, Gupta, Lian and Liu,
"Staleness-aware async-SGD for distributed deep learning", arXiv 1511.05950, 2016. dc:
Zheng et al., "Asynchronous stochastic gradient descent with delay compensation",
arXiv 1609.08326, 2017. Here all members' gradients are applied together.
"""

from collections.abc import Sequence

import numpy as np

from diamond.dsl.vocabulary import Asynchronous
from diamond.runtime.reference import exchange
from diamond.runtime.reference.consistency import delays, versions
from diamond.runtime.reference.exchange import ExchangeResult
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector


def view(
    axis: ReplicaAxis, state: ReferenceState, points: Sequence[Vector]
) -> list[Vector]:
    """Returns x(t - d) of each member."""
    histories = versions.past_versions(axis, state, points)
    pairs = zip(histories, _draw_delays(axis, state), strict=True)
    return [history[delay] for history, delay in pairs]


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Returns the mean of the gradients, compensated for their age."""
    rule, points = axis.agreement_at(state.step).consistency, state.flat_params
    compensated = [
        _compensate(rule, g, delay, x, old_x)
        for g, delay, x, old_x in zip(
            grads,
            _draw_delays(axis, state),
            points,
            view(axis, state, points),
            strict=True,
        )
    ]
    return exchange.average_over(axis, versions.push_version(axis, state), compensated)


def _draw_delays(axis: ReplicaAxis, state: ReferenceState) -> list[int]:
    agreement = axis.agreement_at(state.step)
    rule, age = agreement.consistency, agreement.age(state.step)
    return delays.sample_delays(rule.delays, rule.max_staleness, axis, age)


def _compensate(
    rule: Asynchronous, g: Vector, delay: int, x: Vector, old: Vector
) -> Vector:
    if rule.compensation == "damped":
        return g * (1 / max(delay, 1))
    if rule.compensation == "dc":
        return np.asarray(g + rule.strength * g * g * (x - old))
    return g
