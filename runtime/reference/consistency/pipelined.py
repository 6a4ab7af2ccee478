"""`pipelined(delay = D)`: averages gradients, and applies them D steps later.

    queue of D means, zeros at the beginning
    g_i <- the oldest;  mean_j g_j joins the queue

Limit: it equals `synchronous` with a delay of D steps.

Li, Yu, Li, Avestimehr, Kim and Schwing, "Pipe-SGD: a decentralized pipelined SGD
framework for distributed deep net training", arXiv 1811.03619, 2018; its width K is
D + 1.
"""

from collections.abc import Sequence
from typing import NamedTuple

from diamond.dsl.vocabulary import Pipelined
from diamond.runtime.reference import exchange
from diamond.runtime.reference.exchange import ExchangeResult
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector


class Queue(NamedTuple):
    """The state of one member."""

    means: tuple[Vector, ...]  # [delay][parameters]: the oldest first


def init(rule: Pipelined, x: Vector) -> Queue:
    """Returns a queue of zeros."""
    return Queue((0 * x,) * rule.delay)


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Returns the oldest mean of each member's queue."""
    queues = state.rule_states(axis)
    means, state = exchange.average_over(axis, state, grads)
    pairs = zip(queues, means, strict=True)
    pushed = [Queue((*queue.means[1:], mean)) for queue, mean in pairs]
    state = state.with_rule_states(axis, pushed)
    return [queue.means[0] for queue in queues], state
