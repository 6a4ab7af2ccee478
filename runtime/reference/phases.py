"""Initializes the communication state of the reference engine, phase by phase.

The clauses of a replica axis can follow a schedule, such as `synchronous` for 100 steps
and then `local`. `init_exchange_states` allocates the state of every phase up front,
which keeps the pytree structure constant. Some of that state depends on the parameters
at the start of its phase, so the engine calls `start_phases` before every step.
"""

from collections.abc import Sequence

from diamond.dsl.vocabulary import Term
from diamond.runtime.reference import vectors
from diamond.runtime.reference.centralization import gossip
from diamond.runtime.reference.consistency import RULES
from diamond.runtime.reference.consistency.fragments import assign_fragments
from diamond.runtime.reference.exchange import init_codec_states
from diamond.runtime.reference.state import PerMember, ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import LeafIndices, Tree, Vector


def init_exchange_states(
    axes: Sequence[ReplicaAxis], state: ReferenceState
) -> ReferenceState:
    """Fills in the `rules`, `codecs` and `push_sums` fields of `state`.

    Args:
        axes: Replica axes, outermost first.
        state: Every phase is initialized as if it started from these parameters.
    """
    template, flat_params = state.params[0], state.flat_params
    rules, codecs, push_sums = [], [], []
    for axis in axes:
        rules.append(tuple(_init_rule(rule, flat_params) for rule in axis.rules))
        codecs.append(tuple(_init_codec(axis, a, template) for a in axis.agreements))
        push_sums.append(tuple(_init_push_sum(a, flat_params) for a in axis.agreements))
    return state._replace(
        rules=tuple(rules), codecs=tuple(codecs), push_sums=tuple(push_sums)
    )


def start_phases(axes: Sequence[ReplicaAxis], state: ReferenceState) -> ReferenceState:
    """Reinitializes the rule and push-sum states of phases that start at this step."""
    # Initial codec states depend only on shapes, so the preallocated ones stay valid.
    for axis in axes:
        agreement = axis.agreement_at(state.step)
        if agreement.rule_start == state.step:
            rule_states = _init_rule(agreement.consistency, state.flat_params)
            state = state.with_rule_states(axis, rule_states)
        if agreement.start == state.step:
            push_sums = _init_push_sum(agreement, state.flat_params)
            state = state.with_push_sum_states(axis, push_sums)
    return state


def _init_rule(rule: Term, params: Sequence[Vector]) -> PerMember:
    return tuple(RULES[type(rule)].init(rule, x) for x in params)


def _init_push_sum(agreement: Agreement, params: Sequence[Vector]) -> PerMember:
    return tuple(gossip.init(agreement.centralization, x) for x in params)


def _init_codec(
    axis: ReplicaAxis, agreement: Agreement, params: Tree
) -> tuple[PerMember, ...]:
    """Returns initial codec states, indexed `[model fragment][member]`."""
    layout = vectors.get_layout(params)
    leaves = [leaf for _, leaf in vectors.walk_leaves(params)]

    def init_fragment(indices: LeafIndices) -> PerMember:
        if not indices:  # The model has fewer layers than fragments.
            return (None,) * axis.num_members
        fragment = [leaves[k] for k in indices]
        return init_codec_states(axis, agreement, layout.select(indices), fragment)

    return tuple(map(init_fragment, assign_fragments(params, agreement.num_fragments)))
