"""Times a served pipeline under LoRA with the coordinator's copies, and without them.

    python -m benchmarks.sites.copies [--rounds N]

Two sites have thin links, which set the pace. The runs take turns, and each is timed
from its first checkpoint to its last step. The exit code is 1 if the
copies add more than 3 %, or if a checkpoint of that time was not copied.
"""

import argparse
import contextlib
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.common import network
from benchmarks.sites.federation.study import DIAMONDC, PORT
from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.federation.site.audit import summarize_audit

RATE, DELAY_SECONDS, BURST_BYTES = "4mbit", 0.02, 4000
EVERY, NUM_COPIES, BOUND, MAX_SECONDS = 20, 2, 1.03, 900
LAST_STEP = EVERY * (NUM_COPIES + 1)
SCHEME = f"""
model transformer {{ layers = 4; width = 128; heads = 4; context = 64 }}
data text {{ batch = 8; held_out = 0 }}
train {{
  optimizer = adamw(lr = 1e-3); adapt = lora(rank = 8)
  steps = {LAST_STEP}; checkpoint = {EVERY}
}}
mesh {{ site = 2 }}
parallelism {{ pipeline(microbatches = 2) over site }}
"""
# No setting turns the copies off, so this coordinator has a keeper that does nothing.
WITHOUT_COPIES = """
import runpy
from diamond.runtime.federation.copies.collector import CopyCollector
CopyCollector.tick = lambda keeper: None
runpy.run_module("diamond.runtime.cli", run_name="__main__")
"""


def train(folder: Path, has_copies: bool) -> None:
    """Trains with the run directories `0`, `1` and the coordinator's `2`."""
    (folder / "s.diamond").write_text(SCHEME)
    with contextlib.ExitStack() as stack:
        *sites, coordinator_host = stack.enter_context(network.opened(3)).hosts
        log = stack.enter_context((folder / "log").open("ab"))

        def start(host: network.Host, *words: str) -> subprocess.Popen[bytes]:
            stack.enter_context(network.delayed(host, DELAY_SECONDS))
            command = host.inside(*words, "--out", str(host.rank))
            job = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.callback(job.wait)
            stack.callback(job.kill)
            return job

        program = DIAMONDC if has_copies else (sys.executable, "-c", WITHOUT_COPIES)
        listen = f"--listen={coordinator_host.address}:{PORT}"
        coordinator = start(coordinator_host, *program, "serve", "s.diamond", listen)
        for site in sites:
            site.shape(RATE, str(BURST_BYTES))
            invite = (*DIAMONDC, "invite", "2", "--site", str(site.rank))
            code = subprocess.check_output(invite, cwd=folder, stderr=log, text=True)
            start(site, *DIAMONDC, "join", code.strip(), "--yes")
        if coordinator.wait(MAX_SECONDS):
            sys.exit((folder / "log").read_text())


def measure(has_copies: bool) -> float:
    """Returns the seconds of one run's timed steps, and prints them."""
    with tempfile.TemporaryDirectory() as name:
        train(folder := Path(name), has_copies)
        times = {x["step"]: x["time"] for x in iter_events(folder / "2", ["met"])}
        sent = summarize_audit(folder / "0")["sent"]
        is_stored = (folder / f"2/checkpoints/step-{LAST_STEP - EVERY:08}").exists()
    copies = sent.get("copy", {"messages": 0, "bytes": 0})
    if (copies["messages"], is_stored) != (NUM_COPIES * has_copies, has_copies):
        sys.exit("the copies are not those of every checkpoint")
    seconds = float(times[LAST_STEP] - times[EVERY])
    print(f"{seconds:.2f} s with {copies['bytes']:,} bytes of copies from site 0")
    return seconds


def main() -> None:
    """Prints the ratio of the times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=2)
    seconds = {True: 0.0, False: 0.0}
    for number in range(parser.parse_args().rounds):
        for has_copies in sorted(seconds, reverse=number % 2 == 0):
            seconds[has_copies] += measure(has_copies)
    ratio = seconds[True] / seconds[False]
    print(f"with copies: {ratio:.3f} times the time without (at most {BOUND})")
    sys.exit(ratio > BOUND)


if __name__ == "__main__":
    main()
