"""Passes the time of each step, and some moving averages, from hosts to the referee.

An evaluation across the links would hold up a run. So each host only leaves a file for
each step, and the process that has started the hosts judges some of them. The hosts are
namespaces of one machine, so they share its files and its monotonic clock.
"""

import os
import pickle
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.thin_links.stage_contest.trials import NUM_STAGES

FOLDER_VARIABLE = "CONTEST_SNAPSHOTS"
PERIOD_VARIABLE = "CONTEST_PERIOD"
PAUSE = 0.05


class Snapshot(NamedTuple):
    """When the last stage had taken a step, and each stage's average or None."""

    clock: float
    averages: list[Any]


def write_snapshot(stage: int, step: int, read_average: Callable[[], Any]) -> None:
    """Leaves the time after a number of steps, and once in a period the average.

    Step 0 marks the start.
    """
    is_due = step > 0 and step % int(os.environ[PERIOD_VARIABLE]) == 0
    average = read_average() if is_due else None
    path = Path(os.environ[FOLDER_VARIABLE]) / f"{step}-{stage}"
    partial = path.with_suffix(".partial")
    partial.write_bytes(pickle.dumps((time.monotonic(), average)))
    partial.rename(path)


def iter_snapshots(folder: Path, check: Callable[[], None]) -> Iterator[Snapshot]:
    """Yields the start and then each step. `check` raises if a host has failed."""
    step = 0
    while True:
        paths = [folder / f"{step}-{stage}" for stage in range(NUM_STAGES)]
        while not all(path.exists() for path in paths):
            check()
            time.sleep(PAUSE)
        clocks, averages = zip(
            *(pickle.loads(path.read_bytes()) for path in paths), strict=True
        )
        for path in paths:
            path.unlink()
        # Training begins when the first stage does, and a step ends with the slowest.
        yield Snapshot(max(clocks) if step else clocks[0], list(averages))
        step += 1
