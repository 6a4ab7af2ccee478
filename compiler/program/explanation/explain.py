"""Formats a plan as the sections of `Program.explain` and `diamondc explain --show`.

The plan is the compiler's intermediate representation. It lists the mesh, the exchanges
(averaging of gradients or parameters over an axis of replicas), the traffic within one
sharded replica, and the memory per device. Each public `describe_*` function returns
the text on one topic. Each private one returns the lines of a section, and each
`_tabulate_*` function its table rows. Empty sections are omitted.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, groupby

from diamond.compiler.cost.compute import count_value_bytes
from diamond.compiler.parallelism.ensemble import find_member_axis
from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.rows import find_rows_axis
from diamond.compiler.plan import (
    TEMPORARIES,
    Agreement,
    MemoryItem,
    MeshAxis,
    Message,
    Plan,
)
from diamond.compiler.plan.exchanges import Exchange
from diamond.compiler.plan.scopes import OPTIMIZER_SCOPE, name_update_scope
from diamond.compiler.plan.transports import Transport
from diamond.compiler.program.explanation.explain_offload import describe_transfers
from diamond.compiler.program.explanation.explain_stages import describe_pipelines
from diamond.compiler.program.explanation.memory_parts import name_memory_item
from diamond.compiler.program.explanation.roles import describe_role
from diamond.compiler.program.explanation.symbols import describe_symbols
from diamond.compiler.program.explanation.traffic import list_flows, name_dtype
from diamond.compiler.program.overlap_plan import (
    describe_hidden_time,
    find_overlapping,
    list_twin_memory,
)
from diamond.compiler.program.placements import choose_placement
from diamond.compiler.step.clipping import CLIP_SCOPE
from diamond.compiler.step.global_batch import EXAMPLES_SCOPE
from diamond.compiler.step.model_variables import STATISTICS_SCOPE, VARIABLES_SCOPE
from diamond.compiler.step.weighted_loss import WEIGHT
from diamond.dsl import vocabulary
from diamond.dsl.diagnostics.wording import (
    format_bytes,
    format_count,
    format_seconds,
    format_si,
    format_table,
)
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.queries.traits import count_queued_rounds, list_periods

# Descriptions of per-step traffic, keyed by the last component of its scope name.
_TRAFFIC_PURPOSES = {
    CLIP_SCOPE: "sums the squared norms of all gradients",
    OPTIMIZER_SCOPE: "gives each matrix to one device for its update",
    WEIGHT: "sums the weights that the loss is divided by",
    EXAMPLES_SCOPE: "gathers the inputs of the loss and sums their gradients",
    STATISTICS_SCOPE: "computes batch statistics over the examples of all devices",
    VARIABLES_SCOPE: "averages the model's variables that are not parameters",
    FEATURES_DIM: "sums the products of each party's columns and the first layer",
}
# Keyed by (needs_gradient, is_updated). Ordinary parameters, with both, are not listed.
_FROZEN_DESCRIPTIONS = {
    (False, False): "are frozen: neither gradients nor updates are sent",
    (True, False): "are frozen, but their gradients are used",
    (False, True): "are updated without their gradients",
}
# Gossip in pairs has a pattern for each partner.
_MAX_LISTED_PATTERNS = 8


def explain(plan: Plan, transport: Transport = "gloo") -> str:
    """Returns a multi-section report of a plan's algorithms and predicted costs.

    FLOPs appear only if `add_flops` has been applied to `plan`, and activation memory
    and a pipeline's bubble only after `add_activation_memory`. Times on links are those
    of `transport`.
    """
    paragraphs = [
        describe_heading(plan),
        describe_equations(plan),
        describe_timeline(plan),
        describe_traffic(plan, transport),
        describe_egress(plan),
        describe_memory(plan, transport),
        describe_work(plan),
    ]
    return "\n\n".join(filter(None, paragraphs))


def describe_heading(plan: Plan) -> str:
    """Returns a line with the plan's name, its devices and its steps."""
    devices = format_count(plan.num_devices, "device")
    return (
        f"{plan.name}: {devices}, {plan.steps:,} steps "
        f"of {plan.batch:,} example{'s' * (plan.batch != 1)}, {plan.precision}"
        + (f" and {plan.products}" if plan.products else "")
    )


def describe_equations(plan: Plan) -> str:
    """Returns the equations of a step, and the meaning of their symbols."""
    return _join_sections(
        {
            "one step": plan.equations,
            "where": describe_symbols(plan),
            "frozen parameters": _describe_frozen(plan),
        }
    )


