"""The initial states of rules, codecs and push-sum."""

from collections.abc import Sequence
from typing import Any

from diamond.runtime.reference import consistency, exchange, vectors
from diamond.runtime.reference.centralization import gossip
from diamond.runtime.reference.consistency.fragments import assign_fragments
from diamond.runtime.reference.state import PerMember, ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import Tree, Vector


def init_memories(
    axes: tuple[ReplicaAxis, ...], trees: Sequence[Tree]
) -> dict[str, Any]:
    """Returns the initial states of all phases at given parameters."""
    points = [vectors.flatten(tree) for tree in trees]
    return {
        "rules": tuple(
            tuple(_init_rule(rule, points) for rule in axis.rules) for axis in axes
        ),
        "codecs": tuple(
            tuple(
                _init_codec(axis, agreement, trees[0], points)
                for agreement in axis.agreements
            )
            for axis in axes
        ),
        "push_sums": tuple(
            tuple(_init_push_sum(agreement, points) for agreement in axis.agreements)
            for axis in axes
        ),
    }


def start_phases(
    axes: tuple[ReplicaAxis, ...], state: ReferenceState
) -> ReferenceState:
    """Initializes the rules and push-sums that begin at this step."""
    points = state.flat_params
    for axis in axes:
        agreement = axis.agreement_at(state.step)
        if agreement.rule_start == state.step:
            memory = _init_rule(agreement.consistency, points)
            state = state.with_rule_states(axis, memory)
        if agreement.start == state.step:
            memory = _init_push_sum(agreement, points)
            state = state.with_push_sum_states(axis, memory)
    return state


def _init_rule(rule: Any, points: Sequence[Vector]) -> PerMember:
    return tuple(consistency.init(rule, x) for x in points)


def _init_push_sum(agreement: Agreement, points: Sequence[Vector]) -> PerMember:
    return tuple(gossip.init(agreement.centralization, x) for x in points)


def _init_codec(
    axis: ReplicaAxis, agreement: Agreement, tree: Tree, points: Sequence[Vector]
) -> tuple[PerMember, ...]:
    """Returns a codec's initial state for each fragment of the model."""
    layout = vectors.get_layout(tree)
    memory = []
    for leaves in assign_fragments(tree, agreement.num_fragments):
        if not leaves:  # a model with few layers may leave fragments empty
            memory.append((None,) * len(points))
            continue
        where = vectors.coordinates(layout, leaves)
        values = [x[where] for x in points]
        memory.append(exchange.init(axis, agreement, layout.select(leaves), values))
    return tuple(memory)
