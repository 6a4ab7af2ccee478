"""Compares a served round under masks with one without, on loopback.

    python -m benchmarks.privacy.masks plain
    python -m benchmarks.privacy.masks int8 --width 1024 --every 20

Two studies run, each as a coordinator and its sites in processes of their own. They
take turns of a few rounds, during which the other's processes are suspended. The exit
code is 1 if the masked round takes more than 1.2 times as long.
"""

import argparse
import contextlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import psutil

from benchmarks.common.interleave import compared
from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.federation.network.authority import Authority

BOUND, TURN_SECONDS, TURN_ROUNDS = 1.2, 1.0, 4
CODECS = {"plain": "none", "int8": "int8", "powersgd": "powersgd(rank = 4)"}


class Study:
    """A served run that goes on only during `take_turn`."""

    def __init__(
        self, folder: Path, text: str, num_sites: int, stack: contextlib.ExitStack
    ) -> None:
        self._folder, self._stack = folder, stack
        self._processes: list[psutil.Popen] = []
        self.processor_seconds: list[float] = []  # of a round, in each turn
        folder.mkdir()
        (folder / "study.diamond").write_text(text)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        self._start(f"serve study.diamond --out=run --listen={address}")
        self._wait_until(lambda: "listening" in (folder / "log").read_text())
        for site in range(num_sites):
            invitation = Authority.open(folder / "run").invite(site)
            self._start(f"join {invitation} --yes --out={site}")
        self._wait_until(lambda: len(self._list_round_ends()) > 2)
        self._signal(psutil.Popen.suspend)

    def _start(self, words: str) -> None:
        command = f"-m diamond.runtime.cli {words} --heartbeat=900".split()
        with (self._folder / "log").open("a") as log:
            process = psutil.Popen(
                [sys.executable, *command],
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stderr=log,
            )
        self._stack.callback(process.wait)
        self._stack.callback(lambda: process.poll() is None and process.kill())
        self._processes.append(process)

    def _signal(self, send: Callable[[psutil.Popen], None]) -> None:
        for process in self._processes:
            send(process)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if any(process.poll() is not None for process in self._processes):
                sys.exit((self._folder / "log").read_text()[-3000:])
            time.sleep(TURN_SECONDS)

    def _list_round_ends(self) -> list[float]:
        with contextlib.suppress(FileNotFoundError):
            return [x["time"] for x in iter_events(self._folder / "run", ["met"])]
        return []

    def _count_seconds(self) -> float:
        return sum(sum(process.cpu_times()[:2]) for process in self._processes)

    def take_turn(self) -> float:
        """Returns the median seconds of the rounds that begin and end in a turn."""
        before, used = len(self._list_round_ends()), self._count_seconds()
        self._signal(psutil.Popen.resume)
        self._wait_until(lambda: len(self._list_round_ends()) > before + TURN_ROUNDS)
        self._signal(psutil.Popen.suspend)
        ends = self._list_round_ends()[before:]
        self.processor_seconds.append((self._count_seconds() - used) / len(ends))
        return float(np.median(np.diff(ends)))


def write_scheme(options: argparse.Namespace, masked: str) -> str:
    steps = options.every * 400 * (options.pairs + 4)  # for rounds of 3 ms and more
    return f"""
        model mlp {{ width = {options.width}; layers = 2 }}
        data digits {{ batch = {options.batch * options.sites} }}
        train {{ optimizer = sgd(lr = 0.01); steps = {steps}; checkpoint = {steps} }}
        mesh {{ site = {options.sites} }}
        replicas over site {{
          centralization = allreduce(masked = {masked})
          consistency = local(every = {options.every})
          compression = {CODECS[options.codec]}
        }}
    """


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("codec", choices=CODECS)
    sizes = {"sites": 4, "width": 512, "every": 10, "batch": 64, "pairs": 15}
    for name, default in sizes.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        masked, plain = (
            Study(root / x, write_scheme(options, x), options.sites, stack)
            for x in ("true", "false")
        )
        ratio = compared(masked.take_turn, plain.take_turn, pairs=options.pairs)
    work = statistics.median(
        np.divide(masked.processor_seconds, plain.processor_seconds)
    )
    print(
        f"a round takes {1000 * ratio.ours:.0f} ms with masks and "
        f"{1000 * ratio.theirs:.0f} ms without: {ratio.median:.2f} times as long "
        f"({ratio.low:.2f} to {ratio.high:.2f}), and {work:.2f} times the processor "
        f"time; load {os.getloadavg()[0]:.1f}"
    )
    return int(ratio.median > BOUND)


if __name__ == "__main__":
    sys.exit(main())
