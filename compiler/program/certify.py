"""Certifies that a compiled program sends exactly the bytes in its plan."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from diamond.compiler.plan import (
    ITEM_BYTES,
    Exchange,
    Message,
    Pairs,
    Plan,
)
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.hlo import PART, UNREAD, Collective, read_collectives

Key = tuple[str, str, str, str]
Hop = tuple[str, str, Pairs]


class CertificateError(Exception):
    """A compiled program and its plan differ; names the exchange."""


class Certified(NamedTuple):
    """What one exchange sends, according to both the plan and the compiled program.

    Attributes:
        exchange: Its name, and its pattern where it takes several.
        axis: The mesh axis.
        kind: The collective.
        dtype: HLO element type.
        elements: Elements of one device's operands, over all such collectives.
        bytes: The same in bytes.
        is_counted: Whether the number of runs is known; if not, elements and bytes are
            those of one run.
    """

    exchange: str
    axis: str
    kind: str
    dtype: str
    elements: int
    bytes: int
    is_counted: bool = True


class Certificate(NamedTuple):
    """The messages that the plan and the compiled programs have in common.

    Attributes:
        programs: Number of compiled programs.
        rows: What they send.
        temporary_bytes: Most bytes that XLA reserves on a device for one step,
            beyond arguments and results; None where the backend does not say.
        left_out: Exchanges, or patterns of them, that are in no step of the run; each
            with
            the reason.
        chosen: What XLA's partitioner sends over its axis, the most of any program. It
            is counted but not certified, since the plan cannot know it.
    """

    programs: int
    rows: tuple[Certified, ...]
    temporary_bytes: int | None
    left_out: tuple[str, ...] = ()
    chosen: tuple[Certified, ...] = ()

    def __str__(self) -> str:
        lines = [f"  {_format_row(row)}" for row in self.rows]
        plural = "program" if self.programs == 1 else "programs"
        head = f"certified: {self.programs} compiled {plural} and the plan agree"
        if not self.rows:
            lines = ["  nothing is sent"]
            if self.chosen:
                lines = ["  nothing is sent, except by XLA's partitioner"]
        lines += [f"  left out: {text}" for text in self.left_out]
        if self.chosen:
            lines += ["counted, not certified: messages chosen by XLA's partitioner"]
            lines += [f"  {_format_row(row)}" for row in self.chosen]
        if self.temporary_bytes is not None:
            lines.append(
                f"  temporary memory: {self.temporary_bytes:,} bytes per device"
            )
        return "\n".join([head, *lines])


def certify(plan: Plan, programs: Mapping[DueExchanges, Sequence[Any]]) -> Certificate:
    """Checks that compiled programs send what a plan says.

    Args:
        plan: The plan.
        programs: The compiled pieces of the step for each set of due exchanges.

    Raises:
        CertificateError: If the kind, axis, element type, bytes or pairs of a message
            differ, or if the groups of a collective cannot be read.
    """
    axes = {axis.name: axis.size for axis in plan.axes}
    rows: dict[tuple[Key, str], int] = {}
    by_partitioner: Counter[tuple[Key, bool]] = Counter()
    for due, pieces in programs.items():
        patterns = dict(due)
        planned = _list_planned(plan, patterns)
        collectives = [
            c for piece in pieces for c in read_collectives(piece.as_text(), axes)
        ]
        _refuse_unread(collectives)
        chosen = [c for c in collectives if _is_by_partitioner(plan, c)]
        by_partitioner |= _count_chosen(chosen)
        certifiable = [c for c in collectives if not _is_by_partitioner(plan, c)]
        compiled = _list_compiled(certifiable)
        elements = _count(planned)
        _compare(elements, _count(compiled), certifiable)
        _compare_hops(_count_hops(planned), _count_hops(compiled))
        # The pattern is part of the name where an exchange has several.
        notes = {
            e.name: f", turn {patterns.get(e.name)}"
            for e in plan.exchanges
            if len(set(e.cycle)) > 1
        }
        rows.update({(key, notes.get(key[0], "")): n for key, n in elements.items()})
    certified = tuple(
        _make_row(key[0] + note, key, num) for (key, note), num in rows.items()
    )
    counted = tuple(
        _make_row(key[0], key, num)._replace(is_counted=is_counted)
        for (key, is_counted), num in by_partitioner.items()
    )
    left_out = tuple(
        text
        for exchange in plan.exchanges
        for text in _describe_left_out(plan, exchange, programs)
    )
    # Programs may share pieces.
    distinct = {id(piece): piece for pieces in programs.values() for piece in pieces}
    temporary = _temporary_bytes([*distinct.values()])
    return Certificate(len(distinct), certified, temporary, left_out, counted)


def _make_row(name: str, key: Key, elements: int) -> Certified:
    return Certified(name, *key[1:], elements, elements * ITEM_BYTES[key[3]])


def _format_row(row: Certified) -> str:
    message = f"{row.kind} over {row.axis} of {row.dtype}[{row.elements}]"
    count_note = "" if row.is_counted else " each time, number of times unknown"
    return f"{row.exchange}: {message}, {row.bytes:,} bytes{count_note}"


def _refuse_unread(collectives: Iterable[Collective]) -> None:
    """Refuses a collective of unknown groups, whose messages cannot be counted."""
    for collective in collectives:
        if UNREAD in collective.marks:
            raise CertificateError(
                f"exchange `{collective.exchange or 'no exchange'}`: cannot read "
                f"which devices communicate in\n{collective.line}"
            )


def _is_by_partitioner(plan: Plan, collective: Collective) -> bool:
    """Whether a collective comes from XLA's partitioner and only uses its axis."""
    return any(
        traffic.by_partitioner
        and collective.crossed == (traffic.axis,)
        and collective.exchange == traffic.name
        for traffic in plan.traffic
    )


