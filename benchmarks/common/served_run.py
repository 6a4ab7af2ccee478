"""Runs `serve` and `join` on simulated hosts, whose links may have unequal rates."""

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


class ServedRun(NamedTuple):
    """The coordinator's host and run directory, and all processes with their log."""

    hub: network.Host
    directory: Path
    jobs: list[subprocess.Popen[bytes]]
    log: Path

    def wait_until(self, condition: Callable[[], bool]) -> float:
        """Returns the time at which a condition holds, or exits with the log."""
        deadline = time.monotonic() + MAX_SECONDS
        while not condition():
            if any(job.poll() for job in self.jobs) or time.monotonic() > deadline:
                sys.exit(self.log.read_text())
            time.sleep(0.2)
        return time.monotonic()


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
    with contextlib.ExitStack() as stack:
        *sites, hub = stack.enter_context(network.opened(len(links))).hosts
        run = ServedRun(hub, folder / str(hub.rank), jobs=[], log=folder / "log")
        log = stack.enter_context(run.log.open("ab"))
        # A killed site would leave its compiled programs in the user's cache.
        env = os.environ | {"XDG_CACHE_HOME": str(folder)}

        def start(host: network.Host, *words: str) -> None:
            if rates := links[host.rank]:
                host.shape(f"{rates.up}kbit", str(BURST_BYTES), f"{rates.down}kbit")
            if delay_seconds:
                stack.enter_context(network.delayed(host, delay_seconds))
            command = host.inside(*DIAMONDC, *words, "--out", str(host.rank))
            job = subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log)
            run.jobs.append(job)
            stack.callback(job.wait)
            stack.callback(job.kill)

        start(hub, "serve", scheme.name, f"--listen={hub.address}:{PORT}")
        run.wait_until((run.directory / "sites/sites.json").exists)
        for site in sites:
            invite = *DIAMONDC, "invite", str(run.directory), "--site", str(site.rank)
            code = subprocess.check_output(invite, stderr=log, text=True)
            start(site, "join", code.strip(), "--yes")
        run.wait_until((run.directory / "events.jsonl").exists)
        yield run
