"""Streaming DiLoCo: exchanges P fragments in turn, and merges each D steps later.

x_i are a member's parameters, a is the anchor, and A is the argument `merge`.
Fragment p of the model (see `fragments`) is sent every H steps, H/P steps after the
previous fragment. At the end of such a step
    d_p = mean_i (a_p - x_i,p)
and D steps later, at once for D = 0,
    y_p   = the outer step from a_p by d_p, see `outer`
    a_p   <- y_p
    x_i,p <- A x_i,p + (1 - A) y_p
or, with progress = keep and s_i,p the x_i,p when it was sent,
    x_i,p <- x_i,p + (1 - A) (y_p - s_i,p)
so that the anchor is equal for all copies, which themselves are only equal if A = 0 and
D = 0.

Limits: P = 1, D = 0 and A = 0 are plain `local`.

Douillard et al., "Streaming DiLoCo with overlapping communication: towards a
distributed free lunch", arXiv 2501.18512, 2025. Shen et al., "Faster distributed deep
net training: computation and communication decoupled SGD", arXiv 1906.12043, 2019.
"""

from diamond.dsl.vocabulary import Local
from diamond.runtime.reference import exchange, vectors
from diamond.runtime.reference.consistency.fragments import assign_fragments
from diamond.runtime.reference.consistency.local import LocalState
from diamond.runtime.reference.outer import outer_step
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import LeafIndices, Vector


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Sends the fragment that is due, and merges the one that has arrived."""
    agreement = axis.agreement_at(state.step)
    rule: Local = agreement.consistency
    for fragment, leaves in enumerate(
        assign_fragments(state.params[0], rule.fragments)
    ):
        if not leaves:
            continue
        if agreement.is_due(state.step, fragment):
            state = _send(axis, state, fragment, leaves)
        if _arrives(agreement, state.step, fragment):
            state = _merge(axis, state, leaves)
    return state


def _arrives(agreement: Agreement, step: int, fragment: int) -> bool:
    sent_at = step - agreement.consistency.delay
    return sent_at >= agreement.rule_start and agreement.is_due(sent_at, fragment)


def _send(
    axis: ReplicaAxis, state: ReferenceState, fragment: int, leaves: LeafIndices
) -> ReferenceState:
    """Stores d_p at each member until it is merged."""
    indices = _find_indices(state, leaves)
    memories, points = state.rule_states(axis), state.flat_params
    displacements = [
        (memory.anchor - x)[indices] for memory, x in zip(memories, points, strict=True)
    ]
    displacements, state = exchange.average_over(
        axis, state, displacements, fragment, leaves
    )
    new_memories = [
        memory._replace(
            sent=_replace_at(_sent(memory), indices, d),
            left=None
            if memory.left is None
            else _replace_at(memory.left, indices, x[indices]),
        )
        for memory, d, x in zip(memories, displacements, points, strict=True)
    ]
    return state.with_rule_states(axis, new_memories)


def _merge(
    axis: ReplicaAxis, state: ReferenceState, leaves: LeafIndices
) -> ReferenceState:
    rule = axis.agreement_at(state.step).consistency
    indices = _find_indices(state, leaves)
    memories, points = list(state.rule_states(axis)), state.flat_params
    for i, (memory, x) in enumerate(zip(memories, points, strict=True)):
        a, b, d = (v[indices] for v in (memory.anchor, memory.momentum, _sent(memory)))
        y, b = outer_step(rule.outer, axis.size, a, b, d)
        mixed = rule.merge * x[indices] + (1 - rule.merge) * y
        if memory.left is not None:
            mixed = x[indices] + (1 - rule.merge) * (y - memory.left[indices])
        points[i] = _replace_at(x, indices, mixed)
        memories[i] = LocalState(
            anchor=_replace_at(memory.anchor, indices, y),
            momentum=_replace_at(memory.momentum, indices, b),
            sent=memory.sent if rule.delay else None,
            left=memory.left,
        )
    return state.with_rule_states(axis, memories).with_flat_params(points)


def _sent(memory: LocalState) -> Vector:
    return 0 * memory.anchor if memory.sent is None else memory.sent


def _find_indices(state: ReferenceState, leaves: LeafIndices) -> Vector:
    return vectors.coordinates(vectors.get_layout(state.params[0]), leaves)


def _replace_at(vector: Vector, indices: Vector, values: Vector) -> Vector:
    """Returns a vector with new values at some coordinates."""
    result = vector.copy()
    result[indices] = values
    return result
