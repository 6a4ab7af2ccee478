"""Checks that compiled steps communicate exactly as their plan predicts.

The plan (the compiler's intermediate representation) lists the messages of every
exchange, which averages over replicas, and of every sharding strategy.
`Program.certify` calls this module to compare them with the collectives in the
optimized HLO, matched by named scope. The comparison uses element totals rather than
individual messages, because XLA may merge collectives. A successful check returns a
`Certificate`.

A TPU's compiler sends some all-gathers and reduce-scatters as all-reduces. These must
add up exactly to what is missing, and the certificate lists them with their real size.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jax.stages import Compiled

from diamond.compiler.plan import ITEM_BYTES, Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope, name_update_scope
from diamond.compiler.program.certificate.hlo import (
    PARTIAL_AXIS,
    UNPARSED_GROUPS,
    Collective,
    read_collectives,
)
from diamond.compiler.program.certificate.transfers import (
    REPLACEABLE,
    Channel,
    Transfer,
    count_elements,
    count_runs,
    iter_compiled,
    iter_planned,
    undo_substitutions,
)
from diamond.compiler.step.global_batch import EXAMPLES_SCOPE
from diamond.compiler.step.model_variables import STATISTICS_SCOPE
from diamond.dsl.diagnostics.wording import format_count

_OF_ACTIVATIONS = f".{STATISTICS_SCOPE}", f".{EXAMPLES_SCOPE}"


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
        replaced: The part of `rows` that a TPU's compiler sends in another form, as the
            maximum over all steps.
        substitutes: What it sends in their place, including any padding.
    """

    programs: int
    rows: tuple[CertificateRow, ...]
    temporary_bytes: int | None
    left_out: tuple[str, ...] = ()
    chosen: tuple[CertificateRow, ...] = ()
    replaced: tuple[CertificateRow, ...] = ()
    substitutes: tuple[CertificateRow, ...] = ()

    def _repr_pretty_(self, printer: Any, is_cyclic: bool) -> None:
        """Shows the report in IPython and in notebooks."""
        printer.text(str(self))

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
        if self.replaced:
            lines += ["except that, of these, the TPU's compiler replaces"]
            lines += [f"  {_format_row(row)}" for row in self.replaced]
            lines += ["with these messages"]
            lines += [f"  {_format_row(row)}" for row in self.substitutes]
        if self.chosen:
            lines += ["counted, not certified: messages chosen by XLA's partitioner"]
            lines += [f"  {_format_row(row)}" for row in self.chosen]
        if self.temporary_bytes is not None:
            lines.append(
                f"  temporary memory: {self.temporary_bytes:,} bytes per device"
            )
        return "\n".join(lines)


def certify(
    plan: Plan,
    programs: Mapping[DueExchanges, Sequence[Compiled]],
    platform: str = "cpu",
    member_copy: Sequence[Compiled] = (),
) -> Certificate:
    """Compares the collectives of compiled steps with the plan's messages.

    Args:
        plan: The plan that the steps were compiled from.
        programs: The executables of each distinct step, keyed by
            the `(exchange name, pattern index)` pairs that are due at that step.
        platform: That of the devices which the steps were compiled for.
        member_copy: The executables that send one of `plan.copies`, if there are any.

    Raises:
        CertificateError: If a collective's opcode, axis, dtype, size or source-target
            pairs differ from the plan, or its replica groups cannot be parsed.
    """
    cyclic_exchanges = {e.name for e in plan.exchanges if len(set(e.cycle)) > 1}
    totals: dict[Channel, int] = {}
    max_counted: Counter[Channel] = Counter()
    max_uncounted: Counter[Channel] = Counter()
    max_replaced: Counter[Channel] = Counter()
    max_substitutes: Counter[Channel] = Counter()
    for due, step_executables in programs.items():
        patterns = dict(due)
        explicit, inserted = _read_step(plan, step_executables)
        counted = [c for c in inserted if c.is_counted]
        uncounted = [_assume_one_run(c) for c in inserted if not c.is_counted]
        # The union of two counters takes the maximum of each entry.
        max_counted |= count_elements(iter_compiled(counted))
        max_uncounted |= count_elements(iter_compiled(uncounted))
        planned = list(iter_planned(plan, patterns))
        compiled = list(iter_compiled(explicit))
        if platform == "tpu":
            compiled, replaced, substitutes = undo_substitutions(
                plan, planned, explicit
            )
            max_replaced |= count_elements(replaced)
            max_substitutes |= count_elements(substitutes)
        planned = _allow_shards(plan, planned, compiled)
        _check_step(planned, compiled, explicit)
        for channel, num_elements in count_elements(planned).items():
            name = channel.exchange
            if name in cyclic_exchanges:
                name += f", pattern {patterns[name]}"
            totals[channel._replace(exchange=name)] = num_elements

    # Steps may share executables, which are counted once.
    executables = set(itertools.chain(*programs.values()))
    if member_copy:
        executables.update(member_copy)
        axis = plan.axes[0]
        planned = [Transfer(name_strategy_scope(axis), axis.name, plan.copies[0])]
        explicit, _ = _read_step(plan, member_copy)
        _check_step(planned, list(iter_compiled(explicit)), explicit)
        for channel, num_elements in count_elements(planned).items():
            name = f"{channel.exchange}, each copy"
            totals[channel._replace(exchange=name)] = num_elements
    reached = frozenset(itertools.chain(*programs))
    return Certificate(
        programs=len(executables),
        rows=_make_rows(totals),
        temporary_bytes=_find_max_temporary_bytes(executables, platform),
        left_out=tuple(_describe_unreached(plan, reached)),
        chosen=_make_rows(max_counted) + _make_rows(max_uncounted, is_counted=False),
        replaced=_make_rows(max_replaced),
        substitutes=_make_rows(max_substitutes),
    )


