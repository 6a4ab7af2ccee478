"""Runs `serve` and `join` here, or on simulated hosts with links of any rate."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import network

DIAMONDC = (sys.executable, "-m", "diamond.runtime.cli")
PORT = 8443
MAX_SECONDS = 1200
# With a burst of one frame, no message passes faster than its link's rate.
BURST_BYTES = 1600


class Rates(NamedTuple):
    """The kbit/s of a host's link."""

    up: int
    down: int


class Commands(contextlib.ExitStack):
    """Runs `diamondc` in a folder, and kills all its processes after a `with` block.

    Attributes:
        jobs: Those processes, in the order of their starts.
        log: The file that has the output of all.
    """

    def __init__(self, folder: Path, log_name: str = "log") -> None:
        super().__init__()
        self._folder = folder
        self.jobs: list[subprocess.Popen[bytes]] = []
        self.log = folder / log_name

    def start(self, *words: str, host: network.Host | None = None) -> None:
        """Starts a command, by default outside any simulated host."""
        command = host.inside(*DIAMONDC, *words) if host else [*DIAMONDC, *words]
        # A killed site would leave its compiled programs in the user's cache.
        env = os.environ | {"XDG_CACHE_HOME": str(self._folder)}
        with self.log.open("ab") as log:
            job = subprocess.Popen(
                command, cwd=self._folder, env=env, stdout=log, stderr=log
            )
        self.jobs.append(job)
        self.callback(job.wait)
        self.callback(job.kill)

    def invite(self, run_dir: Path, site: int, *options: str) -> str:
        """Returns a site's invitation."""
        command = [*DIAMONDC, "invite", str(run_dir), f"--site={site}", *options]
        with self.log.open("ab") as log:
            return subprocess.check_output(command, stderr=log, text=True).strip()

    def wait_for_note(self, note: str) -> None:
        """Returns once any command has printed a text."""
        self.wait_until(lambda: note in self.log.read_text())

    def wait_for_all(self) -> None:
        """Returns once all commands have succeeded, or exits with the log."""
        self.wait_until(lambda: all(job.poll() == 0 for job in self.jobs))

    def wait_until(self, condition: Callable[[], bool]) -> float:
        """Returns the time at which a condition holds, or exits with the log."""
        deadline = time.monotonic() + MAX_SECONDS
        while not condition():
            if any(job.poll() for job in self.jobs) or time.monotonic() > deadline:
                sys.exit(self.log.read_text())
            time.sleep(0.2)
        return time.monotonic()


class ServedRun(NamedTuple):
    """The coordinator's host and run directory, and the processes of all hosts."""

    coordinator: network.Host
    directory: Path
    commands: Commands


@contextlib.contextmanager
def start_run(
    scheme: Path, links: Sequence[Rates | None], delay_seconds: float = 0.0
) -> Iterator[ServedRun]:
    """Serves a scheme in its folder, and kills all processes after the block.

    Args:
        scheme: The scheme's file.
        links: That of each site, and then the coordinator's. None has no limit.
        delay_seconds: The latency of each site's link.
    """
    folder = scheme.parent
    with network.opened(len(links)) as simulated, Commands(folder) as commands:
        *sites, coordinator = simulated.hosts
        run_dir = folder / str(coordinator.rank)

        def start(host: network.Host, *words: str) -> None:
            if rates := links[host.rank]:
                host.shape(f"{rates.up}kbit", str(BURST_BYTES), f"{rates.down}kbit")
            if delay_seconds:
                commands.enter_context(network.delayed(host, delay_seconds))
            commands.start(*words, "--out", str(host.rank), host=host)

        start(
            coordinator, "serve", scheme.name, f"--listen={coordinator.address}:{PORT}"
        )
        commands.wait_until((run_dir / "sites/sites.json").exists)
        for site in sites:
            start(site, "join", commands.invite(run_dir, site.rank), "--yes")
        commands.wait_until((run_dir / "events.jsonl").exists)
        yield ServedRun(coordinator=coordinator, directory=run_dir, commands=commands)