def describe_timeline(plan: Plan) -> str:
    """Returns the schedule of the plan's pipeline, or "" if it has none."""
    return _join_sections(describe_pipelines(plan))


def describe_traffic(plan: Plan, transport: Transport, *, is_timed: bool = True) -> str:
    """Returns what the devices of a mesh send, with the links' times if `is_timed`."""
    seconds = plan.wire_seconds(transport) if is_timed else {}
    return _join_sections(
        {
            "mesh, outermost axis first": _describe_mesh(plan),
            "sharding of one replica": _describe_sharding(plan),
            "exchanges": _describe_exchanges(plan, transport),
            "a round of the population": _format_messages(plan, plan.copies),
            "what a device sends in a step, on average": _describe_flows(plan),
            "bytes sent per device": format_table(_tabulate_bytes_sent(plan, seconds)),
        }
    )


def describe_egress(plan: Plan) -> str:
    """Itemizes all that the members of an axis send, if they hold private data."""
    title = "data sent by each rank of `{}` during training"
    return _join_sections(
        {
            title.format(axis.name): _describe_egress(plan, axis)
            for axis in plan.axes
            if axis.examples or isinstance(axis.strategy, vocabulary.Features)
        }
    )


def describe_memory(plan: Plan, transport: Transport) -> str:
    """Returns what a device and its host hold during a step, and what they copy."""
    on_host = choose_placement(plan).footprint.describe_host_memory(plan)
    twins = list_twin_memory(plan) if transport == "gloo" else []
    twin_rows = [[_label_item(plan, x), format_bytes(x.bytes)] for x in twins]
    return _join_sections(
        {
            "memory per device": format_table(_tabulate_memory(plan, bool(on_host))),
            **on_host,
            "copies in a step, per device": describe_transfers(plan),
            "memory per twin device, with overlap": format_table(twin_rows),
        }
    )


def describe_work(plan: Plan) -> str:
    """Returns the number of parameters, and that of operations after `add_flops`."""
    return _join_sections({"work": format_table(_tabulate_compute(plan))})


def _describe_link(axis: MeshAxis) -> str:
    """Returns the speed and the latency of an axis's link, or "" if it has none."""
    link = ""
    if axis.bandwidth is not None:
        link = f"{format_si(axis.bandwidth, 'bit/s')}, {(axis.latency or 0) * 1e3:g} ms"
    if axis.relay:
        up, down = (format_si(rate, "bit/s") for rate in axis.relay[:2])
        link += f" (through a coordinator: {up} up, {down} down)"
    return link


def _join_sections(sections: Mapping[str, Sequence[str]]) -> str:
    paragraphs = ["\n  ".join([name, *body]) for name, body in sections.items() if body]
    return "\n\n".join(paragraphs)


def _describe_mesh(plan: Plan) -> list[str]:
    """Returns each axis's name, size, terms and link, and below them its role."""
    rows = []
    for axis in plan.axes:
        terms = map(format_term, filter(None, (axis.strategy, axis.shared_zero)))
        kind = "may differ" if axis.is_loose else "are identical"
        written = " and ".join(terms) or f"replicas that {kind} between steps"
        rows.append([axis.name, str(axis.size), written, _describe_link(axis)])
    lines: list[str] = []
    for axis, row in zip(plan.axes, format_table(rows), strict=True):
        lines += row, f"  {describe_role(plan, axis)}"
    return lines


def _describe_frozen(plan: Plan) -> list[str]:
    """Lists the parameters that get no update or whose gradient is unused."""
    lines = []
    for flags, description in _FROZEN_DESCRIPTIONS.items():
        group = [t for t in plan.tensors if (t.needs_gradient, t.is_updated) == flags]
        if group:
            excluded = [t.path for t in plan.tensors if t not in group]
            paths = _abbreviate_paths([t.path for t in group], excluded)
            num_elements = sum(map(plan.count_parameters, group))
            lines.append(f"{num_elements:,} of {plan.num_parameters:,} {description}")
            rest = f" and {len(paths) - 8} more" if len(paths) > 8 else ""
            lines.append(f"  {', '.join(paths[:8])}{rest}")
    return lines


def _abbreviate_paths(paths: Sequence[str], excluded: Sequence[str]) -> list[str]:
    """Returns the shortest prefixes that cover `paths` and match none of `excluded`.

    Example:
        >>> _abbreviate_paths(["a/0/b", "a/0/w", "a/1/b"], ["a/1/w"])
        ['a/0', 'a/1/b']
    """
    prefixes = []
    for path in paths:
        # The trailing slashes keep `a/1` from matching `a/10`.
        for prefix in accumulate(f"{name}/" for name in path.split("/")):
            if not any(f"{x}/".startswith(prefix) for x in excluded):
                prefixes.append(prefix.removesuffix("/"))
                break
    return list(dict.fromkeys(prefixes))


