"""Binds the exchanges of a plan to the functions that implement them.

The plan (the compiler's IR) is pure data. Each *exchange* in it averages replicas
along one mesh axis, and belongs to an *agreement*: a range of steps over which that
axis's settings are constant. This module builds each exchange's *rule* (what is
averaged, and when) and *mixer* (the communication). Planning passes bind against a
recording wire to predict traffic, and lowering binds against real collectives.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.exchange.centralization.masked import sum_as_integers
from diamond.compiler.exchange.centralization.robust import with_median
from diamond.compiler.exchange.contract import (
    AdamBetas,
    ExchangeContext,
    Leaves,
    Mixer,
    Rule,
)
from diamond.compiler.exchange.payloads.sharded_sums import find_sharding_axes
from diamond.compiler.exchange.redundancy.coded import coded
from diamond.compiler.exchange.registry import (
    can_average_directly,
    make_mixer,
    make_rule,
)
from diamond.compiler.exchange.rule_messages import make_rule_mixer
from diamond.compiler.exchange.wire import Wire, WireFactory, mesh_wire
from diamond.compiler.optimizers.build import build_outer_optimizer
from diamond.compiler.parallelism.padding import clear_padding, find_padded_shape
from diamond.compiler.parallelism.sharding import (
    compute_global_indices,
    list_axes_within_layers,
)
from diamond.compiler.plan import Agreement, Exchange, MeshAxis, Plan
from diamond.compiler.plan.cohort import Cohort
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.by_layer import mix_by_layer
from diamond.compiler.step.moments import add_moment_patterns
from diamond.dsl.vocabulary import AllReduce, Call, Local
from diamond.dsl.vocabulary.queries.traits import keeps_statistics


class BoundExchange(NamedTuple):
    """A planned exchange together with its implementation.

    Attributes:
        exchange: Schedule and leaf indices, from the plan.
        rule: Selects the values to average and applies their mean.
        mixer: Computes the mean.
        wire: Collectives over the replica axis, for the means of variables and of the
            optimizer's state.
        rule_key: Key into `State.rules`, shared by agreements with the same rule.
        mixer_key: Key into `State.mixers`, shared by the warm-up stages of a codec.
        carries_variables: Whether the exchange also averages non-parameter variables,
            such as batch statistics, of replicas that may differ. If the model is
            exchanged in fragments, only the last fragment does.
    """

    exchange: Exchange
    rule: Rule
    mixer: Mixer
    wire: Wire
    rule_key: str
    mixer_key: str
    carries_variables: bool = False

    def get_leaves(self, leaves: Leaves) -> Leaves:
        """Returns the subset of the model's leaves that the exchange covers."""
        return [leaves[index] for index in self.exchange.leaves]

    def set_leaves(self, leaves: Leaves, selected: Leaves) -> Leaves:
        """Returns `leaves` with `selected` at the positions that `get_leaves` reads."""
        replacements = dict(zip(self.exchange.leaves, selected, strict=True))
        return [replacements.get(index, leaf) for index, leaf in enumerate(leaves)]

    def named_scope(self) -> AbstractContextManager[None]:
        """Labels the collectives, so that the HLO can be checked against the plan."""
        return jax.named_scope(SCOPE + self.exchange.name)


ActiveExchanges = Sequence[tuple[BoundExchange, int]]
"""(exchange, communication pattern) for each exchange due in a step, in plan order."""


def bind_exchanges(
    plan: Plan, make_wire: WireFactory = mesh_wire
) -> tuple[BoundExchange, ...]:
    """Binds every exchange of a plan, preserving their order."""
    return tuple(
        bind_exchange(plan, exchange, make_wire) for exchange in plan.exchanges
    )


