"""A coordinator and its sites, each on a host with a disk of its own."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common.network import Host, Line, confine, find_home, opened, relayed
from diamond.runtime.actors.journal import read_events
from diamond.runtime.base.storage.run_layout import RunDirectory

DIAMONDC = (sys.executable, "-m", "diamond.runtime.cli")
SCHEME, POLICY, RUN, LOG = "study.diamond", "policy.diamond", "runs/study", "output.log"
PORT = 7070
THIN_RATE, THIN_ROUND_TRIP, THIN_BURST = "2mbit", 0.1, "4kb"
PAUSE = 0.1
PATIENCE = 900  # seconds after which a study counts as hung

Event = dict[str, Any]


class StudyError(RuntimeError):
    """A command that has failed or hangs, with the end of what was printed."""


class Machine:
    """A host on which one long command of `diamondc` runs.

    Attributes:
        name: What reports call it.
        host: Its host in the network.
        home: Its home directory, in which its commands run.
        line: Its way to the others. That of the coordinator is not in use.
        cores: The processors that its commands may use.
        process: The long command, once it has been started.
    """

    process: subprocess.Popen[bytes]

    def __init__(
        self, name: str, host: Host, disks: Path, environment: Mapping[str, str] | None
    ) -> None:
        self.name, self.host, self.home = name, host, find_home(disks, host)
        self.line = Line(drops_inbound=True)
        self.cores = os.sched_getaffinity(0)
        self._disks, self._environment = disks, environment

    def call(self, *words: str) -> str:
        """Runs a short command of `diamondc`, and returns its stdout."""
        with self._open(words, subprocess.PIPE) as process:
            output = process.communicate()[0]
        if process.returncode:
            raise StudyError(f"`{words[0]}` failed\n{self.describe()}")
        return output.decode()

    def start(self, *words: str) -> None:
        """Starts the long command."""
        self._words = words
        self.process = self._open(words, None)

    def kill(self) -> None:
        """Ends the long command as `kill -9` does."""
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        """Kills the long command if it still runs, and starts the same one again."""
        self.kill()
        self.start(*self._words)

    def throttle(self, is_thin: bool) -> None:
        """Makes the link thin and long, or lifts both limits."""
        self.host.shape(THIN_RATE if is_thin else None, THIN_BURST)
        self.line.round_trip = THIN_ROUND_TRIP if is_thin else 0.0

    def read_ledger(self) -> int:
        """Returns the bytes that a site has booked for the run."""
        return int(json.loads((self.home / RUN / "site.json").read_text())["bytes"])

    def read_log(self) -> str:
        """Returns all that the commands have printed, except what `call` returned."""
        return (self.home / LOG).read_text(errors="replace")

    def describe(self) -> str:
        """Returns the end of the log under the machine's name."""
        return f"--- {self.name}\n{self.read_log()[-3000:]}"

    def _open(
        self, words: tuple[str, ...], stdout: int | None
    ) -> subprocess.Popen[bytes]:
        pin = "taskset", "--cpu-list", ",".join(map(str, self.cores))
        with (self.home / LOG).open("ab") as log:
            return subprocess.Popen(
                confine(self._disks, self.host, *pin, *DIAMONDC, *words),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
                # Linux divides the cores by session, and each machine needs its part.
                start_new_session=True,
            )


@dataclass(frozen=True, slots=True)
class Study:
    """The machines of a run; see `open_study`."""

    coordinator: Machine
    sites: tuple[Machine, ...]

    @property
    def machines(self) -> tuple[Machine, ...]:
        """The coordinator and the sites."""
        return (self.coordinator, *self.sites)

    def start(
        self,
        scheme: str,
        policy: str,
        serve: tuple[str, ...] = (),
        join: tuple[str, ...] = (),
    ) -> None:
        """Serves a scheme, and invites all sites, which join under a policy.

        Args:
            scheme: Its text, which only the coordinator gets.
            policy: Its text, which each site gets.
            serve: Further options of `diamondc serve`.
            join: Further options of `diamondc join`.
        """
        coordinator = self.coordinator
        (coordinator.home / SCHEME).write_text(scheme)
        address = f"{coordinator.host.address}:{PORT}"
        coordinator.start("serve", SCHEME, "--listen", address, "--out", RUN, *serve)
        self.wait_until(self._is_listening, "the coordinator's port")
        for rank, site in enumerate(self.sites):
            invitation = coordinator.call("invite", RUN, "--site", str(rank)).strip()
            (site.home / POLICY).write_text(policy)
            options = "--yes", "--policy", POLICY, "--out", RUN, *join
            site.start("join", invitation, *options)

    def read_events(self, *kinds: str) -> list[Event]:
        """Returns the coordinator's events of some kinds, in their order."""
        run = RunDirectory(self.coordinator.home / RUN)
        if not (run.path / "events.jsonl").exists():
            return []
        return [event for event in read_events(run) if event["event"] in kinds]

    def wait_for_step(self, step: int, since: float = 0.0) -> Event:
        """Waits for a round that reaches a step, and returns the first such one."""

        def find_rounds() -> list[Event]:
            rounds = self.read_events("met")
            return [x for x in rounds if x["step"] >= step and x["time"] >= since]

        self.wait_until(find_rounds, f"step {step}")
        return find_rounds()[0]

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Waits for a condition.

        Raises:
            StudyError: If a command fails meanwhile, or the wait does not end.
        """
        deadline = time.monotonic() + PATIENCE
        while True:
            started = [each for each in self.machines if hasattr(each, "process")]
            codes = [each.process.poll() for each in started]
            if condition():
                return
            if any(codes) or None not in codes or time.monotonic() > deadline:
                logs = "\n".join(each.describe() for each in started)
                raise StudyError(f"waited in vain for {what}; exits: {codes}\n{logs}")
            time.sleep(PAUSE)

    def finish(self) -> None:
        """Waits until all commands have ended well."""
        self.wait_until(
            lambda: all(each.process.poll() == 0 for each in self.machines), "the end"
        )

    def _is_listening(self) -> bool:
        # A process's tables are those of its host. Until it gets there, they are ours.
        process = Path(f"/proc/{self.coordinator.process.pid}")
        with contextlib.suppress(OSError):
            if (process / "ns/net").samefile("/proc/self/ns/net"):
                return False
            tables = (process / "net").glob("tcp*")
            return any(f":{PORT:04X} " in table.read_text() for table in tables)
        return False


@contextlib.contextmanager
def open_study(
    disks: Path, num_sites: int, environment: Mapping[str, str] | None = None
) -> Iterator[Study]:
    """Makes the machines of a study, and kills what still runs on them in the end.

    The sites accept no connections, and their links have 2 Mbit/s each way and a round
    trip of 100 ms. The coordinator's link has no limit.

    Args:
        disks: The folder that receives a folder for each machine.
        num_sites: How many sites.
        environment: The variables of all commands; ours where not given.
    """
    with opened(1 + num_sites) as network, contextlib.ExitStack() as stack:
        names = ["coordinator", *(f"site {rank}" for rank in range(num_sites))]
        coordinator, *sites = (
            Machine(name, host, disks, environment)
            for name, host in zip(names, network.hosts, strict=True)
        )
        for site in sites:
            stack.enter_context(relayed(site.host, site.line))
            site.throttle(True)
        try:
            yield Study(coordinator, tuple(sites))
        finally:
            for machine in (coordinator, *sites):
                if hasattr(machine, "process"):
                    machine.kill()
