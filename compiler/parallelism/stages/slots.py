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
        kind_index: Operation to run, as an index into `KINDS`.
        microbatch_index: Index of the microbatch to process.
        chunk_index: Index of the chunk within this stage.
        position: Index of the chunk within the model.
        input_slot: Slot of the chunk's input.
        gradient_slot: Slot of the cotangent of the chunk's output.
        residual_slot: Slot of the residuals that B saves for W.
        recv_input_slot: Slot for the activation received at the end of the tick.
        recv_gradient_slot: Slot for the cotangent received at the end of the tick.
    """

    kind_index: int = 0
    microbatch_index: int = 0
    chunk_index: int = 0
    position: int = UNUSED
    input_slot: int = UNUSED
    gradient_slot: int = UNUSED
    residual_slot: int = UNUSED
    recv_input_slot: int = UNUSED
    recv_gradient_slot: int = UNUSED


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
        >>> sizes = {"num_stages": 2, "num_microbatches": 8}
        >>> assign_slots(schedules.gpipe(**sizes)).num_inputs
        8
        >>> assign_slots(schedules.one_f_one_b(**sizes)).num_inputs
        2
    """
    inputs, num_inputs = _allocate_slots(table, writer="F", reader="B", offset=1)
    gradients, num_gradients = _allocate_slots(table, writer="B", reader="B", offset=-1)
    residuals, num_residuals = _allocate_slots(table, writer="B", reader="W", offset=0)

    rows = [[StageTick()] * table.num_stages for _ in table.ticks]
    for tick, stage, work in table.iterate_work():
        row = rows[tick]
        position = table.position(stage, work)
        row[stage] = row[stage]._replace(
            kind_index=KINDS.index(work.kind),
            microbatch_index=work.microbatch,
            chunk_index=work.chunk,
            position=position,
            input_slot=inputs.get((work.microbatch, position), UNUSED),
            gradient_slot=gradients.get((work.microbatch, position), UNUSED),
            residual_slot=residuals.get((work.microbatch, position), UNUSED),
        )
        # The neighbor stores the result within the same tick, even if it is idle. The
        # last chunk's F and the first chunk's B have no consumer, and hence no slot.
        if work.kind == "F":
            receiver = (stage + 1) % table.num_stages
            slot = inputs.get((work.microbatch, position + 1), UNUSED)
            row[receiver] = row[receiver]._replace(recv_input_slot=slot)
        elif work.kind == "B":
            receiver = (stage - 1) % table.num_stages
            slot = gradients.get((work.microbatch, position - 1), UNUSED)
            row[receiver] = row[receiver]._replace(recv_gradient_slot=slot)
    instructions = tuple(map(tuple, rows))
    return SlottedTable(instructions, num_inputs, num_gradients, num_residuals)


def _allocate_slots(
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
    tick_by_work = {
        (work.kind, work.microbatch, table.position(stage, work)): tick
        for tick, stage, work in table.iterate_work()
    }
    lifetimes = []
    for (kind, microbatch, position), read_tick in tick_by_work.items():
        write_tick = tick_by_work.get((writer, microbatch, position - offset))
        if kind == reader and write_tick is not None:
            lifetimes.append((write_tick, read_tick, microbatch, position))

    slots: SlotMap = {}
    # For each stage, the tick at which each of its slots is last read.
    buffers: list[dict[int, int]] = [{} for _ in range(table.num_stages)]
    for write_tick, read_tick, microbatch, position in sorted(lifetimes):
        busy_until = buffers[position % table.num_stages]
        # Reads precede writes within a tick, so a slot is free at its last read.
        free_slots = (slot for slot, tick in busy_until.items() if tick <= write_tick)
        slot = next(free_slots, len(busy_until))
        busy_until[slot] = read_tick
        slots[microbatch, position] = slot
    return slots, max(map(len, buffers))
