"""Describes a plan in words and numbers."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby

from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.parallelism.stages.table import draw_table
from diamond.compiler.plan import (
    ITEM_BYTES,
    TEMPORARIES,
    MeshAxis,
    Message,
    Plan,
)
from diamond.compiler.program.overlap_plan import (
    describe_hidden_time,
    find_overlapping,
    list_twin_memory,
)
from diamond.compiler.step.clip_and_accumulate import CLIP_SCOPE
from diamond.compiler.step.global_batch import EXAMPLES_SCOPE
from diamond.compiler.step.model_variables import STATISTICS_SCOPE, VARIABLES_SCOPE
from diamond.compiler.step.weighted_loss import WEIGHT
from diamond.dsl import vocabulary
from diamond.dsl.diagnostics.wording import format_count, format_table
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import OneBit

# Traffic of each step that belongs to no strategy, by the last word of its name.
_SUMS = {
    CLIP_SCOPE: "sums the squared norms of all gradients",
    WEIGHT: "sums the weights that the loss is divided by",
    EXAMPLES_SCOPE: "gathers what the loss compares, and sums its gradients",
    STATISTICS_SCOPE: "computes batch statistics over the examples of all devices",
    VARIABLES_SCOPE: "averages the model's variables that are not parameters",
    FEATURES_DIM: "sums the products of each party's columns and the first layer",
}
# `needs_gradient` and `is_updated` of parameters that are not trained like the others.
_FROZEN = {
    (False, False): "are frozen: neither gradients nor updates are sent",
    (True, False): "are frozen, but their gradients are used",
    (False, True): "are updated without their gradients",
}


def explain(plan: Plan) -> str:
    """Returns a page about a plan: mesh, exchanges, equations, bytes, memory."""
    devices = format_count(plan.num_devices, "device")
    head = (
        f"{plan.name}: {devices}, {plan.steps:,} steps "
        f"of {plan.batch:,} examples, {plan.precision}"
    )
    twin = [[i.name, format_quantity(i.bytes, "B")] for i in list_twin_memory(plan)]
    sections: list[tuple[str, Sequence[str]]] = [
        ("mesh, outermost axis first", format_table(_mesh(plan))),
        ("frozen parameters", _frozen(plan)),
        ("sharding of one copy", _traffic(plan)),
        ("exchanges", _exchanges(plan)),
        *((f"pipeline over {axis.name}", _pipeline(axis)) for axis in plan.axes),
        ("one step", plan.equations),
        ("bytes that a device sends", format_table(_wire(plan))),
        *(
            (
                f"all that leaves a member of `{axis.name}` in its steps",
                _list_leaving(plan, axis),
            )
            for axis in plan.axes
            if axis.examples or isinstance(axis.strategy, vocabulary.Features)
        ),
        ("memory that a device holds", format_table(_memory(plan))),
        ("with overlap, its twin holds", format_table(twin)),
        ("work", format_table(_work(plan))),
    ]
    texts = [
        "\n".join([title, *(f"  {line}" for line in lines)])
        for title, lines in sections
        if lines
    ]
    return "\n\n".join([head, *texts])


def _mesh(plan: Plan) -> list[list[str]]:
    rows = []
    for axis in plan.axes:
        link = ""
        if axis.bandwidth is not None:
            latency = f"{(axis.latency or 0) * 1e3:g} ms"
            link = f"{format_quantity(axis.bandwidth, 'bit/s', 1000)}, {latency}"
        if axis.strategy is not None:
            members = "members train alone" if axis.holds_replicas else "one copy"
            use = f"{format_term(axis.strategy)}, {members}"
        elif any(agreement.axis == axis.name for agreement in plan.agreements):
            tie = (
                "loose: copies may differ"
                if axis.is_loose
                else "tight: copies are equal"
            )
            use = f"replicas, {tie} between steps"
        else:
            use = link = ""
        rows.append([axis.name, str(axis.size), use, link])
    return rows


def _frozen(plan: Plan) -> list[str]:
    """Lists the parameters that the optimizer treats unlike the others."""
    lines = []
    for kind, fate in _FROZEN.items():
        chosen = [t for t in plan.tensors if (t.needs_gradient, t.is_updated) == kind]
        if chosen:
            others = [t for t in plan.tensors if t not in chosen]
            paths = find_subtrees([t.path for t in chosen], [t.path for t in others])
            elements = sum(tensor.elements for tensor in chosen)
            lines.append(f"{elements:,} of {plan.num_parameters:,} {fate}")
            lines.append(f"  {', '.join(paths)}")
    return lines


def find_subtrees(paths: Sequence[str], others: Sequence[str]) -> list[str]:
    """Returns the shortest paths that lead to some tensors and to none of the others.

    Example:
        >>> find_subtrees(["a/0/b", "a/0/w", "a/1/b"], ["a/1/w"])
        ['a/0', 'a/1/b']
    """
    subtrees: dict[str, None] = {}
    for path in paths:
        names = path.split("/")
        starts = ("/".join(names[:depth]) for depth in range(1, len(names) + 1))
        shortest = next(
            start
            for start in starts
            if not any(f"{other}/".startswith(f"{start}/") for other in others)
        )
        subtrees[shortest] = None
    return list(subtrees)


def _traffic(plan: Plan) -> list[str]:
    """Describes what each strategy shards and sends, by kind of message."""
    lines: list[str] = []
    for traffic in plan.traffic:
        num_cut = sum(traffic.axis in tensor.axes for tensor in plan.tensors)
        purpose = _SUMS.get(
            traffic.name.rpartition(".")[2],
            f"cuts {num_cut} of {len(plan.tensors)} tensors",
        )
        lines.append(f"{traffic.name}{traffic.stage_suffix}: {purpose}")
        if traffic.by_partitioner:
            lines.append("  messages are chosen by XLA's partitioner, and counted")
            lines.append("  in the compiled program")
        for kind, dtype in dict.fromkeys((m.kind, m.dtype) for m in traffic.messages):
            sizes = [
                message.operand_bytes
                for message in traffic.messages
                if (message.kind, message.dtype) == (kind, dtype)
            ]
            total = format_quantity(sum(sizes), "B")
            lines.append(f"  {len(sizes)} x {kind} of {dtype} ({total} in all)")
    return lines


def _exchanges(plan: Plan) -> list[str]:
    lines: list[str] = []
    overlapping = find_overlapping(plan)
    for exchange in plan.exchanges:
        agreement = exchange.agreement
        codec = agreement.compression
        compression = format_term(codec)
        if isinstance(codec, OneBit):
            # Its two stages are one term, which differs in `start` alone.
            stage = "plain Adam" if codec.start else "momentum as signs"
            term = format_term(replace(codec, start=OneBit().start))
            compression = f"{term}: {stage}"
        terms = (
            format_term(agreement.centralization),
            format_term(agreement.consistency),
        )
        lines.append(f"{exchange.name}: {', '.join((*terms, compression))}")
        when = "every step" if exchange.every == 1 else f"every {exchange.every} steps"
        if exchange.delay:
            when += f", applied {exchange.delay} steps later"
        if agreement.start or agreement.stop is not None:
            last = "the end" if agreement.stop is None else agreement.stop - 1
            when += f", steps {agreement.start} to {last}"
        lines.append(f"  {when}; {exchange.route}: {exchange.reason}")
        if exchange.name in overlapping:
            lines.append(f"  {describe_hidden_time(plan, exchange)}")
        rule = agreement.consistency
        if isinstance(rule, vocabulary.Local) and rule.fragments > 1:
            first = agreement.rule_start + exchange.offset
            paths = ", ".join(plan.tensors[index].path for index in exchange.leaves)
            lines.append(f"  first at step {first}; of the model: {paths}")
        patterns = list(dict.fromkeys(exchange.cycle))
        if len(patterns) == 1:
            lines += [f"  {line}" for line in _format_messages(exchange.messages)]
            continue
        for pattern in patterns:
            count = (
                f"{exchange.cycle.count(pattern)} of {len(exchange.cycle)} exchanges"
            )
            lines.append(f"  turn {pattern}, {count}:")
            messages = exchange.messages_of(pattern)
            lines += [f"    {line}" for line in _format_messages(messages)]
    alone = "each member" if find_ensemble_axis(plan.axes) else "one device"
    return lines or [f"none: {alone} trains alone"]


def _format_messages(messages: Sequence[Message]) -> list[str]:
    """Formats messages, with successive equal ones on one line."""
    lines = []
    for _, group in groupby(messages, lambda m: (m.kind, m.dtype, m.elements, m.axis)):
        message, *others = group
        size = format_quantity(message.operand_bytes, "B")
        text = f"{message.kind} of {message.dtype}[{message.elements}]"
        if message.axis:
            text += f" over {message.axis}"
        lines.append(
            f"{1 + len(others)} x {text} ({size} each)"
            if others
            else f"{text} ({size})"
        )
    return lines


def _pipeline(axis: MeshAxis) -> list[str]:
    """Draws the ticks of a pipeline, with their costs."""
    if not isinstance(axis.strategy, vocabulary.Pipeline) or axis.size == 1:
        return []
    table = make_table(axis.strategy, axis.size)
    max_inputs = [str(table.max_live_inputs(stage)) for stage in range(table.stages)]
    return [
        format_term(axis.strategy),
        *draw_table(table),
        f"{len(table.ticks)} ticks, in {table.bubble:.1%} of which a stage is idle on "
        "average (all ticks count the same)",
        f"chunk inputs kept at once, by stage: {', '.join(max_inputs)} of "
        f"{table.microbatches * table.chunks}",
        "each device also holds the embedding, the head and all of the batch",
    ]


def _wire(plan: Plan) -> list[list[str]]:
    precision = "fp64" if plan.precision == "fp64" else "fp32"
    seconds = plan.wire_seconds()
    dense_name = f"of a dense {precision} all-reduce"
    rows = [
        [
            "axis",
            "per step, on average",
            dense_name,
            "time on its link" if seconds else "",
        ]
    ]
    unknown = {t.axis for t in plan.traffic if t.by_partitioner}
    for name, sent_bytes in plan.wire_bytes().items():
        axis = plan.axis(name)
        if name in unknown:
            rows.append([name, "chosen by XLA's partitioner", "", ""])
            continue
        share = format_ratio(sent_bytes, count_dense_bytes(plan, axis))
        time = f"{seconds[name] * 1e3:.3g} ms" if name in seconds else ""
        rows.append([name, format_quantity(sent_bytes, "B"), share, time])
    return rows if len(rows) > 1 else []


def count_dense_bytes(plan: Plan, axis: MeshAxis) -> float:
    """Returns what a device sends over an axis in an uncompressed all-reduce.

    It is 0 where the axis has no replicas.
    """
    if axis.strategy is not None:
        return 0.0
    values = sum(tensor.elements for tensor in plan.local_tensors)
    item_bytes = ITEM_BYTES["f64" if plan.precision == "fp64" else "f32"]
    return 2 * (axis.size - 1) / axis.size * values * item_bytes


def format_ratio(sent_bytes: float, dense_bytes: float) -> str:
    """Formats what is sent as a share of what a dense all-reduce sends.

    Example:
        >>> format_ratio(10, 40), format_ratio(60, 40), format_ratio(10, 0)
        ('1/4', '1.5', '')
    """
    if not dense_bytes:
        return ""
    if 0 < sent_bytes < dense_bytes:
        return f"1/{dense_bytes / sent_bytes:.3g}"
    return f"{sent_bytes / dense_bytes:.3g}"


def _list_leaving(plan: Plan, axis: MeshAxis) -> list[str]:
    """Lists what a site sends to others: tensors, their form, and bytes."""
    devices = plan.num_devices // axis.size
    rows = []
    for exchange in plan.exchanges:
        num = exchange.num_due(plan.steps)
        if exchange.agreement.axis != axis.name or not num:
            continue
        sent = sum(
            message.wire_bytes(axis.size) * rate * plan.steps
            for message, rate in exchange.message_rates(plan.steps)
        )
        what = format_count(len(exchange.leaves), "tensor")
        codec = format_term(exchange.agreement.compression)
        form = "uncompressed" if codec == "none" else f"as {codec}"
        each = format_quantity(sent * devices / num, "B")
        rows.append([exchange.subject, what, form, f"{num:,} times", each])
    for traffic in plan.traffic:
        if traffic.axis == axis.name:
            purpose = _SUMS.get(traffic.name.rpartition(".")[2], traffic.name)
            rows.append([purpose, "", "", "every step", ""])
    total = plan.wire_bytes()[axis.name] * devices * plan.steps
    return format_table(
        [*rows, ["in the whole run", "", "", "", format_quantity(total, "B")]]
    )


def _memory(plan: Plan) -> list[list[str]]:
    rows = [[item.name, format_quantity(item.bytes, "B")] for item in plan.memory]
    total = sum(item.bytes for item in plan.memory)
    has_activations = any(item.name == TEMPORARIES for item in plan.memory)
    name = "together" if has_activations else "together, without activations"
    return [*rows, [name, format_quantity(total, "B")]]


def _work(plan: Plan) -> list[list[str]]:
    rows = [["parameters", f"{plan.num_parameters:,}"]]
    if plan.repeats > 1:
        cost = f"{plan.repeats} times the compute; a mesh only simulates lateness"
        rows.append(["gradient coding", cost])
    if plan.flops is not None:
        total = plan.flops * plan.num_batch_shards
        if any(isinstance(axis.strategy, vocabulary.Features) for axis in plan.axes):
            return [*rows, ["all copies' step", format_quantity(total, "FLOP", 1000)]]
        per_device = total / plan.num_devices
        rows.append(["a device's step", format_quantity(per_device, "FLOP", 1000)])
        rows.append(["all devices' step", format_quantity(total, "FLOP", 1000)])
    return rows


def format_quantity(value: float, unit: str, base: int = 1024) -> str:
    """Formats a number with a unit prefix.

    Example:
        >>> format_quantity(1536, "B"), format_quantity(2.5e9, "bit/s", 1000)
        ('1.5 KiB', '2.5 Gbit/s')
    """
    prefixes = ["", "Ki", "Mi", "Gi", "Ti"] if base == 1024 else ["", *"kMGTP"]
    for prefix in prefixes[:-1]:
        if abs(value) < base:
            digits = 4 if abs(value) >= 1000 else 3
            return f"{value:.{digits}g} {prefix}{unit}"
        value /= base
    return f"{value:.3g} {prefixes[-1]}{unit}"
