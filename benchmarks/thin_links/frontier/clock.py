"""Times a training from its first step to the target, on the first of its hosts.

An evaluation would hold up the run. So the host only copies what is to be judged, with
the time, and looks for the target among the copies afterwards.
"""

import bisect
import functools
import itertools
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from benchmarks.thin_links.frontier.contenders import TARGET

# Steps between the copies, which are taken in the second half of a run.
SPACING = 4
# Copies the parameters, and returns what computes the held-out loss of that copy.
Snapshot = Callable[[], Callable[[], float]]


class Run(NamedTuple):
    """What it took to reach the target, or what was spent in vain."""

    steps: float
    seconds: float
    is_reached: bool


def time_training(training: Iterable[Snapshot], num_steps: int) -> Run:
    """Advances a training by so many steps, and returns when it reached the target."""
    started, copies = time.monotonic(), []
    for step, snapshot in enumerate(itertools.islice(training, num_steps), start=1):
        if 2 * step >= num_steps and (num_steps - step) % SPACING == 0:
            judge = functools.cache(snapshot())
            copies.append((step, time.monotonic() - started, judge))
    found = bisect.bisect_left(copies, True, key=lambda copy: copy[2]() <= TARGET)
    # The loss rises and falls within a period, so it may have crossed a little earlier.
    earlier = range(max(found - 4, 0), found)
    index = next((n for n in earlier if copies[n][2]() <= TARGET), found)
    if index in (0, len(copies)):
        step, seconds, _ = copies[-1 if index else 0]
        return Run(step, seconds, is_reached=index == 0)
    (step, seconds, above), (_, later, below) = copies[index - 1 : index + 1]
    share = (above() - TARGET) / (above() - below())
    return Run(step + share * SPACING, seconds + share * (later - seconds), True)
