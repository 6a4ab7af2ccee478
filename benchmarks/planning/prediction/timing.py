"""Times the steps of any scheme with one mesh axis, on a namespace for each member."""

import math
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from benchmarks.planning.prediction.witness import watch_cores
from benchmarks.thin_links.frontier.meter import Mark, read_marks
from benchmarks.thin_links.frontier.paces import find_period, shape_links, start_hosts
from diamond.compiler.cost.machine import Machine
from diamond.dsl.load import load_text

# Each rate is timed over whole periods: for `SECONDS` and `MIN_PERIODS`, or for `LONG`.
SECONDS, MIN_PERIODS, LONG = 5.0, 4, 12.0
# TCP is given this long to find a new rate, and at least a period.
SETTLING = 1.5
# What the threads that delay the frames add to a latency, by the smallest collectives.
RELAY_SECONDS = 0.0008
# The processor time that they take for each byte that a host sends.
RELAY_BYTE_SECONDS = 0.3e-6
CORES = sorted(os.sched_getaffinity(0))


class Timing(NamedTuple):
    """The steps of a scheme at one rate.

    Attributes:
        rate: Bits a second of each host's link, in each direction.
        seconds: The mean time of a step.
        periods: The same for each period of the scheme's exchanges.
        witness: The mean time of the slowest core's witness; see `witness.py`.
    """

    rate: float
    seconds: float
    periods: list[float]
    witness: float


def time_scheme(text: str, rates: Sequence[float], latency: float) -> Iterator[Timing]:
    """Trains a scheme once, and yields its timing at each rate. Needs root.

    Host r runs on core r, and from the first again if there are too few.

    Args:
        text: The scheme. Its `hardware` has no effect, and it trains past its `steps`.
        rates: Bits a second, from fast to slow, as TCP is slow to find a faster rate.
        latency: Seconds one way, between any two hosts.

    Raises:
        ValueError: If the rates are not in order, or the scheme has a schedule.
        RuntimeError: If the training fails.
    """
    if list(rates) != sorted(rates, reverse=True):
        raise ValueError(f"sort the rates {rates}, fast first")
    scheme, _ = load_text(text)
    period = find_period(scheme) if scheme.replicas else 1
    words = [f"{rate / 1e3:f}kbit" for rate in rates]
    with tempfile.TemporaryDirectory() as folder, watch_cores(CORES) as witness:
        file = Path(folder, "timed.diamond")
        file.write_text(text)
        module = "benchmarks.thin_links.frontier.diamond_steps"
        command = [sys.executable, "-m", module, f"--file={file}"]
        with start_hosts(scheme, command, words[0], latency * 1e3) as (net, output):
            marks = read_marks(output, period, lambda: 0)
            next(marks)
            for rate, word in zip(rates, words, strict=True):
                shape_links(net, word)
                timed = take_periods(marks, time.monotonic())
                periods = [(b.clock - a.clock) / period for a, b in pairwise(timed)]
                speed = witness(timed[0].clock, timed[-1].clock)
                yield Timing(rate, sum(periods) / len(periods), periods, speed)


def take_periods(marks: Iterator[Mark], shaped: float) -> list[Mark]:
    """Returns the marks around the periods to time, if the rate changed at `shaped`."""
    # A delayed mean of the former rate may still cross in the period after the change.
    next(mark for mark in marks if mark.clock > shaped)
    timed = [next(mark for mark in marks if mark.clock > shaped + SETTLING)]
    while True:
        timed.append(next(marks))
        seconds = timed[-1].clock - timed[0].clock
        if seconds >= (SECONDS if len(timed) > MIN_PERIODS else LONG):
            return timed


def share_cores(machine: Machine, num_hosts: int) -> Machine:
    """Returns a host of `time_scheme`, given a machine measured on one core."""
    return replace(machine, num_hosts=math.ceil(num_hosts / len(CORES)))
