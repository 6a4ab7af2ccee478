"""`local(every = H)`: copies take H steps alone, then exchange parameters.

At the first step of the rule, a_i = x_i. At the end of every H-th step after it
    d   = mean_i (a_i - x_i)
    x_i <- the outer step from a_i by d, see `outer`
and when all axes have finished the step, a_i <- x_i. Without compression and a
`quorum`, the outer step `average` is computed as x_i <- mean_j x_j.

After the exchange of parameters, the optimizer's state is changed by
`keep`     nothing
`average`  its floating-point arrays are averaged over the axis, uncompressed
`reset`    it is initialized again, at the new x_i

See `correction` for what members with unequal data do at each step.

Limit: every = 1, `average` and plain sgd are `synchronous`.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from diamond.dsl.vocabulary import AllReduce, Average, Local, NoCompression
from diamond.runtime.reference import compute, correction, exchange
from diamond.runtime.reference.outer import outer_step
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import Vector, average


class LocalState(NamedTuple):
    """The state of one member; checkpoints contain the names."""

    anchor: Vector  # [parameters]: a_i, the parameters after the last exchange
    momentum: Vector  # [parameters]: the buffer of the outer step
    sent: Vector | None  # [parameters]: d in transit, None without delay
    left: Vector | None = None  # [parameters]: x_i when sent, for `progress = keep`
    drift: Vector | None = None  # [parameters]: h_i of the correction `scaffold`


def init(rule: Local, x: Vector) -> LocalState:
    """Returns the initial state, with the anchor at x."""
    left = x if rule.progress == "keep" else None
    drift = correction.init(rule.correction, x)
    return LocalState(x, 0 * x, 0 * x if rule.delay else None, left, drift)


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Takes the outer step, if an exchange is due."""
    agreement, points = axis.agreement_at(state.step), state.flat_params
    if not agreement.is_due(state.step):
        return state
    if _exchanges_parameters(agreement, state.step) and not axis.has_quorum:
        means, state = exchange.average_over(axis, state, points)
        return state.with_flat_params(means)
    memories = state.rule_states(axis)
    displacements = [
        memory.anchor - x for memory, x in zip(memories, points, strict=True)
    ]
    displacements, state = exchange.average_over(axis, state, displacements)
    outer = [
        outer_step(
            agreement.consistency.outer, axis.size, memory.anchor, memory.momentum, d
        )
        for memory, d in zip(memories, displacements, strict=True)
    ]
    every = agreement.every
    memory_after = [
        memory._replace(
            momentum=b,
            drift=correction.learn_drift(memory.drift, x, memory.anchor - d, every),
        )
        for memory, (_, b), x, d in zip(
            memories, outer, points, displacements, strict=True
        )
    ]
    state = state.with_rule_states(axis, memory_after)
    return state.with_flat_params([x for x, _ in outer])


def finish(
    axis: ReplicaAxis, state: ReferenceState, optimizer: optax.GradientTransformation
) -> ReferenceState:
    """After an exchange, sets the anchors and updates the optimizer's state."""
    agreement, points = axis.agreement_at(state.step), state.flat_params
    if not agreement.is_due(state.step):
        return state
    memories = state.rule_states(axis)
    pairs = zip(memories, points, strict=True)
    anchored = [memory._replace(anchor=x) for memory, x in pairs]
    state = state.with_rule_states(axis, anchored)
    if agreement.consistency.state == "average":
        averaged = _average_states(axis, state.step, state.optimizer)
        return state._replace(optimizer=averaged)
    if agreement.consistency.state == "reset":
        begin = compute.cached_jit(optimizer.init)
        return state._replace(optimizer=tuple(map(begin, state.params)))
    return state


def _exchanges_parameters(agreement: Agreement, step: int) -> bool:
    """Whether x is averaged directly, not its displacement from the anchor."""
    term, rule = agreement.centralization, agreement.consistency
    averages = rule.outer == Average() and rule.correction is None
    takes_mean = isinstance(term, AllReduce) and term.reduce == "mean"
    return averages and takes_mean and agreement.codec_at(step) == NoCompression()


def _average_states(
    axis: ReplicaAxis, step: int, states: Sequence[Any]
) -> tuple[Any, ...]:
    averaged = list(states)
    for group in axis.groups:
        weighed = axis.weigh(step, [states[i] for i in group])
        mean = jax.tree.map(_mean_of_floats, *weighed)
        for i in group:
            averaged[i] = compute.take_floats(states[i], mean)
    return tuple(averaged)


def _mean_of_floats(*leaves: Any) -> Any:
    arrays = [np.asarray(leaf) for leaf in leaves]
    return average(arrays) if compute.is_floating(arrays[0]) else leaves[0]
