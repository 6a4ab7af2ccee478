"""Checks that compiled steps communicate exactly as their plan predicts.

The plan (the compiler's intermediate representation) lists the messages of every
exchange, which averages over replicas, and of every sharding strategy.
`Program.certify` calls this module to compare them with the collectives in the
optimized HLO, matched by named scope. The comparison uses element totals rather than
individual messages, because XLA may merge collectives. A successful check returns a
`Certificate`.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from jax.stages import Compiled

from diamond.compiler.plan import ITEM_BYTES, Message, Pairs, Plan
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


class _Transfer(NamedTuple):
    """A planned or compiled message, which is sent `num_runs` times per step."""

    exchange: str
    axis: str
    message: Message
    num_runs: Fraction = Fraction(1)

    def channel(self) -> _Channel:
        return _Channel(self.exchange, self.axis, self.message.kind, self.message.dtype)

    def route(self) -> tuple[str, str, Pairs]:
        return self.exchange, self.message.dtype, self.message.pairs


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
    max_counted: Counter[_Channel] = Counter()
    max_uncounted: Counter[_Channel] = Counter()
    for due, step_executables in programs.items():
        patterns = dict(due)
        explicit, inserted = _read_step(plan, step_executables)
        counted = [c for c in inserted if c.is_counted]
        uncounted = [_assume_one_run(c) for c in inserted if not c.is_counted]
        # The union of two counters takes the maximum of each entry.
        max_counted |= _count_elements(_iter_compiled(counted))
        max_uncounted |= _count_elements(_iter_compiled(uncounted))
        planned = list(_iter_planned(plan, patterns))
        _check_step(planned, explicit)
        for channel, num_elements in _count_elements(planned).items():
            name = channel.exchange
            if name in cyclic_exchanges:
                name += f", pattern {patterns[name]}"
            totals[channel._replace(exchange=name)] = num_elements

    # Steps may share executables, which are counted once.
    executables = set(itertools.chain(*programs.values()))
    reached = frozenset(itertools.chain(*programs))
    return Certificate(
        programs=len(executables),
        rows=_make_rows(totals),
        temporary_bytes=_find_max_temporary_bytes(executables),
        left_out=tuple(_describe_unreached(plan, reached)),
        chosen=_make_rows(max_counted) + _make_rows(max_uncounted, is_counted=False),
    )


def _make_rows(
    totals: Mapping[_Channel, int], is_counted: bool = True
) -> tuple[CertificateRow, ...]:
    return tuple(
        CertificateRow(*channel, count, count * ITEM_BYTES[channel.dtype], is_counted)
        for channel, count in totals.items()
    )


def _find_max_temporary_bytes(executables: Iterable[Compiled]) -> int | None:
    analyses: list[Any] = [executable.memory_analysis() for executable in executables]
    if any(analysis is None for analysis in analyses):
        return None
    return max((int(a.temp_size_in_bytes) for a in analyses), default=None)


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
                    f"exchange `{collective.scope or 'no exchange'}`: cannot parse "
                    f"the replica groups of\n{collective.line}"
                )
            if (collective.scope, collective.spanned_axes) in exempt:
                inserted.append(collective)
            else:
                explicit.append(collective)
    return explicit, inserted


def _check_step(planned: list[_Transfer], collectives: list[Collective]) -> None:
    """Raises `CertificateError` at the first total that differs within one step."""
    expected = _count_elements(planned)
    actual = _count_elements(_iter_compiled(collectives))
    for key in sorted(expected | actual):
        if expected[key] != actual[key]:
            name, axis, kind, dtype = key
            lines = [c.line for c in collectives if name in _count_runs(c)]
            raise CertificateError(
                f"exchange `{name}`: the plan sends {expected[key]} elements of "
                f"{dtype} by {kind} over {axis}, the compiled program {actual[key]}\n"
                + "\n".join(lines)
            )

    # Equal totals would not reveal a permute that sends to the wrong neighbor.
    expected = _count_elements(planned, by=_Transfer.route)
    actual = _count_elements(_iter_compiled(collectives), by=_Transfer.route)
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
        for name in names or [traffic.name]:
            yield from (_Transfer(name, traffic.axis, m) for m in traffic.messages)
    for exchange, messages in plan.messages_at(patterns):
        for message in messages:
            axis = message.axis or exchange.agreement.axis
            yield _Transfer(exchange.name, axis, message)


def _iter_compiled(collectives: Iterable[Collective]) -> Iterator[_Transfer]:
    for collective in collectives:
        axis = " x ".join(collective.axes)
        for name, num_runs in _count_runs(collective).items():
            for message in collective.messages:
                yield _Transfer(name, axis, message, num_runs)


def _count_runs(collective: Collective) -> dict[str, Fraction]:
    """Returns the executions per step, keyed by the names `_iter_planned` uses."""
    name = collective.scope or "no exchange"
    if not collective.stage_fractions:
        return {name: Fraction(collective.num_runs)}
    return {
        f"{name} at stage {stage}": collective.num_runs * fraction
        for stage, fraction in enumerate(collective.stage_fractions)
    }


def _count_elements(
    transfers: Iterable[_Transfer], by: Callable[[_Transfer], Any] = _Transfer.channel
) -> Counter[Any]:
    """Totals the elements that one step sends, by channel or by route."""
    totals: defaultdict[Any, Fraction] = defaultdict(Fraction)
    for transfer in transfers:
        totals[by(transfer)] += transfer.message.elements * transfer.num_runs
    # Round up, so that a fractional excess still shows as a difference.
    return Counter({key: math.ceil(total) for key, total in totals.items()})


def _assume_one_run(collective: Collective) -> Collective:
    """Reports one execution, without the loop or branch prefix on the axis name."""
    anomalies = tuple(a for a in collective.anomalies if a == PARTIAL_AXIS)
    return collective._replace(num_runs=1, anomalies=anomalies)


def _describe_unreached(plan: Plan, reached: DueExchanges) -> Iterator[str]:
    """Yields a note for each exchange or pattern that occurs in no compiled step."""
    for exchange in plan.exchanges:
        name = exchange.name
        if name in dict(reached):
            yield from (
                f"{name}, pattern {pattern}, which the run never reaches"
                for pattern in dict.fromkeys(exchange.cycle)
                if (name, pattern) not in reached
            )
        elif exchange.first_due_step is None:
            yield f"{name}, which is not due at any step of its phase"
        else:
            note = f"but the run has {plan.steps:,} steps"
            yield f"{name}, first due at step {exchange.first_due_step}, {note}"


def _format_row(row: CertificateRow) -> str:
    message = f"{row.kind} over {row.axis} of {row.dtype}[{row.elements}]"
    count_note = "" if row.is_counted else " each time, number of times unknown"
    return f"{row.exchange}: {message}, {row.bytes:,} bytes{count_note}"
