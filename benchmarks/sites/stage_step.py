"""The processor time of a served pipeline's step, against that of another checkout.

    python -m benchmarks.sites.stage_step ../other [--python ../other/.venv/bin/python]

Each checkout serves four stages on loopback, through the coordinator. The two runs take
turns of a few steps, during which the other is suspended, so both meet the same load
on the machine. Every site has one core, and notes its own processor time, with that of
all its threads, at each update. A step that a suspension has interrupted is left out.

The checkpoints that fall due by the clock are turned off, and with them their copies to
the coordinator. The clock runs on during a suspension, so every turn would have one.
"""

import argparse
import contextlib
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common.paths import ROOT

NUM_STAGES = 4
SCHEME = """
model transformer {{
  layers = 4; width = {0}; heads = 4; context = 64; mlp = gelu
  boundary = bottleneck(width = 16)
}}
data text {{ batch = {1} }}
train {{
  optimizer = {3}(lr = 1.5e-3, weight_decay = 0.1); average = ema(decay = 0.95)
  steps = 9999; checkpoint = 9999; evaluate = 9999
}}
mesh {{ site = 4 }}
parallelism {{
  pipeline(microbatches = {2}, compression = rotated(bits = 4)) over site
}}
"""
# These are the width, the batch, the microbatches and the optimizer.
SHAPES = {"wide": (256, 64, 16, "adamw"), "small": (128, 16, 4, "muon")}
# This is `diamondc` on one core, for any checkout.
SITE = """
import os, time
os.sched_setaffinity(0, [{core}])
from diamond.runtime.actors.stages.step import StageStepper
from diamond.runtime.cli.start import main

def update(*arguments, update=StageStepper._update, log=open("times", "w")):
    print(time.process_time(), file=log, flush=True)
    return update(*arguments)

StageStepper._update = update
main()
"""
COORDINATOR = """
from diamond.runtime.cli.start import main
from diamond.runtime.assembly.estimates import shares

shares.SAVE_SECONDS *= 1000
main()
"""
PATIENCE = "--heartbeat", "3600"  # A suspended peer must not count as lost.


class Run:
    """A coordinator and its sites, which live until `stack` closes."""

    def __init__(
        self, python: str, checkout: Path, scheme: str, stack: contextlib.ExitStack
    ) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._log = stack.enter_context((self._folder / "log").open("ab"))
        self._variables = os.environ | {
            "PYTHONPATH": str(checkout.absolute()),
            "XDG_CACHE_HOME": str(self._folder),
        }
        self.jobs: list[subprocess.Popen[bytes]] = []
        (self._folder / "step.diamond").write_text(scheme)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        diamondc = python, "-m", "diamond.runtime.cli"
        serve = "serve", "step.diamond", "--listen", address, "--out", "run"
        self._start(".", python, "-c", COORDINATOR, *serve, *PATIENCE)
        while "listening" not in Path(self._log.name).read_text():
            self._pause()
        cores = sorted(os.sched_getaffinity(0))
        for site in range(NUM_STAGES):
            invite = *diamondc, "invite", "run", "--site", str(site)
            invitation = subprocess.check_output(
                invite, cwd=self._folder, env=self._variables, stderr=self._log
            )
            code = SITE.format(core=cores[site % len(cores)])
            join = "join", invitation.decode().strip(), "--yes", *PATIENCE
            self._start(str(site), python, "-c", code, *join)

    def take_turn(self, num_steps: int) -> float:
        """Returns the mean seconds of all sites together in so many whole steps."""
        first = max(map(len, self._read_times()))
        for job in self.jobs:
            job.send_signal(signal.SIGCONT)
        while min(map(len, times := self._read_times())) <= first + num_steps:
            self._pause()
        for job in self.jobs:
            job.send_signal(signal.SIGSTOP)
        return sum(x[first + num_steps] - x[first] for x in times) / num_steps

    def _start(self, name: str, *command: str) -> None:
        (home := self._folder / name).mkdir(exist_ok=True)
        (home / "times").touch()
        job = subprocess.Popen(
            command, cwd=home, env=self._variables, stdout=self._log, stderr=self._log
        )
        self.jobs.append(job)
        self._stack.callback(job.wait)
        self._stack.callback(job.kill)

    def _read_times(self) -> list[list[float]]:
        files = (self._folder / str(site) / "times" for site in range(NUM_STAGES))
        return [[*map(float, file.read_text().split())] for file in files]

    def _pause(self) -> None:
        time.sleep(0.1)
        if any(job.poll() is not None for job in self.jobs):
            raise RuntimeError(f"a host has ended:\n{Path(self._log.name).read_text()}")


def main() -> None:
    """Prints each pair of turns, and the median of this checkout's share."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--python", default=sys.executable, help="for that checkout")
    parser.add_argument("--shape", choices=SHAPES, default="wide")
    parser.add_argument("--pairs", type=int, default=7)
    parser.add_argument("--steps", type=int, default=2, help="in a turn")
    options = parser.parse_args()
    scheme = SCHEME.format(*SHAPES[options.shape])
    python = str(Path(options.python).absolute())
    sides = (sys.executable, ROOT), (python, options.checkout)
    ratios = []
    with contextlib.ExitStack() as stack:
        runs = [Run(*side, scheme, stack) for side in sides]
        for run in runs:
            run.take_turn(1)  # This one compiles.
        for pair in range(options.pairs):
            order = runs[:: -1 if pair % 2 else 1]
            seconds = {run: run.take_turn(options.steps) for run in order}
            ours, theirs = (seconds[run] for run in runs)
            ratios.append(ours / theirs)
            print(f"{ours:.3f} s against {theirs:.3f} s", flush=True)
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(f"the sites take {statistics.median(ratios):.2f} of the time ({spread})")


if __name__ == "__main__":
    main()
