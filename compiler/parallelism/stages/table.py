"""A pipeline's table of ticks: built from orders of work, verified, and drawn as text.

A tick is one piece of work on one chunk of blocks: the forward of a microbatch (F), its
backward (B), or, if a schedule splits that, the gradients of the chunk's input (B) and
of its weights (W). The chunks of all stages are numbered in the order of the model:

    position = chunk * stages + stage

so a stage holds one chunk for every pass through the stages.

A stage starts a piece of work as soon as its inputs have arrived and the one before it
is done. Results of a tick reach other stages before the next one.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

Kind = Literal["F", "B", "W"]
Column: TypeAlias = tuple["Work | None", ...]


@dataclass(frozen=True, slots=True)
class Work:
    """One piece of work of one stage.

    Attributes:
        kind: Forward, backward (of the input, if it is split), or of the weights.
        microbatch: Which microbatch.
        chunk: Which of the stage's chunks of blocks.
    """

    kind: Kind
    microbatch: int
    chunk: int = 0


@dataclass(frozen=True, slots=True)
class ScheduleTable:
    """A schedule, for given numbers of stages, microbatches and chunks.

    Attributes:
        stages: Devices along the axis.
        microbatches: Microbatches per step.
        chunks: Chunks of blocks per stage.
        ticks: The work of each stage at each tick; None where it is idle.
    """

    stages: int
    microbatches: int
    chunks: int
    ticks: tuple[Column, ...]

    @property
    def is_split(self) -> bool:
        """Whether gradients of the weights have their own ticks."""
        return any(work.kind == "W" for _, _, work in self.iterate_work())

    @property
    def bubble(self) -> float:
        """Fraction of all ticks of all stages in which a stage is idle.

        All kinds of ticks count the same.
        """
        waiting = sum(work is None for tick in self.ticks for work in tick)
        return waiting / (len(self.ticks) * self.stages)

    def iterate_work(self) -> Iterator[tuple[int, int, Work]]:
        """Yields tick, stage and work, in the order of the ticks."""
        for tick, column in enumerate(self.ticks):
            for stage, work in enumerate(column):
                if work is not None:
                    yield tick, stage, work

    def position(self, stage: int, work: Work) -> int:
        """Returns the index of a chunk in the model."""
        return work.chunk * self.stages + stage

    def max_live_inputs(self, stage: int) -> int:
        """Returns the most chunk inputs that a stage keeps at once.

        An input is kept from the forward pass until the last gradient that needs it.
        """
        last_kind, num_held, maximum = "W" if self.is_split else "B", 0, 0
        for _, other, work in self.iterate_work():
            if other == stage and work.kind == "F":
                num_held += 1
                maximum = max(maximum, num_held)
            elif other == stage and work.kind == last_kind:
                num_held -= 1
        return maximum


Order = Sequence[Work]
Done = set[tuple[str, int, int]]


def schedule_work(
    orders: Sequence[Order], microbatches: int, chunks: int
) -> ScheduleTable:
    """Returns the table in which each stage works in order, as early as possible.

    Args:
        orders: For each stage its work, in order.
        microbatches: Microbatches per step.
        chunks: Chunks a stage.

    Raises:
        ValueError: If the orders deadlock.
    """
    stages = len(orders)
    remaining = [list(order) for order in orders]
    done: Done = set()
    ticks: list[Column] = []
    while any(remaining):
        ready = [
            bool(order) and is_ready(order[0], stage, stages, chunks, done)
            for stage, order in enumerate(remaining)
        ]
        if not any(ready):
            raise ValueError(f"no stage can continue at tick {len(ticks)}")
        pairs = zip(remaining, ready, strict=True)
        column = tuple(order.pop(0) if is_next else None for order, is_next in pairs)
        done |= list_done(column, stages)
        ticks.append(column)
    return ScheduleTable(stages, microbatches, chunks, tuple(ticks))


def is_ready(work: Work, stage: int, stages: int, chunks: int, done: Done) -> bool:
    """Whether the work that a piece of work depends on is done."""
    position, last = work.chunk * stages + stage, stages * chunks - 1
    if work.kind == "F":
        return position == 0 or ("F", work.microbatch, position - 1) in done
    if work.kind == "W":
        return ("B", work.microbatch, position) in done
    is_computed = ("F", work.microbatch, position) in done
    return is_computed and (
        position == last or ("B", work.microbatch, position + 1) in done
    )


def list_done(column: Column, stages: int) -> Done:
    """Returns the work of a tick, as (kind, microbatch, position)."""
    return {
        (work.kind, work.microbatch, work.chunk * stages + stage)
        for stage, work in enumerate(column)
        if work is not None
    }


def verify_table(table: ScheduleTable) -> None:
    """Refuses a table with missing, repeated or premature work.

    That a stage does one piece of work per tick follows from the table's structure.

    Raises:
        ValueError: Naming the tick, the stage and the work.
    """
    _verify_counts(table)
    done: Done = set()
    for tick, column in enumerate(table.ticks):
        for stage, work in enumerate(column):
            if work and not is_ready(work, stage, table.stages, table.chunks, done):
                raise ValueError(
                    f"tick {tick}, stage {stage}: {_describe(work)} runs before its "
                    "inputs are ready"
                )
        done |= list_done(column, table.stages)


def _verify_counts(table: ScheduleTable) -> None:
    if any(len(column) != table.stages for column in table.ticks):
        raise ValueError(
            f"a tick does not have an entry for each of {table.stages} stages"
        )
    kinds = ("F", "B", "W") if table.is_split else ("F", "B")
    counts = Counter((stage, work) for _, stage, work in table.iterate_work())
    expected = {
        (stage, Work(kind, microbatch, chunk))  # type: ignore[arg-type]
        for stage in range(table.stages)
        for kind in kinds
        for microbatch in range(table.microbatches)
        for chunk in range(table.chunks)
    }
    for stage, work in expected | set(counts):
        count = counts[stage, work]
        if count != ((stage, work) in expected):
            raise ValueError(f"stage {stage} does {_describe(work)} {count} times")


def _describe(work: Work) -> str:
    return f"{work.kind} of microbatch {work.microbatch} in chunk {work.chunk}"


WIDTH = 76
_LETTERS = "abcdefghijklmnopqrstuvwxyz"


def draw_table(table: ScheduleTable, width: int = WIDTH) -> tuple[str, ...]:
    r"""Draws a table; for a long one, only the first and the last ticks.

    Example:
        >>> from diamond.compiler.parallelism.stages.schedules import gpipe
        >>> print("\n".join(draw_table(gpipe(2, 2))))
        stage 0  F0 F1 .  .  B1 B0
        stage 1  .  F0 F1 B1 B0 .
    """
    cells = [
        [_format_cell(column[stage], table.chunks) for column in table.ticks]
        for stage in range(table.stages)
    ]
    cell_width = max(len(cell) for row in cells for cell in row)
    heads = [f"stage {stage}  " for stage in range(table.stages)]
    max_cells = max(2, (width - max(map(len, heads))) // (cell_width + 1))
    visible = [_shorten(row, max_cells) for row in cells]
    return tuple(
        (
            head.ljust(max(map(len, heads)))
            + " ".join(c.ljust(cell_width) for c in row)
        ).rstrip()
        for head, row in zip(heads, visible, strict=True)
    )


def _format_cell(work: Work | None, chunks: int) -> str:
    if work is None:
        return "."
    letter = ""
    if chunks > 1:
        letter = _LETTERS[work.chunk] if chunks <= len(_LETTERS) else f"/{work.chunk}"
    return f"{work.kind}{work.microbatch}{letter}"


def _shorten(row: list[str], max_cells: int) -> list[str]:
    if len(row) <= max_cells:
        return row
    num_first = (max_cells - 1) // 2
    return [*row[:num_first], "..", *row[len(row) - (max_cells - 1 - num_first) :]]
