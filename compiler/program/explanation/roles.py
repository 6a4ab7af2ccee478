"""Says in the field's words what each axis of a plan's mesh does.

`explain`, `run`, `compile` and the pictures all take their words from here, so that an
axis has the same description everywhere.
"""

from dataclasses import replace

from diamond.compiler.plan import Agreement, MeshAxis, Plan
from diamond.dsl import vocabulary
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary.optax.call import Call
from diamond.dsl.vocabulary.plugins import PluginRule, get_setting
from diamond.dsl.vocabulary.queries.traits import (
    exchanges_gradients,
    is_choco,
    is_streaming,
    list_periods,
)
from diamond.dsl.vocabulary.registry import term_name

SCHEDULE_NAMES = {
    "gpipe": "GPipe",
    "one_f_one_b": "1F1B",
    "interleaved": "interleaved 1F1B",
    "zero_bubble": "zero-bubble",
}
# A statistical model has no gradients, which only its session knows and not its plan.
SUMS_ROLE = "exact statistics: all-reduce of sums over each replica's rows, every pass"
_ZERO_NAMES = {1: "ZeRO-1", 2: "ZeRO-2", 3: "ZeRO-3 (FSDP)"}
_ZERO_SHARDS = {
    1: "optimizer state is sharded",
    2: "gradients and optimizer state are sharded",
    3: "parameters, gradients and optimizer state are sharded",
}
_OUTER_NAMES = {
    vocabulary.Nesterov: "DiLoCo",
    vocabulary.SlowMo: "SlowMo",
    vocabulary.Bmuf: "BMUF",
    Call: "FedOpt",
}
_RULE_NAMES = {
    vocabulary.Synchronous: "data parallel",
    vocabulary.Pipelined: "Pipe-SGD",
    vocabulary.StaleSynchronous: "stale synchronous (SSP)",
    vocabulary.Asynchronous: "asynchronous SGD",
    vocabulary.Hogwild: "Hogwild",
    vocabulary.Elastic: "elastic averaging (EASGD)",
}
_REDUCTIONS = {
    "mean": "all-reduce",
    "adasum": "Adasum",
    "majority": "majority vote on the signs",
    "median": "median",
    "trimmed": "trimmed mean",
    "clipped": "clipped mean",
}


def describe_role(plan: Plan, axis: MeshAxis) -> str:
    """Returns one line on what `axis` shards or sends, which begins with `name_role`.

    If the axis changes its exchanges during the run, the line is on the longest phase.

    Example:
        >>> axis = MeshAxis("dp", 8, strategy=vocabulary.Zero(stage=1))
        >>> describe_role(Plan("tiny", 10, 64, "fp32", axes=(axis,)), axis)
        'ZeRO-1: optimizer state is sharded'
    """
    if axis.size == 1:
        text = f"{name_role(plan, axis)}: it has size 1, so nothing is sharded or sent"
    elif axis.strategy is not None:
        text = f"{name_role(plan, axis)}: {_describe_strategy(axis.strategy)}"
        text += f"; {_ZERO_SHARDS[z.stage]}" if (z := axis.shared_zero) else ""
    elif phases := list_agreements(plan, axis):
        longest = _find_longest(plan, phases)
        text = describe_agreement(plan, longest)
        if len(phases) > 1:
            text += f", {describe_steps(longest)} (one of {len(phases)} phases)"
    else:
        text = f"{name_role(plan, axis)}: nothing is sent"
    if axis.clients:
        text += f"; a round draws {axis.size:,} of {axis.clients:,} clients"
    return text


def name_role(plan: Plan, axis: MeshAxis) -> str:
    """Returns the usual name of what `axis` does, such as `DiLoCo` or `ZeRO-1`."""
    if axis.strategy is not None:
        name = _name_strategy(axis.strategy)
        return f"{name} with ZeRO-{z.stage}" if (z := axis.shared_zero) else name
    if phases := list_agreements(plan, axis):
        return name_method(plan, _find_longest(plan, phases))
    return "one replica"


def list_agreements(plan: Plan, axis: MeshAxis) -> list[Agreement]:
    """Returns the phases of an axis of replicas that begin before the run ends."""
    phases = (each for each in plan.agreements if each.axis == axis.name)
    return [each for each in phases if each.start < max(plan.steps, 1)]


def describe_agreement(plan: Plan, agreement: Agreement) -> str:
    """Says how replicas exchange in one phase: the method, what is sent, and when."""
    sent = name_sent(agreement) + describe_codec(agreement.compression)
    match agreement.centralization:
        case vocabulary.Gossip(topology=topology):
            graph = topology if isinstance(topology, str) else term_name(topology)
            action = f"{sent} go to neighbours ({graph})"
        case vocabulary.ParameterServer():
            action = f"{sent} go to a parameter server"
        case vocabulary.AllReduce(reduce=reduce, masked=is_masked):
            action = f"{'masked ' * is_masked}{_REDUCTIONS[reduce]} of {sent}"
    return f"{name_method(plan, agreement)}: {action}, {describe_period(agreement)}"


def name_method(plan: Plan, agreement: Agreement) -> str:
    """Returns the name under which the field knows an agreement's method."""
    rule = agreement.consistency
    if isinstance(rule, PluginRule):
        return f"rule {term_name(rule)}"
    if is_choco(agreement.centralization, agreement.compression):
        return "CHOCO gossip"
    if isinstance(agreement.centralization, vocabulary.Gossip):
        is_asynchronous = isinstance(rule, vocabulary.Asynchronous)
        return "asynchronous gossip (AD-PSGD)" if is_asynchronous else "gossip"
    if not isinstance(rule, vocabulary.Local):
        return _RULE_NAMES[type(rule)]
    if rule.buffer:
        return "FedBuff"
    if rule.correction is not None:
        is_proximal = isinstance(rule.correction, vocabulary.Proximal)
        return "FedProx" if is_proximal else "SCAFFOLD"
    axis = plan.axis(agreement.axis)
    plain = "FedAvg" if axis.clients or axis.examples else "local SGD"
    name = _OUTER_NAMES.get(type(rule.outer), plain)
    return f"streaming {name}" if is_streaming(rule) and rule.fragments > 1 else name


