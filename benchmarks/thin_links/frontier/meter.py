"""Times a training from the lines that its first host prints, one for each step.

The hosts are namespaces of one machine, so they share a monotonic clock with the
process that reads the lines and shapes the links.
"""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

# A rate is timed for this many seconds, and for at least `MIN_PERIODS`.
SECONDS, MIN_PERIODS = 4.0, 2
# A period of this many seconds is timed once: TCP has adapted within its first part.
LONG = 10.0
# The share of such a period that may have passed before the links had their rate.
MAX_HEAD_START = 0.02
# A timing counts only if a hypervisor took less than this share of the cores meanwhile.
MAX_STOLEN = 0.03
STAT = Path("/proc/stat")


class Mark(NamedTuple):
    """The end of a period.

    Attributes:
        step: Steps done.
        clock: The monotonic clock, in seconds.
        sent: Bytes that the first host's link has carried so far.
    """

    step: int
    clock: float
    sent: int


def watch_machine() -> Callable[[], bool]:
    """Returns what tells whether the cores were this machine's since its last call."""

    def read_ticks() -> tuple[int, int]:
        *others, stolen = map(int, STAT.read_text().split()[1:9])
        return stolen, stolen + sum(others)

    last = read_ticks()

    def was_calm() -> bool:
        nonlocal last
        before, last = last, read_ticks()
        return last[0] - before[0] <= MAX_STOLEN * (last[1] - before[1])

    return was_calm


def print_step(step: int) -> None:
    """Tells the reader that so many steps are done."""
    print(json.dumps({"step": step, "clock": time.monotonic()}), flush=True)


def read_marks(
    lines: Iterable[bytes], period: int, count_sent: Callable[[], int]
) -> Iterator[Mark]:
    """Yields a mark for each period in the lines of `print_step`.

    Raises:
        RuntimeError: When the lines end: a timed training runs until it is killed.
    """
    for line in lines:
        fields = json.loads(line)
        if fields["step"] % period == 0:
            yield Mark(fields["step"], fields["clock"], count_sent())
    raise RuntimeError("the training has ended early; see above")


def time_periods(
    marks: Iterator[Mark], start: Mark, shaped: float, *, is_idle_at_marks: bool
) -> tuple[Mark, Mark]:
    """Returns the marks around some whole periods at the links' present rate.

    The period in which the rate changed is discarded, and the next too if messages
    cross from one into the other. The exception is a long period that began with the
    change: an uncompressed exchange takes minutes on a thin link.

    Args:
        marks: The marks that follow `start`.
        start: The last mark that was read before the rate changed.
        shaped: The clock when the links had their rate.
        is_idle_at_marks: Whether no message is partly sent at the end of a period.
    """
    first = next(marks)
    while first.clock < shaped:
        start, first = first, next(marks)
    seconds = first.clock - start.clock
    is_whole = is_idle_at_marks and shaped - start.clock <= MAX_HEAD_START * seconds
    if is_whole and seconds >= LONG:
        return start, first
    if not is_idle_at_marks and seconds < LONG:
        first = next(marks)
    count, last = 1, next(marks)
    while last.clock - first.clock < (SECONDS if count >= MIN_PERIODS else LONG):
        count, last = count + 1, next(marks)
    return first, last
