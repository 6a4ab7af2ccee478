"""Allocates buffer slots for the arrays that pipeline stages store between ticks.

A schedule runs in a `lax.scan`, so its storage must have a static shape. Each stage has
three buffers, whose slots are assigned at compile time like registers. With F, B and W
for the forward, backward and weight-gradient passes of a chunk of blocks:

    buffer      written by                 last read by
    inputs      F of the previous chunk    B, which recomputes the chunk
    gradients   B of the next chunk        B
    residuals   B                          W (`zero_bubble` only)

All stages run the same program, so each buffer is sized for the busiest stage.
"""

from typing import NamedTuple

from diamond.compiler.parallelism.stages.table import Kind, ScheduleTable

UNUSED = -1  # Replaces None, since the table becomes an int32 array.
KINDS: tuple[Kind | None, ...] = (None, "F", "B", "W")  # None means idle.

# Maps (microbatch, position of the consuming chunk) to a slot.
SlotMap = dict[tuple[int, int], int]


class StageTick(NamedTuple):
    """The instruction for one stage at one tick. The defaults describe an idle tick.

    Attributes:
        kind: Operation to run, as an index into `KINDS`.
        microbatch: Index of the microbatch to process.
        chunk: Index of the chunk within this stage.
        position: Index of the chunk within the model.
        input: Slot of the chunk's input.
        gradient: Slot of the cotangent of the chunk's output.
        residual: Slot of the residuals that B saves for W.
        arriving_input: Slot for the activation received at the end of the tick.
        arriving_gradient: Slot for the cotangent received at the end of the tick.
    """

    kind: int = 0
    microbatch: int = 0
    chunk: int = 0
    position: int = UNUSED
    input: int = UNUSED
    gradient: int = UNUSED
    residual: int = UNUSED
    arriving_input: int = UNUSED
    arriving_gradient: int = UNUSED


class SlottedTable(NamedTuple):
    """A schedule with its buffer slots assigned.

    Attributes:
        rows: Instructions, indexed as `rows[tick][stage]`.
        num_inputs: Number of slots in the input buffer.
        num_gradients: Number of slots in the gradient buffer.
        num_residuals: Number of slots in the residual buffers.
    """

    rows: tuple[tuple[StageTick, ...], ...]
    num_inputs: int
    num_gradients: int
    num_residuals: int


def assign_slots(table: ScheduleTable) -> SlottedTable:
    """Translates a schedule into per-stage instructions with buffer slots.

    Example:
        >>> from diamond.compiler.parallelism.stages import schedules
        >>> assign_slots(schedules.gpipe(stages=2, microbatches=8)).num_inputs
        8
        >>> assign_slots(schedules.one_f_one_b(stages=2, microbatches=8)).num_inputs
        2
    """
    inputs, num_inputs = _allocate(table, writer="F", reader="B", offset=1)
    gradients, num_gradients = _allocate(table, writer="B", reader="B", offset=-1)
    residuals, num_residuals = _allocate(table, writer="B", reader="W", offset=0)

    rows = [[StageTick()] * table.stages for _ in table.ticks]
    for tick, stage, work in table.iterate_work():
        row = rows[tick]
        position = table.position(stage, work)
        row[stage] = row[stage]._replace(
            kind=KINDS.index(work.kind),
            microbatch=work.microbatch,
            chunk=work.chunk,
            position=position,
            input=inputs.get((work.microbatch, position), UNUSED),
            gradient=gradients.get((work.microbatch, position), UNUSED),
            residual=residuals.get((work.microbatch, position), UNUSED),
        )
        # The neighbor stores the result within the same tick, even if it is idle. The
        # last chunk's F and the first chunk's B have no consumer, and hence no slot.
        if work.kind == "F":
            receiver = (stage + 1) % table.stages
            slot = inputs.get((work.microbatch, position + 1), UNUSED)
            row[receiver] = row[receiver]._replace(arriving_input=slot)
        elif work.kind == "B":
            receiver = (stage - 1) % table.stages
            slot = gradients.get((work.microbatch, position - 1), UNUSED)
            row[receiver] = row[receiver]._replace(arriving_gradient=slot)
    instructions = tuple(map(tuple, rows))
    return SlottedTable(instructions, num_inputs, num_gradients, num_residuals)


def _allocate(
    table: ScheduleTable, *, writer: Kind, reader: Kind, offset: int
) -> tuple[SlotMap, int]:
    """Assigns the slots of one buffer by linear scan over the arrays' lifetimes.

    Args:
        table: The pipeline schedule.
        writer: Operation that produces an array.
        reader: Operation that reads the array last.
        offset: Position of the reader's chunk relative to the writer's.

    Returns:
        The slot of each array, and the number of slots needed.
    """
    tick_of = {
        (work.kind, work.microbatch, table.position(stage, work)): tick
        for tick, stage, work in table.iterate_work()
    }
    lifetimes = []
    for (kind, microbatch, position), read_tick in tick_of.items():
        write_tick = tick_of.get((writer, microbatch, position - offset))
        if kind == reader and write_tick is not None:
            lifetimes.append((write_tick, read_tick, microbatch, position))

    slots: SlotMap = {}
    # For each stage, the tick at which each of its slots is last read.
    buffers: list[dict[int, int]] = [{} for _ in range(table.stages)]
    for write_tick, read_tick, microbatch, position in sorted(lifetimes):
        busy_until = buffers[position % table.stages]
        # Reads precede writes within a tick, so a slot is free at its last read.
        free_slots = (slot for slot, tick in busy_until.items() if tick <= write_tick)
        slot = next(free_slots, len(busy_until))
        busy_until[slot] = read_tick
        slots[microbatch, position] = slot
    return slots, max(map(len, buffers))