def _describe_sharding(plan: Plan) -> list[str]:
    """Says what each strategy shards, and counts its collectives in a step."""
    lines: list[str] = []
    for traffic in plan.traffic:
        num_sharded = sum(traffic.axis in tensor.axes for tensor in plan.tensors)
        sharding = f"shards {num_sharded} of {len(plan.tensors)} tensors"
        if traffic.name.endswith(".sequence"):
            sharding = "shards the tokens"
        purpose = _get_purpose(traffic.name, default=sharding)
        lines.append(f"{traffic.name}{traffic.stage_suffix}: {purpose}")
        if traffic.by_partitioner:
            lines.append("  messages are chosen by XLA's partitioner, and counted")
            lines.append("  in the compiled program")
            if plan.axis(traffic.axis).splits_tokens:
                lines.append("  `method` has no effect: the model's own attention runs")
        sizes_by_type = defaultdict(list)
        for message in traffic.messages:
            codec = getattr(plan.axis(traffic.axes[0]).strategy, "compression", None)
            is_encoded = message.kind in ("all-to-all", "collective-permute")
            dtype = name_dtype(message.dtype, codec if is_encoded else None)
            sent = sum(message.wire_bytes(plan.axis(x).size) for x in traffic.axes)
            sizes_by_type[message.kind, dtype].append(sent)
        for (kind, dtype), sizes in sizes_by_type.items():
            total = format_bytes(sum(sizes))
            lines.append(f"  {len(sizes)} x {kind} of {dtype} ({total} sent in all)")
    if plan.update_axes:
        lines.append(f"{name_update_scope(plan)}: the optimizer needs whole parameters")
        lines.append("  messages are chosen by XLA's partitioner, and left out here;")
        lines.append("  `--certify` counts them in the compiled program")
    return lines


def _describe_flows(plan: Plan) -> list[str]:
    """Lists what is sent over each axis, in lines that add up to its total."""
    rows = []
    for axis in plan.axes:
        flows = list_flows(plan, axis)
        for flow in flows:
            text = f"{flow.kind} of {flow.content}"
            rows.append([f"over {axis.name}", text, format_bytes(flow.bytes)])
        if len(flows) > 1:
            rows.append(["", "together", format_bytes(sum(x.bytes for x in flows))])
    has_stages = any(traffic.stages for traffic in plan.traffic)
    note = "of unequal stages, the one that sends the most over an axis counts"
    return [*format_table(rows), *([note] if has_stages else [])]


def _get_purpose(scope: str, default: str) -> str:
    """Describes the traffic in a named scope of the form `axis.purpose`."""
    return _TRAFFIC_PURPOSES.get(scope.rpartition(".")[2], default)


def _describe_exchanges(plan: Plan, transport: Transport) -> list[str]:
    """Lists each exchange's algorithm, timing, route and messages."""
    if not plan.exchanges:
        if plan.traffic and not find_member_axis(plan.axes):
            return ["none: the devices share one replica"]
        subject = "each member" if find_member_axis(plan.axes) else "one device"
        return [f"none: {subject} trains alone"]
    lines: list[str] = []
    # A mesh overlaps on twin devices, which only CPUs have.
    overlapping = find_overlapping(plan) if transport == "gloo" else {}
    for exchange in plan.exchanges:
        agreement = exchange.agreement
        consistency = agreement.consistency
        lines.append(
            f"{exchange.name}: {format_term(agreement.centralization)}, "
            f"{format_term(consistency)}, {_format_compression(agreement.compression)}"
        )
        timing = _format_timing(exchange)
        lines.append(f"  {timing}; {exchange.route}: {exchange.reason}")
        lines += _describe_adaptive_period(plan, exchange)
        if exchange.name in overlapping:
            lines.append(f"  {describe_hidden_time(plan, exchange)}")
        # A model that is exchanged in fragments has one exchange per fragment.
        if isinstance(consistency, vocabulary.Local) and consistency.fragments > 1:
            first_step = agreement.rule_start + exchange.offset
            paths = ", ".join(plan.tensors[index].path for index in exchange.leaves)
            lines.append(f"  first at step {first_step}; tensors: {paths}")
        if shapes := Counter(exchange.sent_shapes):
            arrays = (f"{n} x {list(shape) or 'scalar'}" for shape, n in shapes.items())
            lines.append(f"  the rule's message: {', '.join(arrays)}")
        lines += _describe_patterns(plan, exchange)
    return lines


