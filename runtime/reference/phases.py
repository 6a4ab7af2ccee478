"""Initializes the communication state of the reference engine, phase by phase.

The clauses of a replica axis can follow a schedule, such as `synchronous` for 100 steps
and then `local`. `init_state` allocates the state of every phase up front,
which keeps the pytree structure constant. Some of that state depends on the parameters
at the start of its phase, so the engine calls `start_phases` before every step.
"""

from collections.abc import Sequence

from diamond.dsl.vocabulary import Term
from diamond.runtime.reference import vectors
from diamond.runtime.reference.centralization import gossip
from diamond.runtime.reference.consistency.registry import RULES
from diamond.runtime.reference.exchange import init_codec_states
from diamond.runtime.reference.state import PerMember, ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import Tree, Vector


def init_state(
    axes: Sequence[ReplicaAxis], params: tuple[Tree, ...], opt_states: PerMember
) -> ReferenceState:
    """Returns the state at step 0, with a slot for every phase of every axis.

    Args:
        axes: Replica axes, outermost first.
        params: Each member's parameters. Every phase is initialized as if it started
            from these.
        opt_states: Each member's optax state.
    """
    flat_params = [vectors.flatten(tree) for tree in params]
    rules, codecs, push_sums = [], [], []
    for axis in axes:
        agreements = axis.agreements
        rules.append(tuple(_init_rule(rule, flat_params) for rule in axis.rules))
        codecs.append(tuple(init_codec_states(axis, a, params[0]) for a in agreements))
        push_sums.append(tuple(_init_push_sum(a, flat_params) for a in agreements))
    return ReferenceState(
        0, params, opt_states, tuple(rules), tuple(codecs), tuple(push_sums)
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
