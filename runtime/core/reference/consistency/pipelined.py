"""NumPy reference for `pipelined(delay = D)`: gradient averaging with a fixed delay.

The model replicas along a mesh axis (the members) average their gradients at every
step, but apply each mean D steps later, so that communication can overlap with compute:

    g_i(t) <- mean_j g_j(t - D), or 0 during the rule's first D steps

Apart from the delay, this is `synchronous`. The paper's pipeline width K is D + 1.

References:
    Li, Yu, Li, Avestimehr, Kim and Schwing, "Pipe-SGD: a decentralized pipelined SGD
    framework for distributed deep net training", arXiv 1811.03619, 2018.
"""

from collections.abc import Sequence
from typing import NamedTuple

from diamond.dsl.vocabulary import Pipelined
from diamond.runtime.core.reference import exchange
from diamond.runtime.core.reference.exchange import ExchangeResult
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector


class Queue(NamedTuple):
    """One member's mean gradients that are still in flight."""

    means: tuple[Vector, ...]  # D vectors of shape [num_params], oldest first.


def init(rule: Pipelined, params: Vector) -> Queue:
    """Returns a queue of D zero gradients shaped like `params`."""
    return Queue((0 * params,) * rule.delay)


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Enqueues this step's mean gradient and dequeues the oldest one.

    Args:
        axis: Replica axis to average over.
        state: Engine state at the current step, which holds the queues.
        grads: One `[num_params]` gradient for every member of the mesh.

    Returns:
        Each member's mean from D steps ago, and the updated engine state.
    """
    queues = state.rule_states(axis)
    means, state = exchange.average_over(axis, state, grads)
    pairs = zip(queues, means, strict=True)
    new_queues = [Queue((*queue.means[1:], mean)) for queue, mean in pairs]
    state = state.with_rule_states(axis, new_queues)
    return [queue.means[0] for queue in queues], state
