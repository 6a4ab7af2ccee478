"""Clocks a contender on its links: for a few steps, or all the way to a target."""

import itertools
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
from flax.nnx.traversals import unflatten_mapping

from benchmarks.common import network
from benchmarks.thin_links.frontier.meter import watch_machine
from benchmarks.thin_links.stage_contest import curves
from benchmarks.thin_links.stage_contest.hosts import limit_links, start_hosts
from benchmarks.thin_links.stage_contest.snapshots import Snapshot
from benchmarks.thin_links.stage_contest.trials import (
    MAX_STEPS,
    NUM_STAGES,
    RATES,
    Pace,
    Run,
    Schedule,
    Trial,
)
from diamond.runtime.tools.comparison.curves import (
    Judge,
    Spacing,
    Target,
    count_steps_to,
    follow,
)

# A pace is timed over whole steps that take at least this long.
PACE_SECONDS = 8.0
# In a whole run, the hosts leave their averages once in so many steps.
PERIOD = int(curves.SEEKING.least)


class DisturbedError(RuntimeError):
    """A hypervisor has taken the cores during a timing, which must be repeated."""


def measure_paces(trial: Trial, schedule: Schedule) -> dict[str, Pace]:
    """Returns the pace at each rate. One run serves all, since its start is slow."""
    paces = {}
    with start_hosts(trial, schedule, RATES[0], MAX_STEPS) as (hosts, snapshots):
        next(snapshots)
        for rate in RATES:
            limit_links(hosts, rate)
            paces[rate] = _time_steps(hosts, snapshots, time.monotonic())
    return paces


def _time_steps(
    hosts: Sequence[network.Host], snapshots: Iterator[Snapshot], shaped: float
) -> Pace:
    """Times some steps after that in which the links were `shaped`, and the next."""
    later = (snapshot for snapshot in snapshots if snapshot.clock > shaped)
    _, first = itertools.islice(later, 2)
    before = np.array([host.traffic() for host in hosts])
    count, seconds = next(
        (count, snapshot.clock - first.clock)
        for count, snapshot in enumerate(snapshots, 1)
        if snapshot.clock >= first.clock + PACE_SECONDS
    )
    # Each host has a row with the bytes that it has sent and received.
    traffic = np.array([host.traffic() for host in hosts]) - before
    total, carried = traffic[:, 0].sum(), traffic[NUM_STAGES:].sum()
    return Pace(round(seconds / count, 3), round(total / count), round(carried / count))


def clock_run(trial: Trial, schedule: Schedule, rate: str, target: float) -> Run:
    """Trains until the held-out loss of the moving average has reached the target."""
    judge = curves.make_judge(trial)
    with start_hosts(trial, schedule, rate, PERIOD) as (_, snapshots):
        clocks = [next(snapshots).clock]
        was_calm = watch_machine()

        def iter_judges() -> Iterator[Judge]:
            # Diamond's hosts would end after the scheme's last step.
            for snapshot in itertools.islice(snapshots, MAX_STEPS - PERIOD):
                clocks.append(snapshot.clock)
                if snapshot.averages[0] is not None:
                    yield partial(judge, join_averages(trial, snapshot))

        gaps = (steps // PERIOD for steps in curves.SEEKING[:4])
        in_periods = Spacing(*gaps, is_relative=False)
        points = list(follow(iter_judges(), Target(target), in_periods))
    steps = PERIOD * count_steps_to(target, points)
    seconds = np.interp(steps, range(len(clocks)), clocks, right=np.inf) - clocks[0]
    run = Run(round(steps, 1), round(float(seconds), 1))
    if not was_calm():
        raise DisturbedError(f"{trial} at {rate} gave {run}")
    return run


def join_averages(trial: Trial, snapshot: Snapshot) -> Any:
    """Returns the stages' averages in the form that one process gives them."""
    if trial.model != "diamond":
        return [*itertools.chain(*snapshot.averages)]
    by_path = {path: x for part in snapshot.averages for path, x in part.items()}
    return unflatten_mapping(by_path, sep="/")
