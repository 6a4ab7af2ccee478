"""Runs a trial on four hosts with thin links.

Diamond's hosts run `diamondc join`, and `diamondc serve` runs on a fifth host with the
same link. It relays their messages, unless they listen for their neighbours.
PyTorch's hosts send to each other directly.
"""

import contextlib
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from benchmarks.common import network
from benchmarks.common.network.jobs import environment_of
from benchmarks.sites.federation.study import DIAMONDC, PORT
from benchmarks.thin_links.frontier.paces import BURST_BYTES
from benchmarks.thin_links.stage_contest import curves
from benchmarks.thin_links.stage_contest.snapshots import (
    FOLDER_VARIABLE,
    PERIOD_VARIABLE,
    Snapshot,
    iter_snapshots,
)
from benchmarks.thin_links.stage_contest.trials import (
    DELAY_MS,
    NUM_STAGES,
    Schedule,
    Trial,
)


def limit_links(hosts: Sequence[network.Host], rate: str) -> None:
    """Gives every link the same rate, in each direction."""
    for host in hosts:
        host.shape(rate, str(BURST_BYTES))


@contextlib.contextmanager
def start_hosts(
    trial: Trial, schedule: Schedule, rate: str, period: int
) -> Iterator[tuple[Sequence[network.Host], Iterator[Snapshot]]]:
    """Starts a training, and gives its hosts and its snapshots.

    Any coordinator is the last host. One snapshot in `period` has the averages.
    """
    is_ours = trial.model == "diamond"
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        net = stack.enter_context(network.opened(NUM_STAGES + is_ours))
        limit_links(net.hosts, rate)
        for host in net.hosts:
            stack.enter_context(network.delayed(host, DELAY_MS / 1e3))
        log = stack.enter_context((folder / "log").open("ab"))
        jobs: list[subprocess.Popen[bytes]] = []

        def start(rank: int, *command: str) -> None:
            host = net.hosts[rank]
            (home := folder / host.name).mkdir()
            variables = environment_of(net, host) | {
                FOLDER_VARIABLE: str(folder),
                PERIOD_VARIABLE: str(period),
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
        yield net.hosts, iter_snapshots(folder, check)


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
        if schedule.kind == "direct":
            join += "--listen", f"{net.hosts[rank].address}:{PORT}"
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
