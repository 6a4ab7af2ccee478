"""Step time and bytes of a contender on links of several rates, and a run by the clock.

A contender is `schemes/ddp.diamond` with overrides, trained by Diamond or by a method
of PyTorch's. It runs once for all limited rates, over links that get slower as it goes
on, and once more without limit and delay. One run cannot serve both: TCP's BBR
remembers the shortest round trip, and would starve a connection whose delay has grown.
"""

import contextlib
import functools
import itertools
import json
import os
import pickle
import re
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from benchmarks.common import network
from benchmarks.common.interleave import Ratio, compared
from benchmarks.common.network.counters import LINK, queued
from benchmarks.thin_links.frontier.clock import Run
from benchmarks.thin_links.frontier.contest import open_contest, scheme_of
from benchmarks.thin_links.frontier.meter import read_marks, time_periods
from benchmarks.thin_links.frontier.torch_reading import read_recipe
from diamond.compiler.program.overlap_plan import has_delayed_means
from diamond.dsl.vocabulary import Scheme, list_phases

# DistributedDataParallel rebuilds its buckets in the second step.
WARM_UP_STEPS = 3
# Keeps dense warm-up steps short, without teaching TCP a rate that floods the queues.
WARM_UP_RATE = "30mbit"
# A link lets one frame pass at once. The network's default of 64 kB would pass most
# compressed messages for free. It is the same at all rates, since a queued packet that
# is larger than a new burst blocks its queue for ever.
BURST_BYTES = 1600
UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}
PAUSE = 1.0
DELAY_MS = 30
SLOWDOWN_PAIRS = 12


class Pace(NamedTuple):
    """What a step took, on average.

    Attributes:
        rate: The rate of each link; None without limit and delay.
        seconds: Seconds a step.
        sent: Bytes that host 0 sent a step, headers and all.
    """

    rate: str | None
    seconds: float
    sent: float


def measure_paces(
    overrides: Sequence[str],
    method: str | None,
    rates: Sequence[str | None],
    *,
    delay_ms: float = DELAY_MS,
) -> Iterator[Pace]:
    """Trains with a contender, and yields its pace at each rate.

    Args:
        overrides: Into `schemes/ddp.diamond`, as after `--set`.
        method: One of `torch_recipe.METHODS`, or None for Diamond.
        rates: From fast to slow, such as `10mbit`. None is no limit and no delay.
        delay_ms: One way, between any two hosts.

    Raises:
        ValueError: If a rate is unknown or follows a slower one, or if the scheme has
            no single period or does not describe the method.
    """
    speeds = [count_bits(rate) for rate in rates if rate is not None]
    if speeds != sorted(speeds, reverse=True):
        raise ValueError(f"TCP is slow to find a faster rate: sort {rates}, fast first")
    scheme = scheme_of("ddp", overrides)
    period = find_period(scheme)
    # PyTorch's methods have received all earlier messages when a period ends.
    is_idle = method is not None or not has_delayed_means(scheme)
    with _prepare(overrides, method) as command:
        for is_free, group in itertools.groupby(rates, lambda rate: rate is None):
            timed = list(group)
            warm = None if is_free else max(WARM_UP_RATE, timed[0], key=count_bits)
            with start_hosts(scheme, command, warm, delay_ms) as (net, output):
                count_sent = functools.partial(queued, net.hosts[0].space, LINK)
                marks = read_marks(output, period, count_sent)
                last = next(mark for mark in marks if mark.step >= WARM_UP_STEPS)
                for rate in timed:
                    shape_links(net, rate)
                    first, last = time_periods(
                        marks, last, time.monotonic(), is_idle_at_marks=is_idle
                    )
                    steps = last.step - first.step
                    seconds, sent = last.clock - first.clock, last.sent - first.sent
                    yield Pace(rate, seconds / steps, sent / steps)


