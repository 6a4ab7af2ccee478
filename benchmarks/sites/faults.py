"""Trains two replicas of two stages on thin links, with a fault every three minutes.

    sudo python -m benchmarks.sites.faults [--minutes 45] [--gap 180] [--seed 0]

The faults take turns: a reset connection, a site that freezes for a minute, a killed
site and a wiped site. Once, the coordinator is wiped. Each is met only with the
commands of docs/guides/fault_tolerance.md, which are typed ten seconds later.

There are three runs. A short undisturbed one gives the pace. The disturbed one has as
many steps as that pace fits into `--minutes`. Its *useful time* is what the tokens that
it has kept would have taken at that pace. The third run is undisturbed again, on links
without a limit, and trains on as many tokens, rounded up to a whole round.
"""

import argparse
import contextlib
import itertools
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.common import network
from benchmarks.sites.federation.study import DIAMONDC, PORT
from diamond.runtime.base.storage.event_log import Event, iter_events

NUM_SITES = COORDINATOR = 4  # The coordinator is the last host.
ROUND_STEPS, PACE_ROUNDS = 10, 8
RATE, BURST, DELAY_SECONDS = "2mbit", "4kb", 0.02
FREEZE_SECONDS, REACTION_SECONDS, MAX_STALL_SECONDS = 60, 10, 600
POLL_SECONDS = 3  # Reading the events takes processor time from the sites.
HEARTBEAT = "--heartbeat", "12"
SCHEME = """
model transformer {{
  layers = 2; width = 48; heads = 4; context = 64; tied = false; positions = rope
}}
data text {{ batch = 32; held_out = 3 % }}
train {{
  optimizer = adamw(lr = warmup_cosine(peak = 3e-3, warmup = 20 steps))
  steps = {steps}; clip = 1; seed = {seed}
}}
mesh {{ home = 2; stage = 2 }}
replicas over home {{
  consistency = local(every = {every})
  compression = int8
  redundancy = quorum(members = 1)
}}
parallelism {{ pipeline(microbatches = 4) over stage }}
"""


