"""NumPy reference for `synchronous`: standard data parallelism.

At every step, before the optimizer update, the model replicas along a mesh axis (the
members) average their gradients:

    g_i <- mean_j g_j

If the members start out identical, this equals training one model on the global batch.
"""

from collections.abc import Sequence

from diamond.runtime.core.reference import coded, exchange
from diamond.runtime.core.reference.exchange import ExchangeResult
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector


def exchange_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    """Replaces each member's gradient by the mean over its group along `axis`.

    Args:
        axis: Replica axis to average over, which also selects the codec.
        state: Engine state at the current step.
        grads: One `[num_params]` gradient for every member of the mesh.

    Returns:
        The averaged gradients, in the same order, and `state` with new codec states.
    """
    if axis.num_stragglers:
        # Under gradient coding, several members compute each gradient, and only one of
        # them may count.
        return coded.decode_gradients(axis, state.step, grads), state
    return exchange.average_over(axis, state, grads)