def name_sent(agreement: Agreement) -> str:
    """Returns what the messages of an agreement hold, before any compression."""
    rule = agreement.consistency
    if isinstance(rule, PluginRule):
        return "the rule's messages"
    if exchanges_gradients(agreement.centralization, rule):
        return "gradients"
    if is_choco(agreement.centralization, agreement.compression):
        return "corrections of parameter estimates"
    if isinstance(agreement.centralization, vocabulary.Gossip):
        return "parameters"
    is_elastic = isinstance(rule, vocabulary.Elastic)
    return "offsets from the centre" if is_elastic else "parameter changes"


def describe_codec(codec: object) -> str:
    """Returns the words that follow what is sent, or "" if it is not compressed.

    Example:
        >>> [describe_codec(x) for x in (vocabulary.Cast("fp16"), vocabulary.TopK(0.1))]
        [' in fp16', ' as topk (10%)']
    """
    match codec:
        case vocabulary.NoCompression():
            return ""
        # The warm-up of 1-bit Adam is a phase in which `start` is not 0.
        case vocabulary.OneBit(start=start) if start:
            return ""
        case vocabulary.Cast(to=dtype):
            return f" in {dtype}"
        case vocabulary.Int8() | vocabulary.Int4():
            return f" in {term_name(codec)}"
        case vocabulary.PowerSgd(rank=rank):
            return f" as powersgd (rank {rank})"
    density = get_setting(codec, "density", None)
    share = f" ({100 * density:.3g}%)" if isinstance(density, float) else ""
    return f" as {term_name(codec)}{share}"


def describe_period(agreement: Agreement) -> str:
    """Says how often replicas exchange, and how late the result may be."""
    rule = agreement.consistency
    *shorter, longest = list_periods(rule)
    text = "every step" if longest == 1 else f"every {longest:,} steps"
    if shorter:
        text = f"every {shorter[0]:,} to {longest:,} steps"
    if isinstance(rule, vocabulary.Local) and rule.fragments > 1:
        text += f" in {rule.fragments} fragments"
    if delay := getattr(rule, "delay", 0):
        return f"{text}, applied {format_count(delay, 'step')} late"
    if age := get_setting(rule, "max_staleness", 0) or get_setting(rule, "bound", 0):
        return f"{text}, up to {format_count(age, 'step')} stale"
    return text


def describe_steps(agreement: Agreement) -> str:
    """Says when a phase is in force."""
    if agreement.stop is None:
        return f"from step {agreement.start:,}"
    return f"in steps {agreement.start:,} to {agreement.stop - 1:,}"


def route_through_server(plan: Plan) -> Plan:
    """Returns the plan by which to describe actors that push to a server.

    They do so where a mesh all-reduces. The plan's messages remain those of the mesh.
    """

    def reroute(agreement: Agreement) -> Agreement:
        is_outermost = agreement.axis == plan.axes[0].name
        if is_outermost and isinstance(agreement.centralization, vocabulary.AllReduce):
            return replace(agreement, centralization=vocabulary.ParameterServer())
        return agreement

    return replace(
        plan,
        agreements=tuple(map(reroute, plan.agreements)),
        exchanges=tuple(
            replace(each, agreement=reroute(each.agreement)) for each in plan.exchanges
        ),
    )


def _find_longest(plan: Plan, phases: list[Agreement]) -> Agreement:
    """Returns the phase with the most steps, and of equal ones the last."""
    return max(
        reversed(phases),
        key=lambda phase: min(phase.stop or plan.steps, plan.steps) - phase.start,
    )


def _name_strategy(strategy: vocabulary.Strategy) -> str:
    match strategy:
        case vocabulary.Zero(stage=stage):
            return _ZERO_NAMES[stage]
        case vocabulary.Pipeline(schedule=schedule):
            return f"pipeline ({SCHEDULE_NAMES[schedule]})"
        case vocabulary.Features():
            return "feature parallel"
        case vocabulary.Rows():
            return "sharded tables"
        case vocabulary.Ensemble():
            return "ensemble"
        case vocabulary.Population():
            return "population-based training"
    return f"{term_name(strategy)} parallel"


def _describe_strategy(strategy: vocabulary.Strategy) -> str:
    match strategy:
        case vocabulary.Zero(stage=stage):
            return _ZERO_SHARDS[stage]
        case vocabulary.Tensor():
            return "weight matrices are sharded, activations are summed"
        case vocabulary.Sequence(method="ring"):
            return "tokens are sharded, with ring attention"
        case vocabulary.Sequence():
            return "tokens are sharded, with all-to-all attention (Ulysses)"
        case vocabulary.Pipeline(microbatches=count):
            batches = f"{count} microbatch{'es' * (count != 1)}"
            return f"layers are split into stages, which pass on {batches}"
        case vocabulary.Expert():
            return "experts are sharded, tokens travel to them and back"
        case vocabulary.Features():
            return "input columns are sharded, partial products are summed"
        case vocabulary.Rows():
            return "embedding rows are sharded, and fetched for each batch"
        case vocabulary.Ensemble():
            return "members train alone, their predictions are combined"
        case vocabulary.Population(every=every):
            return f"the worst members copy the best, every {every:,} steps"