class Group:
    """A coordinator and its four sites, each with a host and a folder as its disk."""

    def __init__(self, net: network.Network, folder: Path, scheme: str) -> None:
        self._hosts, self._folder, self._scheme = net.hosts, folder, scheme
        self._jobs: dict[int, subprocess.Popen[bytes]] = {}
        self._invitations: dict[int, str] = {}
        self._wiped_events: list[Event] = []
        self._begin()

    def _begin(self, *options: str) -> None:
        (self._find_disk(COORDINATOR) / "s.diamond").write_text(self._scheme)
        address = f"{self._hosts[COORDINATOR].address}:{PORT}"
        self._start(
            COORDINATOR,
            "serve",
            "s.diamond",
            "--hosts=4",
            "--listen",
            address,
            *options,
        )
        for site in range(NUM_SITES):
            self._invite(site)
            self._join(site)

    def _find_disk(self, rank: int) -> Path:
        (disk := self._folder / f"disk{rank}").mkdir(parents=True, exist_ok=True)
        return disk

    def _start(self, rank: int, *words: str) -> None:
        disk = self._find_disk(rank)
        # A wiped machine also loses the programs that it has compiled.
        variables = os.environ | {"XDG_CACHE_HOME": str(disk)}
        variables.pop("JAX_COMPILATION_CACHE_DIR", None)
        with (self._folder / f"host{rank}.log").open("ab") as log:
            self._jobs[rank] = subprocess.Popen(
                self._hosts[rank].inside(*DIAMONDC, *words, "--out=run", *HEARTBEAT),
                cwd=disk,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _invite(self, site: int) -> None:
        words = *DIAMONDC, "invite", "run", "--site", str(site)
        self._invitations[site] = subprocess.check_output(
            words,
            cwd=self._find_disk(COORDINATOR),
            stderr=subprocess.DEVNULL,
            text=True,
        ).strip()

    def _join(self, site: int) -> None:
        self._start(site, "join", self._invitations[site], "--yes")

    def _end(self, rank: int) -> None:
        self._jobs[rank].kill()
        self._jobs[rank].wait()

    def reset(self, site: int) -> None:
        """Resets the connections of a site's host."""
        words = self._hosts[site].inside(
            "ss", "-tHK", "dst", self._hosts[COORDINATOR].address
        )
        if not subprocess.check_output(words):
            sys.exit("`ss -K` has reset no connection: this kernel may not support it")

    def freeze(self, site: int) -> None:
        """Puts a site to sleep for a while."""
        self._jobs[site].send_signal(signal.SIGSTOP)
        time.sleep(FREEZE_SECONDS)
        self._jobs[site].send_signal(signal.SIGCONT)

    def kill(self, site: int) -> None:
        """Kills a site, and repeats its command."""
        self._end(site)
        time.sleep(REACTION_SECONDS)
        self._join(site)

    def wipe(self, site: int) -> None:
        """Replaces a site by a machine with an empty disk."""
        self._end(site)
        shutil.rmtree(self._find_disk(site))
        time.sleep(REACTION_SECONDS)
        self._invite(site)
        self._join(site)

    def wipe_coordinator(self, site: int) -> None:
        """Replaces the coordinator by a machine that has only the scheme."""
        self._end(COORDINATOR)
        self._wiped_events = self.read_events()
        shutil.rmtree(self._find_disk(COORDINATOR))
        time.sleep(REACTION_SECONDS)
        for rank in range(NUM_SITES):
            self._end(rank)
        self._begin("--rebuild")

    def read_events(self) -> list[Event]:
        """Returns the events of all coordinators so far."""
        with contextlib.suppress(FileNotFoundError):
            return [
                *self._wiped_events,
                *iter_events(self._find_disk(COORDINATOR) / "run"),
            ]
        return self._wiped_events

    def list_steps(self) -> dict[int, list[int]]:
        """Returns the replicas that took each step, when it was last taken."""
        met = (x for x in self.read_events() if x["event"] == "met")
        return {x["step"]: x["replicas"] for x in met}

    def wait_until(self, holds: Callable[[], bool], seconds: float) -> bool:
        """Returns whether a condition came true in time. Exits if a command fails."""
        deadline = time.monotonic() + seconds
        while not (is_true := holds()) and time.monotonic() < deadline:
            for rank, job in self._jobs.items():
                if job.poll():
                    sys.exit((self._folder / f"host{rank}.log").read_text())
            time.sleep(POLL_SECONDS)
        return is_true

    def clock_step(self, step: int) -> float:
        """Waits for a step, and returns the time at which it was logged."""
        if not self.wait_until(lambda: step in self.list_steps(), MAX_STALL_SECONDS):
            sys.exit(f"step {step} did not come; the logs are in {self._folder}")
        met = (x for x in self.read_events() if x["event"] == "met")
        return max(float(x["time"]) for x in met if x["step"] == step)

    def finish(self) -> float:
        """Waits until the coordinator has the model, and returns its held-out loss."""
        if not self.wait_until(
            lambda: self._jobs[COORDINATOR].poll() == 0, MAX_STALL_SECONDS
        ):
            sys.exit(f"the run did not end; the logs are in {self._folder}")
        *_, last = (x for x in self.read_events() if x["event"] == "measured")
        return float(last["metrics"]["loss"])


@contextlib.contextmanager
def start_group(
    folder: Path, steps: int, seed: int, *, is_thin: bool
) -> Iterator[Group]:
    """Starts a run on a network of its own, whose end kills all its commands."""
    with network.opened(NUM_SITES + 1) as net, contextlib.ExitStack() as stack:
        for host in net.hosts[:NUM_SITES] if is_thin else ():
            host.shape(RATE, BURST)
            stack.enter_context(network.delayed(host, DELAY_SECONDS))
        yield Group(
            net, folder, SCHEME.format(steps=steps, seed=seed, every=ROUND_STEPS)
        )


def disturb(group: Group, steps: int, gap: float, num_planned: int) -> float:
    """Causes faults until the last step, and returns the seconds since the first."""
    start = group.clock_step(1)
    kinds = itertools.cycle((Group.reset, Group.freeze, Group.kill, Group.wipe))
    for count in range(1, 2 * num_planned + 2):
        left = start + count * gap - time.time()
        if group.wait_until(lambda: steps in group.list_steps(), left):
            return group.clock_step(steps) - start
        fault = Group.wipe_coordinator if count == num_planned // 2 + 1 else next(kinds)
        site = count // 3 % NUM_SITES  # Each kind of fault comes to several sites.
        where = "" if fault is Group.wipe_coordinator else f" at site {site}"
        step = max(group.list_steps())
        print(f"{count * gap:5.0f} s, step {step}: {fault.__name__}{where}", flush=True)
        fault(group, site)
    sys.exit("the run has taken twice its time, and is not at its end")


def count_kept_shards(steps: dict[int, list[int]]) -> int:
    """Counts each replica's steps, unless it dropped out before their exchange.

    Example:
        >>> steps = {step: [0] if step == 4 else [0, 1] for step in range(1, 11)}
        >>> count_kept_shards(steps)
        16
    """
    return sum(
        all(replica in steps[later] for later in range(step, _round_up(step) + 1))
        for step, replicas in steps.items()
        for replica in replicas
    )


def _round_up(steps: float) -> int:
    return ROUND_STEPS * math.ceil(steps / ROUND_STEPS)


def measure(folder: Path, seconds: float, gap: float, seed: int) -> None:
    """Makes the three runs in `folder`, and prints what the faults have cost."""
    count = PACE_ROUNDS * ROUND_STEPS
    with start_group(folder / "pace", 2 * count, seed, is_thin=True) as group:
        start = group.clock_step(2)
        pace = (group.clock_step(2 + count) - start) / count
    steps = _round_up(seconds / pace)
    print(f"undisturbed, a step takes {pace:.3f} s; the run has {steps}", flush=True)
    with start_group(folder / "disturbed", steps, seed, is_thin=True) as group:
        taken = disturb(group, steps, gap, int(seconds // gap))
        loss, batches = group.finish(), count_kept_shards(group.list_steps()) / 2
    useful = (batches - 1) * pace / taken
    print(f"{batches:g} batches in {taken:.0f} s: {useful:.1%} useful time", flush=True)
    with start_group(folder / "calm", _round_up(batches), seed, is_thin=False) as group:
        calm = group.finish()
    print(f"held-out loss {loss:.4f} against {calm:.4f}: {loss / calm - 1:+.2%}")


def main() -> None:
    """Reads the options, and measures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=45)
    parser.add_argument("--gap", type=float, default=180, help="seconds between faults")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--out", type=Path, help="a new folder that keeps the logs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.out or Path(temporary)).resolve()
        measure(folder, 60 * options.minutes, options.gap, options.seed)


if __name__ == "__main__":
    main()