def _make_rows(
    totals: Mapping[Channel, int], is_counted: bool = True
) -> tuple[CertificateRow, ...]:
    return tuple(
        CertificateRow(*channel, count, count * ITEM_BYTES[channel.dtype], is_counted)
        for channel, count in totals.items()
    )


def count_temporary_bytes(analysis: Any, platform: str) -> int:
    """Returns a device's memory beyond the arguments, given a `memory_analysis()`."""
    if platform != "tpu":
        return int(analysis.temp_size_in_bytes)
    # libtpu's `temp_size_in_bytes` can be far above what it allocates: it accepts
    # programs that would not fit by that figure, and refuses them by their peak.
    return max(0, int(analysis.peak_memory_in_bytes - analysis.argument_size_in_bytes))


def _find_max_temporary_bytes(
    executables: Iterable[Compiled], platform: str
) -> int | None:
    analyses = [executable.memory_analysis() for executable in executables]
    if any(analysis is None for analysis in analyses):
        return None
    return max((count_temporary_bytes(a, platform) for a in analyses), default=None)


def _read_step(
    plan: Plan, executables: Sequence[Compiled]
) -> tuple[list[Collective], list[Collective]]:
    """Returns a step's collectives as `(explicit, inserted by XLA's partitioner)`."""
    # The partitioner is exempt from the check only within its scope and over its axes.
    names = [t.name for t in plan.traffic if t.by_partitioner][-1:]
    exempt = dict.fromkeys(names, plan.partitioned_axes)
    if plan.update_axes:
        exempt[name_update_scope(plan)] = set(plan.update_axes)
    explicit, inserted = [], []
    for executable in executables:
        hlo_text = executable.as_text()
        assert hlo_text is not None
        for collective in read_collectives(hlo_text, plan.axis_sizes):
            if UNPARSED_GROUPS in collective.anomalies:
                raise CertificateError(
                    f"exchange `{collective.scope or 'no exchange'}`: cannot parse "
                    f"the replica groups of\n{collective.line}"
                )
            labels = f"{SCOPE}{collective.scope} {collective.line}"  # outer ones too
            if any(
                axes.issuperset(collective.spanned_axes)
                and (SCOPE + name in labels or _lacks_label(collective))
                for name, axes in exempt.items()
            ):
                inserted.append(collective)
            else:
                explicit.append(collective)
    return explicit, inserted


def _lacks_label(collective: Collective) -> bool:
    """Returns whether a collective may be the partitioner's without having its label.

    A GPU's compiler merges all-reduces, and may drop all their labels. What reshards
    the operands of a `shard_map` has no scope either, but is marked as generated.
    """
    line = collective.line
    is_generated = 'is_spmd_generated="true"' in line
    return collective.scope is None and (is_generated or "op_name=" not in line)


def _allow_shards(
    plan: Plan, planned: list[Transfer], compiled: list[Transfer]
) -> list[Transfer]:
    """Lowers the plan where XLA shards what a loss sends, such as batch statistics."""
    automatic = plan.partitioned_axes
    num_shards = math.prod(plan.axis_sizes[name] for name in automatic)
    names = {t.name for t in plan.traffic if automatic.isdisjoint(t.axes)}
    suffixes: tuple[str, ...] = _OF_ACTIVATIONS
    # A stage may have only its share of the activations, or of the running averages.
    splits = any(a.splits_batch or a.splits_tokens for a in map(plan.axis, automatic))
    if splits or any("float" in variable.dtype for variable in plan.variables):
        suffixes += (".pipeline",)
    names = {name for name in names if name.endswith(suffixes)}
    actual = count_elements(compiled)
    for key, count in count_elements(planned).items():
        name = key.exchange.partition(" at stage ")[0]
        if name in names and actual[key] < count <= actual[key] * num_shards:
            planned = [each for each in planned if each.channel() != key]
            planned += [each for each in compiled if each.channel() == key]
    return planned


def _check_step(
    planned: list[Transfer], compiled: list[Transfer], collectives: list[Collective]
) -> None:
    """Raises `CertificateError` at the first total that differs within one step."""
    expected = count_elements(planned)
    actual = count_elements(compiled)
    for key in sorted(expected | actual):
        if expected[key] != actual[key]:
            name, axis, kind, dtype = key
            lines = [c.line for c in collectives if name in count_runs(c)]
            anonymous = [c.line for c in collectives if c.is_anonymous]
            if anonymous and kind in REPLACEABLE and expected[key] > actual[key]:
                lines += ["these all-reduces do not add up to what is missing:"]
                lines += anonymous
            raise CertificateError(
                f"exchange `{name}`: the plan sends {expected[key]} elements of "
                f"{dtype} by {kind} over {axis}, the compiled program {actual[key]}\n"
                + "\n".join(dict.fromkeys(lines))
            )

    # Equal totals would not reveal a permute that sends to the wrong neighbor.
    expected = count_elements(planned, by=Transfer.route)
    actual = count_elements(compiled, by=Transfer.route)
    for key in sorted(expected | actual):
        if expected[key] != actual[key]:
            name, dtype, pairs = key
            route = ", ".join(f"{source} to {target}" for source, target in pairs)
            raise CertificateError(
                f"exchange `{name}`: the plan sends {expected[key]} elements of "
                f"{dtype} from members {route}, the compiled program {actual[key]}"
            )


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
