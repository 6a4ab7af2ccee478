"""The tabular form of a pipeline schedule: construction, validation and display.

A table assigns each stage at most one operation per tick (time step). An operation is
the forward (F) or backward (B) pass of one microbatch through one chunk of consecutive
blocks. Schedules that split the backward pass compute only the input gradient in B and
the weight gradient in a separate W. Results reach other stages before the next tick.

Chunks are assigned to stages round-robin, so a chunk's index within the model is

    position = chunk * num_stages + stage
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from string import ascii_lowercase
from typing import Literal, TypeAlias

Kind = Literal["F", "B", "W"]
Column: TypeAlias = tuple["Work | None", ...]  # One tick, with an entry per stage.
WorkKeys = set[tuple[str, int, int]]  # Operations as (kind, microbatch, position).


@dataclass(frozen=True, slots=True)
class Work:
    """One operation of one stage.

    Attributes:
        kind: `F` (forward), `B` (backward) or `W` (weight gradient).
        microbatch: Index of the microbatch.
        chunk: Index of the chunk within the stage.
    """

    kind: Kind
    microbatch: int
    chunk: int = 0


@dataclass(frozen=True, slots=True)
class ScheduleTable:
    """The operations of all pipeline stages during one training step.

    Attributes:
        num_stages: Number of stages.
        num_microbatches: Number of microbatches per step.
        num_chunks: Number of chunks per stage.
        ticks: Operations indexed as `ticks[tick][stage]`, with None for an idle stage.
    """

    num_stages: int
    num_microbatches: int
    num_chunks: int
    ticks: tuple[Column, ...]

    @property
    def splits_backward(self) -> bool:
        """Whether the backward pass is split into B and W."""
        return any(work.kind == "W" for _, _, work in self.iterate_work())

    @property
    def bubble(self) -> float:
        """The idle fraction of the table, assuming that F, B and W take equal time."""
        num_idle = sum(column.count(None) for column in self.ticks)
        return num_idle / (len(self.ticks) * self.num_stages)

    def iterate_work(self) -> Iterator[tuple[int, int, Work]]:
        """Yields `(tick, stage, work)` for every operation in chronological order."""
        for tick, column in enumerate(self.ticks):
            for stage, work in enumerate(column):
                if work is not None:
                    yield tick, stage, work

    def position(self, stage: int, work: Work) -> int:
        """Returns the index of a chunk in the model."""
        return work.chunk * self.num_stages + stage

    def max_live_inputs(self, stage: int) -> int:
        """Returns the peak number of chunk inputs that `stage` stores at once.

        An input is live from F until B, or until W if the backward pass is split.
        """
        last_kind = "W" if self.splits_backward else "B"
        changes = {"F": 1, last_kind: -1}
        kinds = [work.kind for _, s, work in self.iterate_work() if s == stage]
        return max(accumulate(changes.get(kind, 0) for kind in kinds))


def schedule_work(
    orders: Sequence[Sequence[Work]], num_microbatches: int, num_chunks: int = 1
) -> ScheduleTable:
    """Builds a table by starting each operation as soon as its inputs are ready.

    Args:
        orders: For each stage, the operations in execution order. A stage that would
            otherwise idle runs a later W ahead of its turn.
        num_microbatches: Number of microbatches per step.
        num_chunks: Number of chunks per stage.

    Raises:
        ValueError: If the orders deadlock.
    """
    num_stages = len(orders)
    remaining = [list(order) for order in orders]
    done: WorkKeys = set()
    ticks: list[Column] = []
    while any(remaining):
        # `done` is updated after the tick, so no stage sees a concurrent result.
        column: list[Work | None] = [None] * num_stages
        for stage, order in enumerate(remaining):
            for index, work in enumerate(order):
                may_start = index == 0 or work.kind == "W"
                if may_start and _is_ready(work, stage, num_stages, num_chunks, done):
                    column[stage] = order.pop(index)
                    break
        if not any(column):
            raise ValueError(f"no stage can continue at tick {len(ticks)}")
        done |= _collect_work_keys(column)
        ticks.append(tuple(column))
    return ScheduleTable(num_stages, num_microbatches, num_chunks, tuple(ticks))


def _is_ready(
    work: Work, stage: int, num_stages: int, num_chunks: int, done: WorkKeys
) -> bool:
    """Whether `done` contains every operation that `work` on `stage` depends on."""
    position = work.chunk * num_stages + stage
    if work.kind == "F":
        return position == 0 or ("F", work.microbatch, position - 1) in done
    if work.kind == "W":
        return ("B", work.microbatch, position) in done
    # The last chunk takes its cotangent from the loss, not from a successor.
    is_last = position == num_stages * num_chunks - 1
    has_cotangent = is_last or ("B", work.microbatch, position + 1) in done
    return has_cotangent and ("F", work.microbatch, position) in done


def _collect_work_keys(column: Sequence[Work | None]) -> WorkKeys:
    """Returns the work of a tick, as (kind, microbatch, position)."""
    return {
        (work.kind, work.microbatch, work.chunk * len(column) + stage)
        for stage, work in enumerate(column)
        if work is not None
    }


def verify_table(table: ScheduleTable) -> None:
    """Checks that every operation runs exactly once and after its dependencies.

    Raises:
        ValueError: If an operation is missing, repeated or premature.
    """
    _verify_counts(table)
    done: WorkKeys = set()
    for tick, column in enumerate(table.ticks):
        for stage, work in enumerate(column):
            if work and not _is_ready(work, stage, len(column), table.num_chunks, done):
                raise ValueError(
                    f"tick {tick}, stage {stage}: {_describe_work(work)} runs before "
                    "its inputs are ready"
                )
        done |= _collect_work_keys(column)


def _verify_counts(table: ScheduleTable) -> None:
    if any(len(column) != table.num_stages for column in table.ticks):
        raise ValueError(
            f"a tick does not have an entry for each of {table.num_stages} stages"
        )
    kinds: tuple[Kind, ...] = ("F", "B", "W") if table.splits_backward else ("F", "B")
    counts = Counter((stage, work) for _, stage, work in table.iterate_work())
    expected = Counter(
        (stage, Work(kind, microbatch, chunk))
        for stage in range(table.num_stages)
        for kind in kinds
        for microbatch in range(table.num_microbatches)
        for chunk in range(table.num_chunks)
    )
    for stage, work in (*expected, *counts):
        count = counts[stage, work]
        if count != expected[stage, work]:
            raise ValueError(f"stage {stage} does {_describe_work(work)} {count} times")


def _describe_work(work: Work) -> str:
    return f"{work.kind} of microbatch {work.microbatch} in chunk {work.chunk}"


def draw_table(table: ScheduleTable, width: int = 76) -> tuple[str, ...]:
    r"""Renders a table as one line per stage, eliding middle ticks to fit `width`.

    A cell shows the operation and the microbatch, followed by a chunk letter if stages
    have several chunks. A dot marks an idle tick.

    Example:
        >>> from diamond.compiler.parallelism.stages.schedules import gpipe
        >>> print("\n".join(draw_table(gpipe(2, 2))))
        stage 0  F0 F1 .  .  B1 B0
        stage 1  .  F0 F1 B1 B0 .
    """
    cells = [
        [_format_cell(column[stage], table.num_chunks) for column in table.ticks]
        for stage in range(table.num_stages)
    ]
    cell_width = max(len(cell) for row in cells for cell in row)
    label_width = len(f"stage {table.num_stages - 1}  ")
    max_cells = max(2, (width - label_width) // (cell_width + 1))
    lines = []
    for stage, row in enumerate(cells):
        text = " ".join(c.ljust(cell_width) for c in _elide_middle(row, max_cells))
        lines.append(f"stage {stage}".ljust(label_width) + text.rstrip())
    return tuple(lines)


def _format_cell(work: Work | None, num_chunks: int) -> str:
    if work is None:
        return "."
    text = f"{work.kind}{work.microbatch}"
    if num_chunks > len(ascii_lowercase):
        return f"{text}/{work.chunk}"
    return text + ascii_lowercase[work.chunk] if num_chunks > 1 else text


def _elide_middle(row: list[str], max_cells: int) -> list[str]:
    if len(row) <= max_cells:
        return row
    num_first = (max_cells - 1) // 2
    num_last = max_cells - 1 - num_first
    return [*row[:num_first], "..", *row[-num_last:]]
