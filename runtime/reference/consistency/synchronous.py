"""`synchronous`: averages gradients over the axis at every step.

    g_i <- mean_j g_j

With equal members this equals training on the whole batch.
"""

from collections.abc import Sequence

from diamond.runtime.reference import coded, exchange
from diamond.runtime.reference.exchange import ExchangeResult
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Returns the mean of each member's group."""
    if axis.stragglers:
        return coded.decode_gradients(axis, state.step, grads), state
    return exchange.average_over(axis, state, grads)
