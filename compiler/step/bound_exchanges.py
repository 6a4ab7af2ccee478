"""Builds the rules and mixers that carry out a plan's exchanges."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from diamond.compiler.exchange.contract import AdamBetas, ExchangeContext, Mixer, Rule
from diamond.compiler.exchange.payloads.sharded_sums import find_sharding_axes
from diamond.compiler.exchange.redundancy.coded import coded
from diamond.compiler.exchange.tables import is_exact, make_mixer, make_rule
from diamond.compiler.exchange.wire import Wire, WireFactory, mesh_wire
from diamond.compiler.parallelism.sharding import axes_within_layers, global_indices
from diamond.compiler.plan import Agreement, Exchange, Plan
from diamond.dsl.vocabulary import Call, Local

ADAM = {"adam", "adamw"}


class BoundExchange(NamedTuple):
    """An exchange with the functions that carry it out, and the keys of their state.

    Attributes:
        exchange: The exchange.
        rule: Its rule.
        mixer: Its mixer.
        wire: The axis.
        rule_key: Key of the rule's state; exchanges of one clause share it.
        mixer_key: Key of the mixer's state; stages of one codec share it.
        carries_variables: Whether copies that may differ also take the mean of the
            model's other variables, such as batch statistics. Of the exchanges of
            fragments it is the last.
    """

    exchange: Exchange
    rule: Rule
    mixer: Mixer
    wire: Wire
    rule_key: str
    mixer_key: str
    carries_variables: bool = False


ActiveExchanges = Sequence[tuple[BoundExchange, int]]
"""Exchanges that are due, with their patterns, in the plan's order."""


def bind_exchanges(
    plan: Plan, make_wire: WireFactory = mesh_wire
) -> tuple[BoundExchange, ...]:
    """Builds the rule and the mixer of each exchange, in the plan's order."""
    return tuple(
        bind_exchange(plan, exchange, make_wire) for exchange in plan.exchanges
    )


def bind_exchange(
    plan: Plan, exchange: Exchange, make_wire: WireFactory = mesh_wire
) -> BoundExchange:
    """Builds the rule and the mixer of an exchange."""
    agreement = exchange.agreement

    def find_positions(index: int) -> jax.Array:
        sizes = {axis.name: axis.size for axis in plan.axes}
        return global_indices(plan.tensors[exchange.leaves[index]], sizes)

    wire = _bind_wire(plan, agreement.axis, make_wire)
    if getattr(agreement.centralization, "weights", "equal") == "examples":
        examples = plan.axis(agreement.axis).examples
        wire = wire._replace(weights=tuple(num / sum(examples) for num in examples))
    context = ExchangeContext(
        wire=wire,
        tensors=tuple(plan.local_tensors[index] for index in exchange.leaves),
        adam=find_adam_betas(plan.optimizer),
        all_compressions=tuple(
            other.compression
            for other in plan.agreements
            if other.axis == agreement.axis
        ),
        sharding_axes=find_sharding_axes(
            [_bind_wire(plan, axis, make_wire) for axis in plan.shard_axes],
            [axes_within_layers(plan.tensors[index]) for index in exchange.leaves],
        ),
        global_positions=find_positions if plan.shard_axes else None,
    )
    fragment = f".{exchange.fragment}" if exchange.fragment else ""
    subject = f"{agreement.axis}.{exchange.subject}"
    return BoundExchange(
        exchange=exchange,
        rule=bind_rule(plan, agreement, context),
        mixer=make_mixer(agreement.centralization, agreement.compression, context),
        wire=context.wire,
        rule_key=clause_key(agreement) + fragment,
        mixer_key=f"{subject}.{agreement.codec_index}{fragment}",
        carries_variables=bool(plan.variables)
        and plan.axis(agreement.axis).is_loose
        and exchange.fragment == count_fragments(agreement) - 1,
    )


def count_fragments(agreement: Agreement) -> int:
    """Returns the parts of the model that are exchanged in turn; 1 for the whole."""
    rule = agreement.consistency
    return rule.fragments if isinstance(rule, Local) else 1


def _bind_wire(plan: Plan, name: str, make_wire: WireFactory) -> Wire:
    sizes = [(axis.name, axis.size) for axis in plan.axes]
    outer = tuple(sizes[: [axis for axis, _ in sizes].index(name)])
    return make_wire(name, plan.axis(name).size, outer)._replace(seed=plan.seed)


def bind_rule(plan: Plan, agreement: Agreement, context: ExchangeContext) -> Rule:
    """Builds the rule of an agreement."""
    repeats = plan.axis(agreement.axis).repeats
    if repeats > 1:  # in place of `synchronous`, the only rule that `coded` goes with
        return coded(stragglers=repeats - 1, wire=context.wire)
    return make_rule(
        agreement.consistency,
        agreement.centralization,
        context,
        # A late member adds how far it has come. Its parameters themselves are old, and
        # their mean would undo what the others have learned since.
        is_exact=is_exact(agreement.compression, agreement.centralization)
        and not plan.axis(agreement.axis).has_quorum,
        has_anchor=not _are_exact(plan, agreement),
    )


def clause_key(agreement: Agreement) -> str:
    """Names a consistency clause of an axis."""
    return f"{agreement.axis}.{agreement.rule_index}"


def find_adam_betas(optimizer: Call | None) -> AdamBetas | None:
    """Returns the decay rates of an optimizer, if it is Adam.

    Example:
        >>> find_adam_betas(Call("adamw", (("learning_rate", 0.001), ("b1", 0.8))))
        AdamBetas(b1=0.8, b2=0.999)
    """
    if optimizer is None or optimizer.name not in ADAM:
        return None
    arguments: dict[str, Any] = dict(optimizer.arguments)
    return AdamBetas(float(arguments.get("b1", 0.9)), float(arguments.get("b2", 0.999)))


def _are_exact(plan: Plan, agreement: Agreement) -> bool:
    """Whether all agreements of a clause have exact means.

    They share the rule's state, so that an anchor must be there if one of them needs
    it.
    """
    key = clause_key(agreement)
    return all(
        is_exact(other.compression, other.centralization)
        for other in plan.agreements
        if clause_key(other) == key
    )