def _describe_adaptive_period(plan: Plan, exchange: Exchange) -> list[str]:
    """Lists the periods of `by_rate`, or the bounds of `by_loss`."""
    agreement = exchange.agreement
    if agreement.course:
        ranges = exchange.list_due_steps(plan.steps)
        return [
            f"  from step {start:,}: every {period}, {format_count(len(due), 'round')}"
            for (start, period), due in zip(agreement.course, ranges, strict=True)
            if due
        ]
    if agreement.adaptive is None:
        return []
    return [
        f"  the loss decides: at most {exchange.num_due(plan.steps):,} rounds, which "
        "the bytes and times below assume",
        "  each decision also gathers 8 B of losses from every batch shard",
    ]


def _describe_patterns(plan: Plan, exchange: Exchange) -> list[str]:
    """Lists the messages of each pattern in an exchange's cycle, e.g. of gossip."""
    counts, agreement = Counter(exchange.cycle), exchange.agreement
    if len(counts) == 1:
        return [f"  {x}" for x in _format_messages(plan, exchange.messages, agreement)]
    lines = []
    for pattern, count in list(counts.items())[:_MAX_LISTED_PATTERNS]:
        lines.append(f"  pattern {pattern}, {count} of {counts.total()} exchanges:")
        messages = exchange.messages_of(pattern)
        lines += [f"    {line}" for line in _format_messages(plan, messages, agreement)]
    if (num_others := len(counts) - _MAX_LISTED_PATTERNS) > 0:
        lines.append(f"  and {format_count(num_others, 'more pattern')}")
    return lines


def _format_compression(compression: vocabulary.Compression) -> str:
    if not isinstance(compression, vocabulary.OneBit):
        return format_term(compression)
    # The two phases of 1-bit Adam differ only in `start`. Reset it to the default,
    # which is not printed, and name the phase instead.
    phase = "plain Adam" if compression.start else "momentum as signs"
    text = format_term(replace(compression, start=vocabulary.OneBit().start))
    return f"{text}: {phase}"


def _format_timing(exchange: Exchange) -> str:
    """Formats an exchange's period, delay and range of active steps."""
    text = "every step" if exchange.every == 1 else f"every {exchange.every} steps"
    if exchange.agreement.adaptive:
        *shorter, longest = list_periods(exchange.agreement.consistency)
        text = f"every {', '.join(map(str, shorter))} or {longest} steps"
    if exchange.delay:
        text += f", applied {exchange.delay} steps later"
    if (num_rounds := count_queued_rounds(exchange.agreement.consistency)) > 1:
        text += f", up to {num_rounds} in flight"
    start, stop = exchange.agreement.start, exchange.agreement.stop
    if stop is not None:
        text += f", steps {start} to {stop - 1}"
    elif start > 0:
        text += f", steps {start} to the end"
    return text


def _format_messages(
    plan: Plan, messages: Sequence[Message], agreement: Agreement | None = None
) -> list[str]:
    """Formats one line per run of identical messages, with the bytes that it sends.

    Without an `agreement`, they are the copies of a population.
    """
    lines = []
    for _, group in groupby(messages, lambda m: (m.kind, m.dtype, m.elements, m.axis)):
        message, *repeats = group
        own = agreement.axis if agreement else plan.axes[0].name
        size = message.wire_bytes(plan.axis(message.axis or own).size)
        dtype = name_dtype(message.dtype, agreement and agreement.compression)
        text = f"{message.kind} of {dtype}[{message.elements}]"
        if message.axis:
            text += f" over {message.axis}"
        if repeats:
            count = 1 + len(repeats)
            lines.append(f"{count} x {text} ({format_bytes(count * size)} sent in all)")
        else:
            lines.append(f"{text} ({format_bytes(size)} sent)")
    return lines


def _tabulate_bytes_sent(plan: Plan, seconds: Mapping[str, float]) -> list[list[str]]:
    """Returns the mean bytes per step over each axis, compared with an all-reduce."""
    precision = "fp64" if plan.precision == "fp64" else "fp32"
    ratio_header = f"of a dense {precision} all-reduce"
    time_header = "time on its link" if seconds else ""
    rows = [["axis", "per step, on average", ratio_header, time_header]]
    for name, sent_bytes in plan.wire_bytes().items():
        if name in plan.partitioned_axes:
            rows.append([name, "chosen by XLA's partitioner", "", ""])
            continue
        ratio = format_ratio(sent_bytes, count_dense_bytes(plan, plan.axis(name)))
        time = format_seconds(seconds[name]) if name in seconds else ""
        rows.append([name, format_bytes(sent_bytes), ratio, time])
    return rows if len(rows) > 1 else []


