"""NumPy reference for `local(every = H)`: local SGD, DiLoCo and their relatives.

The model replicas along a mesh axis (the members) take H optimizer steps independently
between exchanges. Each stores an anchor a_i, its parameters x_i after the previous
exchange or at the rule's first step. After every H-th optimizer update,

    d    = mean_i (a_i - x_i)
    x_i <- outer_step(a_i, d)    see `outer.py`
    a_i <- x_i                   once all axes have exchanged

Under gossip, d = a_i - x_i instead, and a round of gossip follows the outer step.

With H = 1, the outer step `average` and plain SGD, this equals `synchronous`.
`correction.py` has the per-step corrections for non-IID data.
"""

from typing import Any, NamedTuple

import jax
import optax

from diamond.dsl.vocabulary import Average, Local, NoCompression, Scaffold
from diamond.dsl.vocabulary.optax.traits import find_moment
from diamond.dsl.vocabulary.queries.traits import (
    count_queued_rounds,
    list_moment_periods,
)
from diamond.runtime.core.reference import exchange, jax_ops
from diamond.runtime.core.reference.centralization import gossip
from diamond.runtime.core.reference.consistency.outer import step_fragment
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.core.reference.updates import keep_settings
from diamond.runtime.core.reference.vectors import Vector


class LocalState(NamedTuple):
    """One member's state under `local`, including the streaming variant.

    All arrays have shape `[num_params]`.

    Attributes:
        anchor: a_i, the parameters after the last exchange.
        momentum: Buffer of the outer optimizer, which may be optax's states instead.
        pending_mean: Mean delta d that is still in flight. None without a `delay`.
        snapshot: x_i at the time d was sent. None unless `progress = keep`.
        drift: SCAFFOLD's per-step drift estimate. None without that correction.
        changes: What the latest rounds add to x_i, oldest first. Empty unless the
            `delay` is a period or more, and then there is no mean and no snapshot.
        late_update: u_i and tau_i of `buffered.py`. None without a `buffer`.
        own_variate: With `clients`, SCAFFOLD's u_i. `drift` is then the shared u.
    """

    anchor: Vector
    momentum: Any
    pending_mean: Vector | None
    snapshot: Vector | None = None
    drift: Vector | None = None
    changes: tuple[Vector, ...] = ()
    late_update: tuple[Vector, int] | None = None
    own_variate: Vector | None = None


def init(rule: Local, params: Vector) -> LocalState:
    """Returns a state anchored at the flat `params`, with zero buffers."""
    if num_rounds := count_queued_rounds(rule):
        return LocalState(params, 0 * params, None, changes=(0 * params,) * num_rounds)
    return LocalState(
        anchor=params,
        momentum=0 * params,
        pending_mean=0 * params if rule.delay else None,
        snapshot=params if rule.progress == "keep" else None,
        drift=0 * params if isinstance(rule.correction, Scaffold) else None,
        late_update=(0 * params, 0) if rule.buffer else None,
    )


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Takes the outer step along `axis`, if an exchange is due at this step.

    The anchors stay unchanged until `finish_exchange`, because an outer axis may still
    change the parameters in the same step.
    """
    agreement = axis.agreement_at(state.step)
    if not agreement.is_due(state.step):
        return state
    params = state.flat_params
    # Averaging the parameters directly is equivalent only if all anchors are equal.
    # Under a quorum, a late member has an older anchor.
    if _is_exact_average(agreement, state.step) and not axis.has_quorum:
        means, state = exchange.average_over(axis, state, params)
        return state.with_flat_params(means)

    rule = agreement.consistency
    rule_states = list(state.rule_states(axis))
    deltas = [old.anchor - x for old, x in zip(rule_states, params, strict=True)]
    mean_deltas, state = exchange.average_over(axis, state, deltas)
    for member, delta in enumerate(mean_deltas):
        old = rule_states[member]
        drift, own = old.drift, old.own_variate
        if drift is not None and own is not None:
            own = own - drift + deltas[member] / rule.every
            drift = drift + axis.share * (delta / rule.every - drift)
        elif drift is not None:
            # This recovers the members' mean without a second exchange.
            mean = old.anchor - delta
            drift = drift + (params[member] - mean) / rule.every
        params[member], momentum = step_fragment(
            axis, state, old.anchor, old.momentum, delta
        )
        rule_states[member] = old._replace(
            momentum=momentum, drift=drift, own_variate=own
        )
    return state.with_rule_states(axis, rule_states).with_flat_params(params)


def mix_outer_steps(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Takes each member's own outer step and gossips, if an exchange is due."""
    agreement = axis.agreement_at(state.step)
    if not agreement.is_due(state.step):
        return state
    params, rule_states = [], []
    for old, x in zip(state.rule_states(axis), state.flat_params, strict=True):
        stepped, momentum = step_fragment(
            axis, state, old.anchor, old.momentum, old.anchor - x
        )
        params.append(stepped)
        rule_states.append(old._replace(momentum=momentum))
    state = state.with_rule_states(axis, rule_states).with_flat_params(params)
    return gossip.exchange_parameters(axis, state)


def finish_exchange(
    axis: ReplicaAxis, state: ReferenceState, optimizer: optax.GradientTransformation
) -> ReferenceState:
    """Moves the anchors after an exchange, and applies the rule's `state` policy.

    The policy concerns the inner optimizer's state. `keep` leaves it unchanged,
    `average` averages its floating-point arrays without compression, and `reset`
    reinitializes it at the new parameters, except for its schedules.

    Args:
        axis: Replica axis that uses this rule.
        state: Engine state after all axes have exchanged parameters.
        optimizer: The inner optimizer, needed for `reset`.
    """
    agreement = axis.agreement_at(state.step)
    if not agreement.is_due(state.step):
        return state
    pairs = zip(state.rule_states(axis), state.flat_params, strict=True)
    state = state.with_rule_states(axis, [old._replace(anchor=x) for old, x in pairs])
    if agreement.consistency.state == "average":
        opt_states = exchange.average_floats(axis, state.step, state.optimizer)
        return state._replace(optimizer=opt_states)
    if agreement.consistency.state == "reset":
        init_optimizer = jax_ops.cached_jit(optimizer.init)
        fresh = map(init_optimizer, state.params)
        pairs = zip(state.optimizer, fresh, strict=True)
        return state._replace(optimizer=tuple(keep_settings(*pair) for pair in pairs))
    return average_moments(axis, state)


def average_moments(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Averages each moment of the inner optimizer whose own period ends now."""
    agreement = axis.agreement_at(state.step)
    periods = list_moment_periods(agreement.consistency)
    num_steps = agreement.age_at(state.step) + 1
    due = [moment for moment, period in periods.items() if num_steps % period == 0]
    if not due:
        return state

    def choose(keys: Any, own: Any, mean: Any) -> Any:
        path = jax.tree_util.keystr(keys, simple=True, separator="/")
        return mean if find_moment(path) in due else own

    means = exchange.average_floats(axis, state.step, state.optimizer)
    opt_states = jax.tree.map_with_path(choose, state.optimizer, means)
    return state._replace(optimizer=opt_states)


def _is_exact_average(agreement: Agreement, step: int) -> bool:
    """Whether the exchange reduces to an uncompressed mean of the parameters."""
    centralization, rule = agreement.centralization, agreement.consistency
    is_average = rule.outer == Average() and rule.correction is None
    is_mean = getattr(centralization, "reduce", "mean") == "mean"
    return is_average and is_mean and agreement.codec_at(step) == NoCompression()
