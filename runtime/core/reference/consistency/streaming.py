"""NumPy reference for Streaming DiLoCo: `local` with `fragments`, `delay` or `merge`.

The model is split into P fragments. The model replicas (members) exchange each
fragment every H steps, staggered by H/P steps, and keep training for the D steps that
the message is in flight. Restricted to one fragment, let x_i be the parameters of
member i, a the anchor (the result of the previous exchange), and A the `merge` weight:

    on sending:     d    = mean_i (a - x_i)
                    s_i  = x_i
    D steps later:  a   <- outer_step(a, d)            see `outer.py`
                    x_i <- A x_i + (1 - A) a           by default
                    x_i <- x_i + (1 - A) (a - s_i)     if progress = keep
                    x_i <- x_i + (1 - A) (a - a_old)   instead, where d = 0, if
                                                       unsent = keep

All members share the anchor, but their parameters generally differ. With P = 1, D = 0
and A = 0, this is plain `local`.

If D >= H, rounds queue. There is one fragment, and progress is kept. A round then moves
the anchor at once, and holds back only the change c_i that it makes to a member:

    on sending:     y_i  = x_i + the sum of the c_i that were sent and have not arrived
                    d    = mean_i (a - y_i)
                    a   <- outer_step(a, d)
                    c_i  = (1 - A) (a - y_i)
                    c_i  = (1 - A) (a - a_old)         instead, where d = 0, if
                                                       unsent = keep
    D steps later:  x_i <- x_i + c_i                   before that step sends

References:
    Douillard et al., "Streaming DiLoCo with overlapping communication: towards a
    distributed free lunch", arXiv 2501.18512, 2025.
    Shen et al., "Faster distributed deep net training: computation and communication
    decoupled SGD", arXiv 1906.12043, 2019.
"""

import numpy as np

from diamond.runtime.core.reference import exchange, vectors
from diamond.runtime.core.reference.consistency.fragments import assign_fragments
from diamond.runtime.core.reference.consistency.outer import step_fragment
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Sends any fragment that is due, and merges any fragment that arrives.

    Args:
        axis: Replica axis that uses this rule.
        state: Engine state after the optimizer update. It holds one `LocalState` per
            member, whose vectors span all fragments.

    Returns:
        The state with new parameters, rule states and codec states.
    """
    agreement = axis.agreement_at(state.step)
    send_step = state.step - agreement.consistency.delay
    was_active = send_step >= agreement.rule_start
    if agreement.consistency.delay >= agreement.consistency.every:
        if was_active and agreement.is_due(send_step):
            pairs = zip(state.flat_params, state.rule_states(axis), strict=True)
            state = state.with_flat_params([x + old.changes[0] for x, old in pairs])
        return _queue_round(axis, state) if agreement.is_due(state.step) else state
    fragments = assign_fragments(state.params[0], agreement.num_fragments)
    for fragment_index, leaf_indices in enumerate(fragments):
        if not leaf_indices:  # The model has fewer layers than fragments.
            continue
        mask = vectors.mask_leaves(vectors.get_layout(state.params[0]), leaf_indices)
        # Send first, so that a fragment without a delay is merged in the same step.
        if agreement.is_due(state.step, fragment_index):
            state = _send_fragment(axis, state, fragment_index, mask)
        if was_active and agreement.is_due(send_step, fragment_index):
            state = _merge_fragment(axis, state, fragment_index, mask)
    return state


def _queue_round(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Takes the outer step, and replaces the change that has arrived by a new one."""
    rule, olds = axis.agreement_at(state.step).consistency, state.rule_states(axis)
    pairs = zip(olds, state.flat_params, strict=True)
    ys = [x + sum(old.changes[1:]) for old, x in pairs]
    deltas = [old.anchor - y for old, y in zip(olds, ys, strict=True)]
    mean_deltas, state = exchange.average_over(axis, state, deltas)
    news = []
    for old, y, d in zip(olds, ys, mean_deltas, strict=True):
        anchor, momentum = step_fragment(axis, state, old.anchor, old.momentum, d)
        start = np.where(d == 0, old.anchor, y) if rule.unsent == "keep" else y
        changes = *old.changes[1:], (1 - rule.merge) * (anchor - start)
        news.append(old._replace(anchor=anchor, momentum=momentum, changes=changes))
    return state.with_rule_states(axis, news)


def _send_fragment(
    axis: ReplicaAxis, state: ReferenceState, fragment_index: int, mask: Vector
) -> ReferenceState:
    """Averages the deltas under `mask` and stores the mean, with any snapshot s_i."""
    rule_states, params = state.rule_states(axis), state.flat_params
    deltas = [old.anchor - x for old, x in zip(rule_states, params, strict=True)]
    mean_deltas, state = exchange.average_over(axis, state, deltas, fragment_index)
    new_states = []
    for old, delta, x in zip(rule_states, mean_deltas, params, strict=True):
        # Without a delay, the buffer only exists until the merge in the same step.
        if old.pending_mean is not None:
            delta = np.where(mask, delta, old.pending_mean)
        snapshot = None if old.snapshot is None else np.where(mask, x, old.snapshot)
        new_states.append(old._replace(pending_mean=delta, snapshot=snapshot))
    return state.with_rule_states(axis, new_states)


def _merge_fragment(
    axis: ReplicaAxis, state: ReferenceState, fragment_index: int, mask: Vector
) -> ReferenceState:
    """Takes the outer step under `mask` and blends it into every member."""
    rule = axis.agreement_at(state.step).consistency
    rule_states, params = list(state.rule_states(axis)), state.flat_params
    for member, (old, x) in enumerate(zip(rule_states, params, strict=True)):
        anchor, momentum = step_fragment(
            axis, state, old.anchor, old.momentum, old.pending_mean, fragment_index
        )
        if old.snapshot is None:
            merged = rule.merge * x + (1 - rule.merge) * anchor
        else:
            # Preserve the local progress made while the message was in flight.
            merged = x + (1 - rule.merge) * (anchor - old.snapshot)
        if rule.unsent == "keep":
            followed = x + (1 - rule.merge) * (anchor - old.anchor)
            merged = np.where(old.pending_mean == 0, followed, merged)
        params[member] = np.where(mask, merged, x)
        rule_states[member] = old._replace(
            anchor=anchor,
            momentum=momentum,
            pending_mean=old.pending_mean if rule.delay else None,
        )
    return state.with_rule_states(axis, rule_states).with_flat_params(params)
