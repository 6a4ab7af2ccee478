"""The corrections of `local` for members with unequal data.

With a_i the parameters of member i after the last exchange, and H the steps between two
exchanges:

`proximal(mu)` (T. Li et al., "Federated optimization in heterogeneous networks", arXiv
1812.06127, 2018), before the update of each step
    g_i <- g_i + mu (x_i - a_i)
`scaffold` (S. P. Karimireddy et al., "SCAFFOLD: Stochastic controlled averaging for
federated learning", arXiv 1910.06378, 2020, in units of parameters), with h_i = 0 at
first, after the update of each step
    x_i <- x_i - h_i
and at an exchange, before it
    h_i <- h_i + (x_i - mean_j x_j) / H

Limits: with plain sgd, `scaffold` is the paper's algorithm; `proximal(0)` is nothing.
"""

from collections.abc import Sequence

from diamond.dsl.vocabulary import Proximal, Scaffold, Term
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Vector

check_implementations(
    "correction", (Proximal, Scaffold), "runtime/reference/correction.py"
)


def init(term: Term | None, x: Vector) -> Vector | None:
    """Returns the first h_i of a member at x, or None without `scaffold`."""
    return 0 * x if isinstance(term, Scaffold) else None


def correct_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> list[Vector]:
    """Returns the gradients that the members' optimizers are given."""
    term = axis.agreement_at(state.step).consistency.correction
    if not isinstance(term, Proximal):
        return list(grads)
    points, memories = state.flat_params, state.rule_states(axis)
    return [
        g + term.mu * (x - memory.anchor)
        for g, x, memory in zip(grads, points, memories, strict=True)
    ]


def correct_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Changes the members' parameters after their update."""
    term = axis.agreement_at(state.step).consistency.correction
    if not isinstance(term, Scaffold):
        return state
    pairs = zip(state.flat_params, state.rule_states(axis), strict=True)
    return state.with_flat_params([x - memory.drift for x, memory in pairs])


def learn_drift(
    drift: Vector | None, x: Vector, mean: Vector, every: int
) -> Vector | None:
    """Returns the next h_i of a member at x, given the mean of all members."""
    return None if drift is None else drift + (x - mean) / every
