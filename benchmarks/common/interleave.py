"""Ratios of interleaved runs: what holds on a machine whose speed drifts."""

import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import NamedTuple


class Ratio(NamedTuple):
    """How two timings compare.

    Attributes:
        ours: Median seconds of ours.
        theirs: Median seconds of the other.
        median: Median of the ratios, pair by pair.
        low: First quartile of the ratios.
        high: Third quartile of the ratios.
    """

    ours: float
    theirs: float
    median: float
    low: float
    high: float


def interleave(
    ours: Callable[[], None], theirs: Callable[[], None], *, pairs: int = 21
) -> Ratio:
    """Runs two functions in turn, and compares them by the clock: see `compared`."""
    return compared(lambda: _timed(ours), lambda: _timed(theirs), pairs=pairs)


def compared(
    ours: Callable[[], float], theirs: Callable[[], float], *, pairs: int = 21
) -> Ratio:
    """Runs two functions that say how long they took, each first in every other pair.

    Both are run twice before anything counts.
    """
    for run in (ours, theirs, ours, theirs):
        run()
    seconds: list[tuple[float, float]] = []
    for pair in range(pairs):
        if pair % 2:
            second = theirs()
            seconds.append((ours(), second))
        else:
            seconds.append((ours(), theirs()))
    return summarize(seconds)


def summarize(seconds: list[tuple[float, float]]) -> Ratio:
    """Compares the seconds of ours with those of the other, given pair by pair."""
    low, median, high = statistics.quantiles([a / b for a, b in seconds], n=4)
    ours_median = statistics.median(a for a, _ in seconds)
    theirs_median = statistics.median(b for _, b in seconds)
    return Ratio(ours_median, theirs_median, median, low, high)


def _timed(run: Callable[[], None]) -> float:
    start = time.perf_counter()
    run()
    return time.perf_counter() - start


def measure_cpu_seconds(*arguments: str) -> float:
    """Runs Python with the arguments, and returns its processor time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *arguments], stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
