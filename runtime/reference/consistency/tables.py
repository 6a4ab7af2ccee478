"""The hooks of each consistency rule.

In each step the engine calls these hooks of every axis's current rule, in this order:

start                returns a member's state at the first step of the rule
view                 returns the parameters at which gradients are computed
exchange_gradients   returns the gradients after the exchange, innermost axis first
correct_gradients    returns the gradients that the optimizers are given
                     (then each member's optimizer updates its parameters)
correct_parameters   changes the parameters of each member by itself
exchange_parameters  changes the parameters, innermost axis first
finish               runs when all axes are done, for example to set anchors
on_outer_move        runs last, if an outer axis has changed the members' parameters

By default a hook changes nothing. Under `gossip` the members' parameters are mixed, and
the rule only decides at which steps.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import optax

from diamond.dsl.vocabulary import (
    Asynchronous,
    Elastic,
    Ensemble,
    Gossip,
    Hogwild,
    Local,
    Pipelined,
    StaleSynchronous,
    Synchronous,
)
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.dsl.vocabulary.traits import is_streaming
from diamond.runtime.reference import correction
from diamond.runtime.reference.centralization import gossip
from diamond.runtime.reference.consistency import (
    asynchronous,
    elastic,
    hogwild,
    local,
    pipelined,
    stale_synchronous,
    streaming,
    synchronous,
    versions,
)
from diamond.runtime.reference.exchange import ExchangeResult
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import Vector


def _remember_nothing(rule: Any, x: Vector) -> None:
    return None


def _keep_vectors(
    axis: ReplicaAxis, state: ReferenceState, vectors: Sequence[Vector]
) -> list[Vector]:
    return list(vectors)


def _keep_gradients(
    axis: ReplicaAxis, state: ReferenceState, grads: Sequence[Vector]
) -> ExchangeResult:
    return list(grads), state


def _keep_state(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    return state


def _finish_nothing(
    axis: ReplicaAxis, state: ReferenceState, optimizer: optax.GradientTransformation
) -> ReferenceState:
    return state


class Rule(NamedTuple):
    """The hooks of a rule; see the module's docstring."""

    init: Callable[[Any, Vector], Any] = _remember_nothing
    view: Callable[[ReplicaAxis, ReferenceState, Sequence[Vector]], list[Vector]] = (
        _keep_vectors
    )
    exchange_gradients: Callable[
        [ReplicaAxis, ReferenceState, Sequence[Vector]], ExchangeResult
    ] = _keep_gradients
    exchange_parameters: Callable[[ReplicaAxis, ReferenceState], ReferenceState] = (
        _keep_state
    )
    finish: Callable[
        [ReplicaAxis, ReferenceState, optax.GradientTransformation], ReferenceState
    ] = _finish_nothing
    on_outer_move: Callable[[ReplicaAxis, ReferenceState], ReferenceState] = _keep_state
    correct_gradients: Callable[
        [ReplicaAxis, ReferenceState, Sequence[Vector]], list[Vector]
    ] = _keep_vectors
    correct_parameters: Callable[[ReplicaAxis, ReferenceState], ReferenceState] = (
        _keep_state
    )


RULES: dict[type, Rule] = {
    Synchronous: Rule(exchange_gradients=synchronous.exchange_gradients),
    Pipelined: Rule(pipelined.init, exchange_gradients=pipelined.exchange_gradients),
    StaleSynchronous: Rule(
        stale_synchronous.init, exchange_gradients=stale_synchronous.exchange_gradients
    ),
    Asynchronous: Rule(
        versions.init, asynchronous.view, asynchronous.exchange_gradients
    ),
    Hogwild: Rule(versions.init, hogwild.view, hogwild.exchange_gradients),
    Local: Rule(
        local.init,
        exchange_parameters=local.exchange_parameters,
        finish=local.finish,
        correct_gradients=correction.correct_gradients,
        correct_parameters=correction.correct_parameters,
    ),
    Elastic: Rule(
        elastic.init,
        exchange_parameters=elastic.exchange_parameters,
        on_outer_move=elastic.on_outer_move,
    ),
    Ensemble: Rule(),
}
check_implementations(
    "consistency", RULES, "RULES of runtime/reference/consistency/tables.py"
)
STREAMING = Rule(local.init, exchange_parameters=streaming.exchange_parameters)
GOSSIP = Rule(
    exchange_parameters=gossip.exchange_parameters, on_outer_move=gossip.on_outer_move
)


def get_rule(agreement: Agreement) -> Rule:
    """Returns the rule of an agreement."""
    if isinstance(agreement.centralization, Gossip):
        return GOSSIP
    if is_streaming(agreement.consistency):
        return STREAMING
    return RULES[type(agreement.consistency)]


def moves_members(axis: ReplicaAxis, step: int) -> bool:
    """Whether an exchange over an axis changes the parameters at a step."""
    agreement = axis.agreement_at(step)
    moves = get_rule(agreement).exchange_parameters is not _keep_state
    return moves and agreement.is_due(step)


def init(rule: Any, x: Vector) -> Any:
    """Returns the initial state of a member at x."""
    return RULES[type(rule)].init(rule, x)
