"""Counts the bytes that a large model takes on a link that breaks every 10 MB.

    python -m benchmarks.sites.transfers [--stages] [--kills]

`serve` and two `join`s train for two steps over such a link, and the coordinator then
fetches the model. Among replicas, the site that does not send it loses its checkpoints,
and so has to download it. The model has 200 MB, or 271 MB in stages. With `--kills`,
the sites get SIGKILL after 67 MB of each transfer, and the coordinator after 133 MB.
The bytes are those that TCP carries.
"""

import argparse
import contextlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.common.breaking_link import BreakingLink
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.inference.trained_run import read_run

MODEL_BYTES, BREAK_BYTES, MAX_SECONDS = 200e6, 10e6, 1800
COMMON = "train { optimizer = sgd(lr = 0.01); steps = 2 }; mesh { site = 2 }"
REPLICAS = """model mlp { width = 7040; layers = 2 }; data digits { batch = 8 }
replicas over site { consistency = local(every = 2); compression = int4 }"""
STAGES = """model transformer { layers = 4; width = 1024; heads = 8; context = 8 }
data text { batch = 2; held_out = 0 }
parallelism { pipeline(microbatches = 1) over site }"""


class Command:
    """A `diamondc` whose run directory is `out`, and that can be started again."""

    def __init__(self, stack: contextlib.ExitStack, out: Path, *words: str) -> None:
        self.out, self._words = out, words
        self._log = out.with_suffix(".log")
        self.start()
        stack.callback(self.kill)

    def start(self) -> None:
        """Starts the command."""
        command = [sys.executable, "-m", "diamond.runtime.cli", *self._words]
        with self._log.open("a") as log:
            self.process = subprocess.Popen(
                [*command, "--out", self.out],
                cwd=self.out.parent,
                stdout=log,
                stderr=log,
            )

    def kill(self) -> None:
        """Ends the command without warning."""
        self.process.kill()
        self.process.wait()

    def wait_until(self, holds: Callable[[], object]) -> None:
        """Waits for a condition, and exits if this command fails first."""
        deadline = time.monotonic() + MAX_SECONDS
        while not holds():
            if self.process.poll() or time.monotonic() > deadline:
                sys.exit(self._log.read_text())
            time.sleep(0.02)

    def find(self, pattern: str) -> list[int]:
        """Returns the numbers that match the pattern's group in the output so far."""
        return [*map(int, re.findall(pattern, self._log.read_text()))]


def measure(folder: Path, has_stages: bool, kills: bool) -> None:
    """Runs the study in `folder`, and prints a line for each direction."""
    (folder / "s.diamond").write_text(f"{STAGES if has_stages else REPLICAS}\n{COMMON}")
    with contextlib.ExitStack() as stack:
        coordinator = Command(
            stack, folder / "coordinator", "serve", "s.diamond", "--listen=127.0.0.1:0"
        )
        coordinator.wait_until(lambda: coordinator.find(r"listening on \S+:(\d+)"))
        authority = Authority.open(coordinator.out)
        link = stack.enter_context(BreakingLink(authority.port, BREAK_BYTES))
        sites = [
            Command(stack, folder / f"site{site}", "join", invitation, "--yes")
            for site in range(2)
            for invitation in [authority.invite(site, link.address)]
        ]
        # The count begins with the last value from before the request was seen, so it
        # may have a few bytes of the training, but misses none of the model.
        counts = []

        def find_senders() -> list[int]:
            counts.append(dict(link.carried))
            return coordinator.find(r"fetching.* from site (\d)")

        coordinator.wait_until(find_senders)
        before, num_breaks = counts[-2], link.num_breaks
        movers = {"up": sites}
        if not has_stages:
            sender = find_senders()[0]
            movers = {"up": [sites[sender]], "down": [other := sites[1 - sender]]}
            other.kill()
            shutil.rmtree(other.out / "checkpoints")
            other.start()
        for way in movers if kills else ():
            for share, victims in ((1 / 3, movers[way]), (2 / 3, [coordinator])):
                mark = before[way] + share * MODEL_BYTES
                coordinator.wait_until(
                    lambda way=way, mark=mark: link.carried[way] > mark
                )
                for victim in victims:
                    victim.kill()
                    victim.start()
        for command in (*sites, coordinator):
            command.wait_until(lambda command=command: command.process.poll() == 0)
    model = read_run(coordinator.out).tensors
    for site in [] if has_stages else sites:
        np.testing.assert_equal(dict(read_run(site.out).tensors), dict(model))
    size = sum(tensor.nbytes for tensor in model.values())
    print(
        f"{num_breaks} breaks in training, and {link.num_breaks - num_breaks} after it"
    )
    for way in movers:
        ratio = (link.carried[way] - before[way]) / size
        print(f"{way}: {ratio:.3f} times the model's {size / 1e6:.0f} MB")


def main() -> None:
    """Reads the options, and measures in a temporary folder."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stages", action="store_true")
    parser.add_argument("--kills", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        measure(Path(folder), options.stages, options.kills)


if __name__ == "__main__":
    main()
