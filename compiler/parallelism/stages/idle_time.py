"""Finds the share of a step for which each pipeline stage waits.

All stages wait for each other at the end of a tick, so a tick lasts as long as the work
of its busiest stage:

    step = sum over ticks of (max over stages of the cost of that stage's passes)
    idle share of a stage = 1 - (cost of all its passes) / step

The cost of a pass is that of its blocks, plus the embedding's for the model's first
chunk, and the head's and the loss's for the last. The costs are counted in the traced
step, so they reflect `remat`, frozen parameters and the size of the vocabulary. The
time that messages spend on a link is not included.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from diamond.compiler.parallelism.stages.table import ScheduleTable, Work
from diamond.compiler.parallelism.stages.ticks import EMBED, EMBED_BACKWARD, HEAD


def find_idle_shares(
    table: ScheduleTable, costs: Mapping[str, float], chunk_blocks: Sequence[int] = ()
) -> tuple[float, ...]:
    """Returns the idle share of each stage.

    Args:
        table: The pipeline schedule.
        costs: The cost of each part of the model, in any unit, summed over all its runs
            in a step. The parts are `F`, `B` and `W` for the passes through blocks, and
            the ends that `ticks.py` names. A missing part costs nothing.
        chunk_blocks: The number of blocks of each chunk of the model, if they differ.

    Example:
        >>> from diamond.compiler.parallelism.stages.schedules import gpipe
        >>> find_idle_shares(gpipe(num_stages=2, num_microbatches=3), {"B": 1.0})
        (0.25, 0.25)
    """
    depths = chunk_blocks or [1] * (table.last_position + 1)
    # A pass through blocks takes a share of its part's cost by its number of blocks.
    runs = [
        (tick, stage, part, depths[work.position] if part == work.kind else 1)
        for tick, stage, work in table.iterate_work()
        for part in _list_parts(table, work)
    ]
    totals: Counter[str] = Counter()
    for _, _, part, weight in runs:
        totals[part] += weight
    busy = np.zeros((table.num_ticks, table.num_stages))
    for tick, stage, part, weight in runs:
        # The total is 0 if only chunks without blocks run that part.
        busy[tick, stage] += costs.get(part, 0.0) * weight / (totals[part] or 1)
    shares = 1 - busy.sum(axis=0) / busy.max(axis=1).sum()
    return tuple(shares.round(12).tolist())


def _list_parts(table: ScheduleTable, work: Work) -> list[str]:
    """Returns the parts of the model that `stage.py` runs for a pass."""
    parts: list[str] = [work.kind]
    if work.position == 0 and work.kind != "W":
        parts += [EMBED] if work.kind == "F" else [EMBED, EMBED_BACKWARD]
    if work.position == table.last_position and work.kind == "B":
        parts.append(HEAD)
    return parts
