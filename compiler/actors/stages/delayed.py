"""Splits a delayed exchange off a stage's update, to avoid copying the state.

Under `local(delay = d)`, sending changes no parameter. It only changes the states of
the exchange's *rule*, which applies the means, and of its *mixer*, which computes them.
A step that sends is therefore cut in three:

    update     overwrites the state, and returns a copy of the parameters to be sent
    mean       encodes and averages their changes, while the next steps compute
    arrival    enters the mean into the rule's state, before a step needs it

Only `mean` communicates. It overwrites nothing, so that it can be repeated for fewer
replicas if one is lost. `update.py` builds the three functions.
"""

from typing import Any, NamedTuple

from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.route_exchanges import to_shapes
from diamond.compiler.plan import Exchange, Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.bound_exchanges import ActiveExchanges, BoundExchange
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.model_variables import is_float
from diamond.compiler.step.state import StateArrays
from diamond.dsl.vocabulary.queries.traits import list_moment_periods

# Arrays in the shapes of the parameters that an exchange covers, by its name.
ExchangeValues = dict[str, Leaves]


class ExchangeStates(NamedTuple):
    """Some entries of a state's `rules` and `mixers`."""

    rules: dict[str, Tree]
    mixers: dict[str, Tree]

    def put_into(self, state: Any) -> Any:
        """Returns a `State` or `StateArrays` with these entries."""
        return state._replace(
            rules=state.rules | self.rules, mixers=state.mixers | self.mixers
        )


def can_defer(plan: Plan, exchange: Exchange) -> bool:
    """Returns whether a step can end before this exchange with other hosts does."""
    # The last fragment also averages variables, such as frozen statistics, at once.
    fragments = (x for x in plan.exchanges if x.agreement == exchange.agreement)
    is_last = all(x.fragment <= exchange.fragment for x in fragments)
    return (
        exchange.subject == "parameters"
        and exchange.delay > 0
        and not list_moment_periods(exchange.agreement.consistency)
        and not (is_last and any(map(is_float, to_shapes(plan.variables))))
    )


def select_deferred(context: StepContext, due: DueExchanges) -> ActiveExchanges:
    """Returns what a step sends to other hosts, unless it must wait for any of that."""
    plan, active = context.plan, context.select_due(due)
    sent = [(b, x) for b, x in active if b.wire.axis == plan.axes[0].name and x >= 0]
    return sent if all(can_defer(plan, bound.exchange) for bound, _ in sent) else []


def defer(bound: BoundExchange, sent: ExchangeValues) -> BoundExchange:
    """Returns an exchange that puts the parameters into `sent`, and sends nothing."""

    def keep(params: Leaves, mean: Leaves, old_params: Leaves, state: Tree) -> Any:
        sent[bound.exchange.name] = params
        return params, state

    return bound._replace(
        rule=bound.rule._replace(apply_mean=keep),
        mixer=bound.mixer._replace(mean=lambda values, state, _: (values, state)),
    )


def split_unchanged(
    context: StepContext, due: DueExchanges, arrays: StateArrays
) -> tuple[StateArrays, ExchangeStates]:
    """Takes out the states of exchanges with other hosts that a step only reads.

    A program must neither return those, which would copy them, nor donate them, since
    a mean in flight may read them again. `arrays` may also be the state's specs.
    """
    far = [b for b in context.exchanges if b.wire.axis == context.plan.axes[0].name]
    rules, mixers = {b.rule_key for b in far}, {b.mixer_key for b in far}
    is_deferred = bool(select_deferred(context, due))
    for bound, pattern in context.select_due(due):
        sends_now = pattern >= 0 and not is_deferred
        if sends_now:
            mixers.discard(bound.mixer_key)
        # A queued rule has taken its outer step on arrival, and others take it now.
        applies = pattern < 0 or bound.rule.applies_when_sending
        if sends_now or (applies and not bound.rule.is_queued):
            rules.discard(bound.rule_key)
    changed = arrays._replace(rules=dict(arrays.rules), mixers=dict(arrays.mixers))
    return changed, ExchangeStates(
        {key: changed.rules.pop(key) for key in rules},
        {key: changed.mixers.pop(key) for key in mixers},
    )


def select_sending(
    context: StepContext, due: DueExchanges, arrays: StateArrays
) -> ExchangeStates:
    """Returns the states that no step changes while the means of `due` are in flight.

    They include idle mixers, since the loss of a replica reshapes all residuals.
    """
    keys = [bound.rule_key for bound, _ in select_deferred(context, due)]
    _, states = split_unchanged(context, due, arrays)
    return states._replace(rules={key: arrays.rules[key] for key in keys})


def count_bytes_in_flight(plan: Plan, exchange: Exchange) -> int:
    """Returns the size of the sent parameters, their mean, and the new residuals."""
    tensors = plan.local_tensors
    sent = count_bytes(to_shapes([tensors[index] for index in exchange.leaves]))
    mean = count_bytes(to_shapes(plan.list_sent(exchange)))
    names = [
        f"{exchange.name}: state of {x}" for x in ("compression", "centralization")
    ]
    return sent + mean + sum(item.bytes for item in plan.memory if item.name in names)
