"""`stale_synchronous(bound, delays)`: gradients arrive up to `bound` late.

Each member keeps the sum of its unsent gradients p_i and the number of steps until it
sends again w_i, both 0 at first. At step t
    p_i <- p_i + g_i
    if w_i = 0:  r_i = p_i;  p_i <- 0;  w_i <- a delay drawn at t, at most `bound`
    else:        r_i = 0;    w_i <- w_i - 1
    g_i <- mean_j r_j + (g_i - r_i) (1/N)
so that a member uses its own gradient at once, and those of others when they arrive.

Limit: bound = 0 is `synchronous`.

Ho et al., "More effective distributed ML via a stale synchronous parallel parameter
server", NIPS 2013. The clocks are simulated: all members take the same steps.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import StaleSynchronous
from diamond.runtime.reference import exchange
from diamond.runtime.reference.consistency import delays
from diamond.runtime.reference.exchange import ExchangeResult
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Array, Vector


class Unsent(NamedTuple):
    """The state of one member."""

    pending: Vector  # [parameters]: p_i, the sum of the gradients not sent
    wait: Array  # []: w_i, an int32


def init(rule: StaleSynchronous, x: Vector) -> Unsent:
    """Returns the initial state, without unsent gradients."""
    return Unsent(0 * x, np.zeros((), np.int32))


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Returns the gradients that have arrived, plus each member's own unsent ones."""
    agreement = axis.agreement_at(state.step)
    rule = agreement.consistency
    drawn = delays.sample_delays(
        rule.delays, rule.bound, axis, agreement.age(state.step)
    )
    results = [
        _send_or_wait(memory, g, delay)
        for memory, g, delay in zip(state.rule_states(axis), grads, drawn, strict=True)
    ]
    state = state.with_rule_states(axis, [memory for _, memory in results])
    sent = [r for r, _ in results]
    means, state = exchange.average_over(axis, state, sent)
    own = [(g - r) * (1 / axis.size) for g, r in zip(grads, sent, strict=True)]
    return [mean + rest for mean, rest in zip(means, own, strict=True)], state


def _send_or_wait(memory: Unsent, g: Vector, delay: int) -> tuple[Vector, Unsent]:
    """Returns r_i, and the member's new state."""
    pending = memory.pending + g
    if memory.wait == 0:
        return pending, Unsent(0 * pending, np.asarray(delay, np.int32))
    return 0 * pending, Unsent(pending, np.asarray(memory.wait - 1, np.int32))
