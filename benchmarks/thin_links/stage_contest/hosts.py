"""Runs a trial on four hosts with thin links, and times it.

Diamond's hosts run `diamondc join`. Their messages pass through `diamondc serve` on a
fifth host, whose link has no limit but the same delay, so each pays the delay twice.
PyTorch's hosts send to each other directly.
"""

import contextlib
import itertools
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np

from benchmarks.common import network
from benchmarks.common.network.jobs import environment_of
from benchmarks.sites.federation.study import DIAMONDC, PORT
from benchmarks.thin_links.frontier.contenders import TARGET
from benchmarks.thin_links.frontier.meter import watch_machine
from benchmarks.thin_links.frontier.paces import BURST_BYTES
from benchmarks.thin_links.stage_contest import curves, torch_stages
from benchmarks.thin_links.stage_contest.snapshots import (
    FOLDER_VARIABLE,
    Snapshot,
    iter_snapshots,
)
from benchmarks.thin_links.stage_contest.trials import (
    DELAY_MS,
    MAX_STEPS,
    NUM_STAGES,
    Run,
    Schedule,
    Trial,
)
from diamond.compiler.passes.trace_task import list_tensors
from diamond.runtime.comparison.curves import Target, count_steps_to, follow

# A pace is timed over whole steps that take at least this long.
PACE_SECONDS = 8.0


class DisturbedError(RuntimeError):
    """A hypervisor has taken the cores during a timing, which must be repeated."""


def measure_pace(trial: Trial, schedule: Schedule, rate: str) -> float:
    """Returns the mean seconds of the first steps."""
    with start_hosts(trial, schedule, rate) as (_, snapshots):
        first = next(snapshots)
        for count, snapshot in enumerate(snapshots, 1):
            if (seconds := snapshot.clock - first.clock) >= PACE_SECONDS:
                return round(seconds / count, 3)
    raise AssertionError("the snapshots have no end")


def clock_run(trial: Trial, schedule: Schedule, rate: str) -> Run:
    """Trains until the held-out loss of the moving average has reached the target."""
    judge, clocks = _make_judge(trial), list[float]()
    with start_hosts(trial, schedule, rate) as (hosts, snapshots):
        start, was_calm = next(snapshots).clock, watch_machine()
        before = sent = [host.traffic().sent for host in hosts]

        def iter_judges() -> Iterator[Callable[[], float]]:
            for snapshot in itertools.islice(snapshots, MAX_STEPS - 1):
                clocks.append(snapshot.clock - start)
                yield partial(count_and_judge, snapshot)

        def count_and_judge(snapshot: Snapshot) -> float:
            nonlocal sent
            sent = [host.traffic().sent for host in hosts]
            return judge(snapshot.averages)

        points = list(follow(iter_judges(), Target(TARGET), curves.SPACING))
    if not was_calm():
        raise DisturbedError(f"{trial} at {rate}")
    steps = count_steps_to(TARGET, points)
    seconds = np.interp(steps, np.arange(len(clocks)) + 1, clocks, right=np.inf)
    uploads = [round((b - a) / len(clocks)) for a, b in zip(before, sent, strict=True)]
    return Run(round(steps, 1), round(float(seconds), 1), uploads)


def _make_judge(trial: Trial) -> Callable[[list[Any]], float]:
    """Returns what computes the held-out loss from the averages of the four stages."""
    if trial.contender != "diamond":
        recipe = curves.read_recipe(trial)
        return lambda parts: torch_stages.judge(recipe, [*itertools.chain(*parts)])
    contest = curves.open_trial(trial)
    task, windows = contest.task, contest.judged()
    tensors, shapes = list_tensors(task), task.abstract_params()
    # It is compiled now, since that would take a core from the hosts for seconds.
    loss = jax.jit(task.loss).lower(shapes, windows).compile()

    def judge(parts: list[Any]) -> float:
        by_path = {path: x for part in parts for path, x in part.items()}
        leaves = [by_path[tensor.path] for tensor in tensors]
        return float(loss(jax.tree.structure(shapes).unflatten(leaves), windows))

    return judge


@contextlib.contextmanager
def start_hosts(
    trial: Trial, schedule: Schedule, rate: str
) -> Iterator[tuple[Sequence[network.Host], Iterator[Snapshot]]]:
    """Starts a training, and gives the hosts of its stages and its snapshots."""
    is_ours = trial.contender == "diamond"
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        net = stack.enter_context(network.opened(NUM_STAGES + is_ours))
        for host in net.hosts:
            if host.rank < NUM_STAGES:
                host.shape(rate, str(BURST_BYTES))
            stack.enter_context(network.delayed(host, DELAY_MS / 1e3))
        log = stack.enter_context((folder / "log").open("ab"))
        jobs: list[subprocess.Popen[bytes]] = []

        def start(rank: int, *command: str) -> None:
            host = net.hosts[rank]
            (home := folder / host.name).mkdir()
            variables = environment_of(net, host) | {
                FOLDER_VARIABLE: str(folder),
                # A killed site would leave its compiled programs in the user's cache.
                "XDG_CACHE_HOME": str(home),
                "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
            }
            job = subprocess.Popen(
                host.inside(*command),
                cwd=home,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
            jobs.append(job)
            stack.callback(job.wait)
            stack.callback(job.kill)

        def check() -> None:
            if any(job.poll() is not None for job in jobs):
                raise RuntimeError(f"a host has ended:\n{Path(log.name).read_text()}")

        (_start_ours if is_ours else _start_theirs)(trial, schedule, folder, net, start)
        yield net.hosts[:NUM_STAGES], iter_snapshots(folder, check)


def _start_ours(
    trial: Trial,
    schedule: Schedule,
    folder: Path,
    net: network.Network,
    start: Callable[..., None],
) -> None:
    scheme, run = folder / "contest.diamond", str(folder / "run")
    scheme.write_text(trial.write_scheme(schedule.num_microbatches))
    address = f"{net.hosts[-1].address}:{PORT}"
    start(
        NUM_STAGES, *DIAMONDC, "serve", str(scheme), "--listen", address, "--out", run
    )
    for rank in range(NUM_STAGES):
        invite = (*DIAMONDC, "invite", run, "--site", str(rank))
        invitation = subprocess.check_output(invite, stderr=subprocess.DEVNULL).strip()
        join = (
            "benchmarks.thin_links.stage_contest.diamond_host",
            "join",
            invitation.decode(),
        )
        start(rank, sys.executable, "-m", *join, "--yes")


def _start_theirs(
    trial: Trial,
    schedule: Schedule,
    folder: Path,
    net: network.Network,
    start: Callable[..., None],
) -> None:
    # The recipe is read here, so that no host has to load JAX beside PyTorch.
    path = folder / "recipe.pickle"
    path.write_bytes(pickle.dumps((curves.read_recipe(trial), schedule)))
    for rank in range(NUM_STAGES):
        start(
            rank,
            sys.executable,
            "-m",
            "benchmarks.thin_links.stage_contest.torch_host",
            str(path),
        )