def measure_slowdown(overrides: Sequence[str], rate: str) -> Ratio:
    """Compares Diamond's step at a rate with its step without limit and delay.

    The cores drift by more than the two differ. So both trainings are started, and
    each is stopped during the other's turn.
    """
    scheme = scheme_of("ddp", overrides)
    with contextlib.ExitStack() as stack:
        command = stack.enter_context(_prepare(overrides, None))

        def start(rate: str | None) -> Callable[[], float]:
            hosts = start_hosts(scheme, command, rate, DELAY_MS)
            net, output = stack.enter_context(hosts)
            marks = read_marks(output, find_period(scheme), lambda: 0)

            def take_turn() -> float:
                net.signal(signal.SIGCONT)
                now = time.monotonic()
                # What was in flight has arrived during the stop, which would flatter.
                first, last = time_periods(
                    marks, next(marks), now, is_idle_at_marks=False
                )
                net.signal(signal.SIGSTOP)
                return (last.clock - first.clock) / (last.step - first.step)

            take_turn()  # leaves it stopped while the other starts
            return take_turn

        return compared(start(rate), start(None), pairs=SLOWDOWN_PAIRS)


def clock_run(
    overrides: Sequence[str], method: str | None, rate: str | None, steps: int
) -> Run:
    """Trains for so many steps, and times the way to the target; see `measure_paces`.

    Raises:
        RuntimeError: If the training fails.
    """
    scheme = scheme_of("ddp", overrides)
    with (
        _prepare(overrides, method) as command,
        start_hosts(scheme, [*command, f"--stop={steps}"], rate, DELAY_MS) as hosts,
    ):
        for line in hosts[1]:
            return Run(*json.loads(line))
    raise RuntimeError("the training has ended early; see above")


def find_period(scheme: Scheme) -> int:
    """Returns the steps after which the exchanges of a scheme repeat.

    Raises:
        ValueError: If they change during the run.
    """
    (replicas,) = scheme.replicas
    rules = list_phases(replicas.consistency)
    if len(rules) > 1 or len(list_phases(replicas.compression)) > 1:
        raise ValueError("a schedule has no single pace: time each of its phases alone")
    return getattr(rules[0].value, "every", 1)


def count_bits(rate: str) -> float:
    """Returns the bits a second of a rate.

    Example:
        >>> count_bits("500kbit")
        500000.0
    """
    match = re.fullmatch(rf"(\d+(?:\.\d+)?)({'|'.join(UNITS)})", rate)
    if match is None or not float(match[1]):
        raise ValueError(f"`{rate}` is no rate: write one such as `2mbit` or `500kbit`")
    return float(match[1]) * UNITS[match[2]]


@contextlib.contextmanager
def _prepare(overrides: Sequence[str], method: str | None) -> Iterator[list[str]]:
    """Gives the command that trains on one host."""
    if method is None:
        settings = [f"--set={override}" for override in overrides]
        yield [
            sys.executable,
            "-m",
            "benchmarks.thin_links.frontier.diamond_steps",
            *settings,
        ]
        return
    # Read once, so that no host has to load JAX beside PyTorch.
    with tempfile.NamedTemporaryFile(suffix=".pickle") as file:
        pickle.dump(read_recipe(open_contest("ddp", overrides), method), file)
        file.flush()
        yield [
            sys.executable,
            "-m",
            "benchmarks.thin_links.frontier.torch_steps",
            file.name,
        ]


@contextlib.contextmanager
def start_hosts(
    scheme: Scheme, command: Sequence[str], rate: str | None, delay_ms: float
) -> Iterator[tuple[network.Network, Iterator[bytes]]]:
    """Starts a command on the scheme's hosts, and gives what the first one prints."""
    (axis,) = scheme.mesh
    with contextlib.ExitStack() as stack:
        net = stack.enter_context(network.opened(axis.size))
        shape_links(net, rate)
        if rate is not None and delay_ms:
            for host in net.hosts:
                stack.enter_context(network.delayed(host, delay_ms / 1e3))
        jobs = stack.enter_context(
            network.started(net, command, stdout=subprocess.PIPE)
        )
        for job in jobs:
            stack.enter_context(job.stdout)
        yield net, _follow(jobs)


def _follow(jobs: Sequence[subprocess.Popen[bytes]]) -> Iterator[bytes]:
    """Yields the first job's lines until any job fails, for which it would wait."""
    output, rest = jobs[0].stdout.fileno(), b""
    while not any(job.poll() for job in jobs):
        if select.select([output], [], [], PAUSE)[0]:
            if not (chunk := os.read(output, 1 << 16)):
                return
            *lines, rest = (rest + chunk).split(b"\n")
            yield from lines


def shape_links(net: network.Network, rate: str | None) -> None:
    """Gives all links a rate, with a burst of one frame. None changes nothing."""
    if rate is None:
        return
    for host in net.hosts:
        host.shape(rate, str(BURST_BYTES))
