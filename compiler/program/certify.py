"""Checks that compiled steps communicate exactly as their plan predicts.

The plan (the compiler's intermediate representation) lists the messages of every
exchange, which averages over replicas, and of every sharding strategy.
`Program.certify` calls this module to compare them with the collectives in the
optimized HLO, matched by named scope. The comparison uses element totals rather than
individual messages, because XLA may merge collectives. A successful check returns a
`Certificate`.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from jax.stages import Compiled

from diamond.compiler.plan import ITEM_BYTES, Message, Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.hlo import (
    PARTIAL_AXIS,
    UNPARSED_GROUPS,
    Collective,
    read_collectives,
)
from diamond.dsl.diagnostics.wording import format_count


class CertificateError(Exception):
    """Raised if the collectives of a compiled program differ from the plan."""


class CertificateRow(NamedTuple):
    """The total traffic of one exchange for one type of collective, per step.

    Attributes:
        exchange: Name of the exchange or strategy, followed by the pattern index if the
            exchange cycles through several communication patterns.
        axis: Mesh axis that the collectives run over.
        kind: HLO opcode, e.g. `all-reduce`.
        dtype: HLO element type, e.g. `f32`.
        elements: Total number of operand elements on one device.
        bytes: Size of these elements in bytes.
        is_counted: False if the execution count is unknown, in which case `elements`
            and `bytes` describe a single execution.
    """

    exchange: str
    axis: str
    kind: str
    dtype: str
    elements: int
    bytes: int
    is_counted: bool = True


class Certificate(NamedTuple):
    """A summary of the verified communication. `str` formats it as a report.

    Attributes:
        programs: Number of distinct executables checked.
        rows: Traffic on which the plan and the executables agree.
        temporary_bytes: Largest per-device scratch memory of any executable, excluding
            arguments and results. None if the backend does not report it.
        left_out: A note for each exchange or pattern that the run never reaches.
        chosen: Traffic inserted by XLA's partitioner, as the maximum over all steps.
            The plan cannot predict it, so it is reported but not verified.
    """

    programs: int
    rows: tuple[CertificateRow, ...]
    temporary_bytes: int | None
    left_out: tuple[str, ...] = ()
    chosen: tuple[CertificateRow, ...] = ()

    def __str__(self) -> str:
        programs = format_count(self.programs, "compiled program")
        lines = [f"certified: {programs} and the plan agree"]
        if self.rows:
            lines += [f"  {_format_row(row)}" for row in self.rows]
        elif self.chosen:
            lines.append("  nothing is sent, except by XLA's partitioner")
        else:
            lines.append("  nothing is sent")
        lines += [f"  not checked: {note}" for note in self.left_out]
        if self.chosen:
            lines += ["counted, not certified: messages chosen by XLA's partitioner"]
            lines += [f"  {_format_row(row)}" for row in self.chosen]
        if self.temporary_bytes is not None:
            lines.append(
                f"  temporary memory: {self.temporary_bytes:,} bytes per device"
            )
        return "\n".join(lines)


class _Channel(NamedTuple):
    """The key by which element counts are totaled. See `CertificateRow`."""

    exchange: str
    axis: str
    kind: str
    dtype: str

    def make_row(self, elements: int, is_counted: bool = True) -> CertificateRow:
        num_bytes = elements * ITEM_BYTES[self.dtype]
        return CertificateRow(*self, elements, num_bytes, is_counted)


class _Transfer(NamedTuple):
    """A planned or compiled message, sent `times` times per step."""

    exchange: str
    axis: str
    message: Message
    times: Fraction = Fraction(1)

    @property
    def channel(self) -> _Channel:
        return _Channel(self.exchange, self.axis, self.message.kind, self.message.dtype)


def certify(
    plan: Plan, programs: Mapping[DueExchanges, Sequence[Compiled]]
) -> Certificate:
    """Compares the collectives of compiled steps with the plan's messages.

    Args:
        plan: The plan that the steps were compiled from.
        programs: The executables of each distinct step, keyed by
            the `(exchange name, pattern index)` pairs that are due at that step.

    Raises:
        CertificateError: If a collective's opcode, axis, dtype, size or source-target
            pairs differ from the plan, or its replica groups cannot be parsed.
    """
    cyclic_exchanges = {e.name for e in plan.exchanges if len(set(e.cycle)) > 1}
    totals: dict[_Channel, int] = {}
    partitioner_totals: Counter[tuple[_Channel, bool]] = Counter()
    for due, pieces in programs.items():
        patterns = dict(due)
        checked, unchecked = _read_step(plan, pieces)
        # The union of two counters takes the maximum of each entry.
        partitioner_totals |= _count_partitioner_elements(unchecked)
        planned = list(_iter_planned(plan, patterns))
        _compare(planned, checked)
        for channel, elements in _count_by_channel(planned).items():
            name = channel.exchange
            if name in cyclic_exchanges:
                name += f", pattern {patterns[name]}"
            totals[channel._replace(exchange=name)] = elements

    # Steps may share executables, which are counted once.
    executables = {id(p): p for pieces in programs.values() for p in pieces}
    analyses: list[Any] = [e.memory_analysis() for e in executables.values()]
    temporary_bytes = None
    if analyses and all(analysis is not None for analysis in analyses):
        temporary_bytes = max(int(a.temp_size_in_bytes) for a in analyses)
    reached = frozenset(entry for due in programs for entry in due)
    return Certificate(
        programs=len(executables),
        rows=tuple(channel.make_row(elements) for channel, elements in totals.items()),
        temporary_bytes=temporary_bytes,
        left_out=tuple(_describe_unreached(plan, reached)),
        chosen=tuple(
            channel.make_row(elements, is_counted)
            for (channel, is_counted), elements in partitioner_totals.items()
        ),
    )


def _read_step(
    plan: Plan, executables: Sequence[Compiled]
) -> tuple[list[Collective], list[Collective]]:
    """Returns a step's collectives as `(explicit, inserted by XLA's partitioner)`."""
    axis_sizes = {axis.name: axis.size for axis in plan.axes}
    # The partitioner is exempt from the check only within its scope and over its axis.
    exempt = {(t.name, (t.axis,)) for t in plan.traffic if t.by_partitioner}
    explicit, inserted = [], []
    for executable in executables:
        hlo_text = executable.as_text()
        assert hlo_text is not None
        for collective in read_collectives(hlo_text, axis_sizes):
            if UNPARSED_GROUPS in collective.anomalies:
                raise CertificateError(
                    f"exchange `{collective.exchange or 'no exchange'}`: cannot parse "
                    f"the replica groups of\n{collective.line}"
                )
            if (collective.exchange, collective.spanned_axes) in exempt:
                inserted.append(collective)
            else:
                explicit.append(collective)
    return explicit, inserted


def _compare(planned: Sequence[_Transfer], collectives: Sequence[Collective]) -> None:
    """Raises `CertificateError` at the first difference within one step."""
    compiled = list(_iter_compiled(collectives))
    expected, actual = _count_by_channel(planned), _count_by_channel(compiled)
    for key in sorted(expected | actual):
        if expected[key] != actual[key]:
            name, axis, kind, dtype = key
            lines = [c.line for c in collectives if name in _count_executions(c)]
            raise CertificateError(
                f"exchange `{name}`: the plan sends {expected[key]} elements of "
                f"{dtype} by {kind} over {axis}, the compiled program {actual[key]}\n"
                + "\n".join(lines)
            )
    # Equal totals would not reveal a permute that sends to the wrong neighbor.
    expected, actual = _count_by_route(planned), _count_by_route(compiled)
    for key in sorted(expected | actual):
        if expected[key] != actual[key]:
            name, dtype, pairs = key
            route = ", ".join(f"{source} to {target}" for source, target in pairs)
            raise CertificateError(
                f"exchange `{name}`: the plan sends {expected[key]} elements of "
                f"{dtype} from members {route}, the compiled program {actual[key]}"
            )


def _iter_planned(plan: Plan, patterns: Mapping[str, int]) -> Iterator[_Transfer]:
    """Yields the messages of all sharding strategies and of the due exchanges."""
    for traffic in plan.traffic:
        # Pipeline stages do different work, so their traffic is compared separately.
        names = [f"{traffic.name} at stage {stage}" for stage in traffic.stages]
        if not traffic.stages:
            names = [traffic.name]
        for name in names:
            yield from (_Transfer(name, traffic.axis, m) for m in traffic.messages)
    for exchange, messages in plan.messages_at(patterns):
        for message in messages:
            axis = message.axis or exchange.agreement.axis
            yield _Transfer(exchange.name, axis, message)


def _iter_compiled(collectives: Iterable[Collective]) -> Iterator[_Transfer]:
    for collective in collectives:
        for name, times in _count_executions(collective).items():
            for message in collective.messages:
                yield _Transfer(name, " x ".join(collective.axes), message, times)


def _count_executions(collective: Collective) -> dict[str, Fraction]:
    """Returns the executions per step, keyed by the names `_iter_planned` uses."""
    name = collective.exchange or "no exchange"
    if not collective.stage_fractions:
        return {name: Fraction(collective.times)}
    return {
        f"{name} at stage {stage}": collective.times * fraction
        for stage, fraction in enumerate(collective.stage_fractions)
    }


def _count_by_channel(transfers: Iterable[_Transfer]) -> Counter[Any]:
    """Totals the elements by `_Channel`."""
    return _sum_elements((transfer.channel, transfer) for transfer in transfers)


def _count_by_route(transfers: Iterable[_Transfer]) -> Counter[Any]:
    """Totals the elements of permutes by (exchange, dtype, source-target pairs)."""
    return _sum_elements(
        ((t.exchange, t.message.dtype, t.message.pairs), t)
        for t in transfers
        if t.message.kind == "collective-permute"
    )


def _sum_elements(items: Iterable[tuple[Any, _Transfer]]) -> Counter[Any]:
    """Totals the elements sent per step by key, given `(key, transfer)` pairs."""
    totals: defaultdict[Any, Fraction] = defaultdict(Fraction)
    for key, transfer in items:
        totals[key] += transfer.message.elements * transfer.times
    # Round up, so that a fractional excess still shows as a difference.
    return Counter({key: math.ceil(total) for key, total in totals.items()})


def _count_partitioner_elements(
    collectives: Iterable[Collective],
) -> Counter[tuple[_Channel, bool]]:
    """Totals the elements by (channel, whether the execution count is known)."""
    groups: dict[bool, list[Collective]] = {True: [], False: []}
    for collective in collectives:
        is_counted = collective.is_counted
        if not is_counted:
            # Report one execution, without the loop or branch prefix on the axis name.
            anomalies = tuple(a for a in collective.anomalies if a == PARTIAL_AXIS)
            collective = collective._replace(times=1, anomalies=anomalies)
        groups[is_counted].append(collective)
    return _sum_elements(
        ((transfer.channel, is_counted), transfer)
        for is_counted, group in groups.items()
        for transfer in _iter_compiled(group)
    )


def _describe_unreached(plan: Plan, reached: DueExchanges) -> Iterator[str]:
    """Yields a note for each exchange or pattern that occurs in no compiled step."""
    for exchange in plan.exchanges:
        name = exchange.name
        if name in dict(reached):
            for pattern in dict.fromkeys(exchange.cycle):
                if (name, pattern) not in reached:
                    yield f"{name}, pattern {pattern}, which the run never reaches"
        elif exchange.first_due_step is None:
            yield f"{name}, which is not due at any step of its phase"
        else:
            note = f"but the run has {plan.steps:,} steps"
            yield f"{name}, first due at step {exchange.first_due_step}, {note}"


def _format_row(row: CertificateRow) -> str:
    message = f"{row.kind} over {row.axis} of {row.dtype}[{row.elements}]"
    count_note = "" if row.is_counted else " each time, number of times unknown"
    return f"{row.exchange}: {message}, {row.bytes:,} bytes{count_note}"