def bind_exchange(
    plan: Plan,
    exchange: Exchange,
    make_wire: WireFactory = mesh_wire,
    cohort: Cohort | None = None,
) -> BoundExchange:
    """Builds the rule and the mixer of one exchange.

    Args:
        plan: Provides the mesh, the tensors and the other agreements of the axis.
        exchange: The exchange to implement.
        make_wire: Creates the collectives for an axis. Pass `MessageRecorder().wire` to
            trace without a mesh.
        cohort: The clients of the step that is being traced, if the axis has any.
    """
    agreement = exchange.agreement
    axis = plan.axis(agreement.axis)

    def find_positions(index: int) -> jax.Array:
        sizes = {mesh_axis.name: mesh_axis.size for mesh_axis in plan.axes}
        return compute_global_indices(plan.tensors[exchange.leaves[index]], sizes)

    wire = _bind_wire(plan, agreement.axis, make_wire)
    centralization = agreement.centralization
    is_weighted = getattr(centralization, "weights", "equal") == "examples"
    if axis.clients:
        wire = _add_clients(wire, axis, cohort, is_weighted=is_weighted)
    elif is_weighted:
        # Weight each member by the size of its dataset, as in federated averaging.
        total = sum(axis.examples)
        wire = wire._replace(weights=tuple(count / total for count in axis.examples))
    if isinstance(centralization, AllReduce) and centralization.masked:
        # Batch statistics and optimizer states are averaged beside the mixer.
        wire = sum_as_integers(wire)
    tensors = plan.local_tensors
    context = ExchangeContext(
        wire=wire,
        tensors=tuple(tensors[index] for index in exchange.leaves),
        adam=find_adam_betas(plan.optimizer),
        all_compressions=tuple(
            phase.compression
            for phase in plan.agreements
            if phase.axis == agreement.axis
        ),
        sharding_axes=find_sharding_axes(
            [_bind_wire(plan, name, make_wire) for name in plan.shard_axes],
            [list_axes_within_layers(plan.tensors[index]) for index in exchange.leaves],
        ),
        global_positions=find_positions if plan.shard_axes else None,
        consistency=agreement.consistency,
        is_loose=axis.is_loose,
        has_epochs=axis.epochs is not None,
    )
    # The state keys appear in checkpoints, so their format must not change.
    fragment = f".{exchange.fragment}" if exchange.fragment else ""
    subject = f"{agreement.axis}.{exchange.subject}"
    # A frozen fragment may have no exchange.
    fragments = (x.fragment for x in plan.exchanges if x.agreement == agreement)
    is_last_fragment = all(index <= exchange.fragment for index in fragments)
    shares_variables = axis.is_loose and not keeps_statistics(agreement.consistency)
    rule = bind_rule(plan, agreement, context)
    mixer = add_moment_patterns(_bind_mixer(agreement, rule, context), exchange)
    mixer = mix_by_layer(mixer, plan, exchange.leaves)
    if rule.list_sent is None:  # Otherwise the means are not shaped like parameters.
        mixer = _clear_padding_of_means(mixer, plan, exchange, make_wire)
    if isinstance(centralization, AllReduce) and centralization.is_robust:
        wire = with_median(wire)
    return BoundExchange(
        exchange=exchange,
        rule=rule,
        mixer=mixer,
        wire=wire,
        rule_key=make_rule_key(agreement) + fragment,
        mixer_key=f"{subject}.{agreement.codec_index}{fragment}",
        carries_variables=bool(plan.variables)
        and shares_variables
        and is_last_fragment,
    )


def _add_clients(
    wire: Wire, axis: MeshAxis, cohort: Cohort | None, *, is_weighted: bool
) -> Wire:
    """Returns the wire of a round's clients. Planning takes them to be equal."""
    rank, share = wire.rank, axis.size / sum(map(bool, axis.examples))
    if cohort is None:
        weights = (1 / axis.size,) * axis.size if is_weighted else ()
        return wire._replace(client=rank, share=share, weights=weights)
    wire = wire._replace(client=lambda: cohort.clients[rank()], share=share)
    if not is_weighted:
        return wire
    examples = cohort.examples.astype(float)
    total = examples.sum()
    share = total / float(sum(axis.examples))
    return wire._replace(weights=tuple(examples / total), share=share)


def _bind_mixer(agreement: Agreement, rule: Rule, context: ExchangeContext) -> Mixer:
    """Builds the mixer for what the rule sends."""
    if rule.list_sent is None:
        return make_mixer(agreement.centralization, agreement.compression, context)
    return make_rule_mixer(agreement.centralization, agreement.compression, context)


