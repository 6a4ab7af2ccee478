"""NumPy reference for `stale_synchronous(bound, delays)`: bounded staleness (SSP).

Each of N members (model replicas) applies its gradient g_i immediately, but the others
receive it up to `bound` steps later. A member stores the sum p_i of its unsent
gradients and a countdown w_i, both initially 0. At every step it sends r_i:

    p_i <- p_i + g_i
    if w_i = 0:  r_i = p_i,  p_i <- 0,  w_i <- a random delay of at most `bound`
    otherwise:   r_i = 0,    w_i <- w_i - 1
    g_i <- mean_j r_j + (g_i - r_i) / N

The delays are simulated, and all members step in lockstep. `bound = 0` gives
`synchronous`.

References:
    Ho et al., "More effective distributed ML via a stale synchronous parallel parameter
    server", NIPS 2013.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import StaleSynchronous
from diamond.runtime.core.reference import exchange
from diamond.runtime.core.reference.consistency.delays import sample_delays
from diamond.runtime.core.reference.exchange import ExchangeResult
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Array, Vector


class Backlog(NamedTuple):
    """One member's gradients that the other members have not received yet."""

    pending: Vector  # p_i, shape [num_params].
    wait: Array  # w_i, the steps until the next send, as an int32 scalar.


def init(rule: StaleSynchronous, params: Vector) -> Backlog:
    """Returns an empty backlog for `params`, which sends at the first step."""
    return Backlog(0 * params, np.zeros((), np.int32))


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Combines each member's fresh gradient with the gradients that arrive now.

    Args:
        axis: Replica axis to exchange over.
        state: Engine state at the current step, which holds the backlogs.
        grads: One `[num_params]` gradient for every member of the mesh.

    Returns:
        The gradient that each member applies, and the updated engine state.
    """
    rule = axis.agreement_at(state.step).consistency
    waits = sample_delays(rule.delays, rule.bound, axis, state.step)
    messages, backlogs = [], []
    for backlog, grad, wait in zip(state.rule_states(axis), grads, waits, strict=True):
        pending = backlog.pending + grad
        if backlog.wait == 0:
            messages.append(pending)
            backlogs.append(Backlog(0 * pending, np.asarray(wait, np.int32)))
        else:
            # A waiting member still takes part in the mean, with zeros.
            messages.append(0 * pending)
            backlogs.append(Backlog(pending, np.asarray(backlog.wait - 1, np.int32)))
    state = state.with_rule_states(axis, backlogs)
    means, state = exchange.average_over(axis, state, messages)
    # A member applies its gradients as it computes them, so it must not count them
    # again in its message.
    for member, mean in enumerate(means):
        means[member] = mean + (grads[member] - messages[member]) * (1 / axis.size)
    return means, state