def count_dense_bytes(plan: Plan, axis: MeshAxis) -> float:
    """Returns the bytes a device would send to all-reduce its parameters over `axis`.

    This is the uncompressed baseline. It is 0 unless `axis` has replicas or `rows`.
    """
    is_by_rows = axis == find_rows_axis(plan.axes)
    if axis.strategy is not None and not is_by_rows:
        return 0.0
    tensors = plan.tensors if is_by_rows else plan.local_tensors
    num_elements = sum(tensor.num_values for tensor in tensors)
    # A ring all-reduce is a reduce-scatter and an all-gather of (N-1)/N each.
    return 2 * (axis.size - 1) / axis.size * num_elements * count_value_bytes(plan)


def format_ratio(sent_bytes: float, dense_bytes: float) -> str:
    """Formats `sent_bytes / dense_bytes`, or returns "" if there is no baseline.

    Example:
        >>> format_ratio(10, 40), format_ratio(60, 40), format_ratio(10, 0)
        ('1/4', '1.5', '')
    """
    if not dense_bytes:
        return ""
    if 0 < sent_bytes < dense_bytes:
        return f"1/{dense_bytes / sent_bytes:.3g}"
    return f"{sent_bytes / dense_bytes:.3g}"


def _describe_egress(plan: Plan, axis: MeshAxis) -> list[str]:
    """Itemizes the data that one member of `axis` sends over the entire run."""
    # The plan counts bytes per device, and a member may consist of many devices.
    num_devices = plan.num_devices // axis.size
    rows = []
    for exchange in plan.exchanges:
        num_rounds = exchange.num_due(plan.steps)
        if exchange.agreement.axis != axis.name or not num_rounds:
            continue
        sent_bytes = sum(
            message.wire_bytes(axis.size) * rate * plan.steps
            for message, rate in exchange.message_rates(plan.steps)
        )
        tensors = format_count(len(plan.list_sent(exchange)), "tensor")
        compression = exchange.agreement.compression
        is_uncompressed = isinstance(compression, vocabulary.NoCompression)
        encoding = (
            "uncompressed" if is_uncompressed else f"as {format_term(compression)}"
        )
        size = format_bytes(sent_bytes * num_devices / num_rounds)
        count = f"{num_rounds:,} times"
        rows.append([exchange.subject, tensors, encoding, count, size])
    for traffic in plan.traffic:
        if traffic.axis == axis.name:
            purpose = _get_purpose(traffic.name, default=traffic.name)
            rows.append([purpose, "", "", "every step", ""])
    total = plan.wire_bytes()[axis.name] * num_devices * plan.steps
    rows.append(["in the whole run", "", "", "", format_bytes(total)])
    return format_table(rows)


def _tabulate_memory(plan: Plan, has_host_section: bool) -> list[list[str]]:
    # Without `offload`, the total has what `remat` keeps on the host.
    items = [i for i in plan.memory if not (has_host_section and i.is_on_host)]
    rows = [[_label_item(plan, item), format_bytes(item.bytes)] for item in items]
    total = sum(item.bytes for item in items)
    has_activations = any(TEMPORARIES in item.name for item in plan.memory)
    name = "together" if has_activations else "together, without activations"
    return [*rows, [name, format_bytes(total)]]


def _label_item(plan: Plan, item: MemoryItem) -> str:
    """Names the state of an exchange by its method, and any other item as it is."""
    owner, is_state, _ = item.name.partition(": state of ")
    if not is_state or item.is_on_host:
        return item.name
    return f"{name_memory_item(plan, item)} of {owner}"


def _tabulate_compute(plan: Plan) -> list[list[str]]:
    rows = [["parameters", f"{plan.num_parameters:,}"]]
    if plan.repeats > 1:
        cost = f"{plan.repeats} times the compute; a mesh only simulates stragglers"
        rows.append(["gradient coding", cost])
    if plan.flops is not None:
        num_token_shards = math.prod(a.size for a in plan.axes if a.splits_tokens)
        num_runs = math.prod(a.size for a in plan.axes if a.splits_batch or a.is_loose)
        total = plan.flops * num_runs * num_token_shards
        # `features` replicates most layers, so the work does not divide among devices.
        if any(isinstance(axis.strategy, vocabulary.Features) for axis in plan.axes):
            return [*rows, ["all replicas' step", format_si(total, "FLOP")]]
        per_device = total / plan.num_devices
        rows.append(["a device's step", format_si(per_device, "FLOP")])
        rows.append(["all devices' step", format_si(total, "FLOP")])
    return rows