def _clear_padding_of_means(
    mixer: Mixer, plan: Plan, exchange: Exchange, make_wire: WireFactory
) -> Mixer:
    """Drops what a mixer makes of the shards' padding, before any rule can keep it."""
    tensors, sizes = [plan.tensors[i] for i in exchange.leaves], plan.axis_sizes
    if all(find_padded_shape(tensor, sizes) == tensor.shape for tensor in tensors):
        return mixer

    def clear(shards: Leaves) -> Leaves:
        return clear_padding(
            shards,
            tensors,
            sizes,
            lambda axis: _bind_wire(plan, axis, make_wire).rank(),
        )

    def mean(values: Leaves, state: Any, pattern: int) -> tuple[Leaves, Any]:
        means, state = mixer.mean(values, state, pattern)
        if mixer.server is None:
            return clear(means), state
        is_true = mixer.server.local_shard(clear([jnp.ones_like(x) for x in values]))
        return [jnp.where(is_true > 0, means[0], 0)], state

    return mixer._replace(mean=mean)


def count_fragments(agreement: Agreement) -> int:
    """Returns the number of separately exchanged model parts; 1 unless streaming."""
    rule = agreement.consistency
    return rule.fragments if isinstance(rule, Local) else 1


def _bind_wire(plan: Plan, name: str, make_wire: WireFactory) -> Wire:
    """Returns the seeded collectives over the mesh axis `name`."""
    axis_index = [axis.name for axis in plan.axes].index(name)
    outer_axes = tuple((axis.name, axis.size) for axis in plan.axes[:axis_index])
    return make_wire(name, plan.axis(name).size, outer_axes)._replace(seed=plan.seed)


def bind_rule(plan: Plan, agreement: Agreement, context: ExchangeContext) -> Rule:
    """Builds the consistency rule of an agreement."""
    axis = plan.axis(agreement.axis)
    if axis.repeats > 1:
        # Gradient coding replaces `synchronous`, the only rule it is legal with.
        return coded(num_stragglers=axis.repeats - 1, wire=context.wire)
    is_lossless = can_average_directly(agreement.compression, agreement.centralization)
    return make_rule(
        agreement.consistency,
        agreement.centralization,
        context._replace(outer=bind_outer(plan, agreement)),
        # With a quorum, a late member must send its displacement. Averaging in its
        # stale parameters would undo the other members' progress.
        is_exact=is_lossless and not axis.has_quorum,
        has_anchor=_needs_anchor(plan, agreement),
    )


def bind_outer(plan: Plan, agreement: Agreement) -> optax.GradientTransformation | None:
    """Builds the outer optimizer of an agreement, if optax implements it."""
    rule = agreement.consistency
    if not (isinstance(rule, Local) and isinstance(rule.outer, Call)):
        return None
    key = make_rule_key(agreement)
    *_, last = (phase for phase in plan.agreements if make_rule_key(phase) == key)
    num_steps = (last.stop or plan.steps) - agreement.rule_start
    return build_outer_optimizer(rule.outer, num_steps // rule.every, plan.find_role)


def make_rule_key(agreement: Agreement) -> str:
    """Returns the state key of an agreement's consistency rule, e.g. `host.0`."""
    return f"{agreement.axis}.{agreement.rule_index}"


def find_adam_betas(optimizer: Call | None) -> AdamBetas | None:
    """Returns the decay rates of an Adam or AdamW call, or None for anything else.

    Example:
        >>> find_adam_betas(Call("adamw", (("learning_rate", 0.001), ("b1", 0.8))))
        AdamBetas(b1=0.8, b2=0.999)
    """
    if optimizer is None or optimizer.name not in ("adam", "adamw"):
        return None
    arguments: dict[str, Any] = dict(optimizer.arguments)
    # The fallbacks are the defaults of optax.
    return AdamBetas(float(arguments.get("b1", 0.9)), float(arguments.get("b2", 0.999)))


def _needs_anchor(plan: Plan, agreement: Agreement) -> bool:
    """Returns whether any agreement that shares this rule's state has a lossy mean.

    Lossy means are taken of displacements from an *anchor*, the parameters after the
    last exchange. The shared state has a fixed structure, so all must then store one.
    """
    return any(
        not can_average_directly(phase.compression, phase.centralization)
        for phase in plan.agreements
        if make_rule_key(phase) == make_rule_key(agreement)
    )