def _count_chosen(collectives: Sequence[Collective]) -> Counter[tuple[Key, bool]]:
    """Counts what the partitioner sends; with False, one run of an unknown number."""
    known = _count(_list_compiled(c for c in collectives if c.is_counted))
    single_runs = [
        c._replace(times=1, marks=tuple(mark for mark in c.marks if mark == PART))
        for c in collectives
        if not c.is_counted
    ]
    unknown = _count(_list_compiled(single_runs))
    return Counter(
        {(key, True): num for key, num in known.items()}
        | {(key, False): num for key, num in unknown.items()}
    )


def _describe_left_out(
    plan: Plan, exchange: Exchange, programs: Iterable[DueExchanges]
) -> Iterator[str]:
    """Describes the patterns of an exchange that no program has, with the reason."""
    compiled = {
        pattern for due in programs for name, pattern in due if name == exchange.name
    }
    if not compiled:
        first = exchange.first_due
        yield f"{exchange.name}, " + (
            "which is not due at any step of its phase"
            if first is None
            else f"first due at step {first}, and the run has {plan.steps:,} steps"
        )
        return
    for pattern in dict.fromkeys(exchange.cycle):
        if pattern not in compiled:
            label = f"{exchange.name}, turn {pattern}"
            yield f"{label}, which the run is too short to reach"


class _CountedMessage(NamedTuple):
    """A message with the name of its exchange, its axis, and how often it is sent."""

    name: str
    axis: str
    message: Message
    times: Fraction = Fraction(1)


def _list_planned(plan: Plan, due: Mapping[str, int]) -> list[_CountedMessage]:
    of_strategies = [
        _CountedMessage(name, traffic.axis, message)
        for traffic in plan.traffic
        for name in (
            [_name_at_stage(traffic.name, stage) for stage in traffic.stages]
            or [traffic.name]
        )
        for message in traffic.messages
    ]
    return of_strategies + [
        _CountedMessage(exchange.name, message.axis or exchange.agreement.axis, message)
        for exchange, messages in plan.messages_at(due)
        for message in messages
    ]


def _list_compiled(collectives: Iterable[Collective]) -> list[_CountedMessage]:
    return [
        _CountedMessage(name, " x ".join(collective.axes), message, times)
        for collective in collectives
        for name, times in _count_runs(collective)
        for message in collective.messages
    ]


def _count_runs(collective: Collective) -> Iterator[tuple[str, Fraction]]:
    """Yields a collective's name and how often it runs, at each stage in a pipeline."""
    name = collective.exchange or "no exchange"
    if not collective.turns:
        yield name, Fraction(collective.times)
    for stage, share in enumerate(collective.turns):
        yield _name_at_stage(name, stage), collective.times * share


def _name_at_stage(name: str, stage: int) -> str:
    return f"{name} at stage {stage}"


def _count(messages: Iterable[_CountedMessage]) -> Counter[Key]:
    """Counts elements, and not messages, since XLA joins some of them."""
    return _sum_elements(
        ((item.name, item.axis, item.message.kind, item.message.dtype), item)
        for item in messages
    )


def _count_hops(messages: Iterable[_CountedMessage]) -> Counter[Hop]:
    """Counts the elements of permutes, by who sends to whom."""
    return _sum_elements(
        ((item.name, item.message.dtype, item.message.pairs), item)
        for item in messages
        if item.message.kind == "collective-permute"
    )


def _sum_elements(items: Iterable[tuple[Any, _CountedMessage]]) -> Counter[Any]:
    totals: dict[Any, Fraction] = {}
    for key, item in items:
        elements = item.message.elements * item.times
        totals[key] = totals.get(key, Fraction()) + elements
    # Rounded up, so that a fraction of an element is no match for any plan.
    return Counter({key: math.ceil(total) for key, total in totals.items()})


def _compare(
    planned: Counter[Key], compiled: Counter[Key], collectives: Sequence[Collective]
) -> None:
    for key in sorted(planned | compiled):
        if planned[key] == compiled[key]:
            continue
        name, axis, kind, dtype = key
        lines = [c.line for c in collectives if name in dict(_count_runs(c))]
        raise CertificateError(
            f"exchange `{name}`: the plan sends {planned[key]} elements of {dtype} by "
            f"{kind} over {axis}, the compiled program {compiled[key]}\n"
            + "\n".join(lines)
        )


def _compare_hops(planned: Counter[Hop], compiled: Counter[Hop]) -> None:
    for hop in sorted(planned | compiled):
        if planned[hop] != compiled[hop]:
            name, dtype, pairs = hop
            hops = ", ".join(f"{source} to {target}" for source, target in pairs)
            raise CertificateError(
                f"exchange `{name}`: the plan sends {planned[hop]} elements of {dtype} "
                f"from members {hops}, the compiled program {compiled[hop]}"
            )


def _temporary_bytes(compiled: Sequence[Any]) -> int | None:
    sizes = [piece.memory_analysis() for piece in compiled]
    if not sizes or any(size is None for size in sizes):
        return None
    return max(int(size.temp_size_in_bytes) for size in sizes)
