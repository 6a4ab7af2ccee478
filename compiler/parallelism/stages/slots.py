"""Assigns buffer slots to the arrays that a pipeline stage keeps between ticks.

A stage has a buffer for the inputs of its chunks, one for the gradients with respect to
their outputs, and, if the backward pass is split, one for the arrays that W needs from
B. An input is kept until its backward pass, which recomputes the chunk. Slots are
reused, so a buffer has as many as the busiest stage uses at once.
"""

from dataclasses import dataclass
from typing import NamedTuple

from diamond.compiler.parallelism.stages.table import Kind, ScheduleTable

UNUSED = -1
KINDS: tuple[Kind | None, ...] = (None, "F", "B", "W")


class StageTick(NamedTuple):
    """What one stage does at one tick; `UNUSED` for unused slots.

    Attributes:
        kind: Index into `KINDS`.
        microbatch: Which microbatch.
        chunk: Which of its chunks.
        position: The chunk's index in the model.
        input: Slot of the chunk's input.
        gradient: Slot of the gradient with respect to its output.
        kept: Slot of the arrays for W.
        arriving_input: Slot for an input that arrives at the end of the tick.
        arriving_gradient: Slot for a gradient that arrives then.
    """

    kind: int = 0
    microbatch: int = 0
    chunk: int = 0
    position: int = UNUSED
    input: int = UNUSED
    gradient: int = UNUSED
    kept: int = UNUSED
    arriving_input: int = UNUSED
    arriving_gradient: int = UNUSED


class Slots(NamedTuple):
    """The slots of one buffer: (microbatch, position) -> slot, and their number."""

    of: dict[tuple[int, int], int]
    num: int


class SlottedTable(NamedTuple):
    """A table with the slots of all buffers.

    Attributes:
        rows: For each tick and stage.
        inputs: Slots of the buffer of inputs.
        gradients: Slots of the buffer of gradients.
        kept: Slots of the buffer of arrays for W.
    """

    rows: tuple[tuple[StageTick, ...], ...]
    inputs: int
    gradients: int
    kept: int


@dataclass(frozen=True, slots=True)
class _Times:
    """The tick of each piece of work, by (kind, microbatch, position)."""

    table: ScheduleTable
    at: dict[tuple[str, int, int], int]

    def assign(self, begin: tuple[Kind, int], end: Kind) -> Slots:
        """Assigns slots to arrays that one kind of work writes and another one reads.

        Args:
            begin: The kind that writes, and the offset of its chunk's position.
            end: The kind that reads.
        """
        kind, offset = begin
        uses = sorted(
            (
                self.at[kind, m, position + offset],
                self.at[end, m, position],
                m,
                position,
            )
            for (work_kind, m, position) in self.at
            if work_kind == end and (kind, m, position + offset) in self.at
        )
        slots: dict[tuple[int, int], int] = {}
        buffers: list[list[int]] = [[] for _ in range(self.table.stages)]
        for start, stop, m, position in uses:
            busy_until = buffers[position % self.table.stages]
            # The first free slot, or else a new one.
            slot = next(
                (i for i, t in enumerate(busy_until) if t <= start), len(busy_until)
            )
            busy_until[slot : slot + 1] = [stop]
            slots[m, position] = slot
        return Slots(slots, max(map(len, buffers)))


def assign_slots(table: ScheduleTable) -> SlottedTable:
    """Returns a table with slots.

    Example:
        >>> from diamond.compiler.parallelism.stages.schedules import gpipe
        >>> from diamond.compiler.parallelism.stages.schedules import one_f_one_b
        >>> assign_slots(gpipe(2, 8)).inputs, assign_slots(one_f_one_b(2, 8)).inputs
        (8, 2)
    """
    times = _Times(
        table,
        {
            (w.kind, w.microbatch, table.position(s, w)): t
            for t, s, w in table.iterate_work()
        },
    )
    inputs, gradients = times.assign(("F", -1), "B"), times.assign(("B", 1), "B")
    kept = times.assign(("B", 0), "W")

    def row(tick: int, stage: int) -> StageTick:
        row = StageTick()
        work = table.ticks[tick][stage]
        if work is not None:
            key = (work.microbatch, table.position(stage, work))
            row = StageTick(
                KINDS.index(work.kind),
                work.microbatch,
                work.chunk,
                key[1],
                inputs.of.get(key, UNUSED),
                gradients.of.get(key, UNUSED),
                kept.of.get(key, UNUSED),
            )
        before, after = (stage - 1) % table.stages, (stage + 1) % table.stages
        return row._replace(
            arriving_input=_find_arrival_slot(table, tick, before, "F", 1, inputs),
            arriving_gradient=_find_arrival_slot(
                table, tick, after, "B", -1, gradients
            ),
        )

    rows = tuple(
        tuple(row(tick, stage) for stage in range(table.stages))
        for tick in range(len(table.ticks))
    )
    return SlottedTable(rows, inputs.num, gradients.num, kept.num)


def _find_arrival_slot(
    table: ScheduleTable, tick: int, sender: int, kind: Kind, offset: int, slots: Slots
) -> int:
    """Returns the slot for an array that a neighbour sends at a tick."""
    work = table.ticks[tick][sender]
    if work is None or work.kind != kind:
        return UNUSED
    position = table.position(sender, work) + offset
    return slots.of.get((work.microbatch, position), UNUSED)
