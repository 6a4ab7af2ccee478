"""Watches how fast the cores are, while something else is being timed on them.

A virtual machine's cores can lose a third of their speed for seconds or minutes, to
work outside it. A witness on each core times the same small computation twenty times a
second, in its own processor time, and takes about 2 % of the core.
"""

import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import numpy as np

PAUSE = 0.05
# Maps two readings of the monotonic clock to the witness's mean seconds between them.
Witness = Callable[[float, float], float]


@contextlib.contextmanager
def watch_cores(cores: Iterable[int]) -> Iterator[Witness]:
    """Starts a witness on each core. Their answer is that of the slowest."""
    environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    with contextlib.ExitStack() as stack:
        logs = []
        for core in cores:
            log = stack.enter_context(tempfile.NamedTemporaryFile())
            command = [sys.executable, "-m", __name__, str(core)]
            job = subprocess.Popen(command, stdout=log, env=environment)
            stack.enter_context(job)
            stack.callback(job.kill)
            logs.append(Path(log.name))
        yield lambda start, stop: max(_read_mean(log, start, stop) for log in logs)


def _read_mean(log: Path, start: float, stop: float) -> float:
    *lines, _ = log.read_text().split("\n")
    rows = [tuple(map(float, line.split())) for line in lines]
    return statistics.mean(seconds for clock, seconds in rows if start <= clock <= stop)


def _testify(core: int) -> None:
    os.sched_setaffinity(0, [core])
    matrix, vector = np.ones((128, 128), np.float32), np.ones(30_000, np.float32)
    while True:
        for _ in range(2):  # The first round fills the caches.
            started = time.thread_time()
            np.matmul(matrix, matrix)
            np.exp(vector)
        print(time.monotonic(), time.thread_time() - started, flush=True)
        time.sleep(PAUSE)


if __name__ == "__main__":
    _testify(int(sys.argv[1]))
