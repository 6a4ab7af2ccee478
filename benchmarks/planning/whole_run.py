"""Serves stages on unequal links, and compares the whole run with `diamondc explain`.

    sudo python -m benchmarks.planning.whole_run [SETTING] [--device NAME]

Three sites and their coordinator each have a namespace, with other rates up and down.
The run has evaluations, checkpoints and copies, and takes about three minutes. It is
timed from the instruction for its first step until the coordinator has saved the model.
The exit code is 1 if the prediction is off by more than 15 %.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import network
from benchmarks.common.served_run import DIAMONDC, Rates, start_run
from diamond.runtime.base.storage.event_log import iter_events

BOUND = 0.15
# The latency of each site's link. The coordinator's own link has none.
DELAY_SECONDS = 0.02


class Setting(NamedTuple):
    """A run, and the kbit/s of each site and then of the coordinator."""

    width: int
    data: str
    train: str
    steps: int
    pipeline: str
    up: tuple[int, ...]
    down: tuple[int, ...]

    def write_scheme(self) -> str:
        """Returns the scheme, whose `hardware` has the true links."""
        up, down = ([f"{x} kbit/s" for x in rates] for rates in (self.up, self.down))
        return f"""
        model transformer {{
          layers = 3; width = {self.width}; heads = 2; context = 64; tied = false
        }}
        data text {{ files = "a.txt"; {self.data} }}
        train {{ steps = {self.steps}; {self.train} }}
        mesh {{ site = 3 }}
        parallelism {{ pipeline({self.pipeline}) over site }}
        hardware {{
          link site = [{", ".join(up[:-1])}], {DELAY_SECONDS} s, \
            down = [{", ".join(down[:-1])}]
          link coordinator = {up[-1]}, down = {down[-1]}
        }}
        """


# The prediction was developed on `plain`, so `coded` is the one to report.
SETTINGS = {
    "plain": Setting(
        width=64,
        data="batch = 8; held_out = 0.02",
        train="optimizer = sgd(lr = 0.1); evaluate = 5; checkpoint = 3",
        steps=15,
        pipeline="microbatches = 4",
        up=(400, 600, 250, 1000),
        down=(2000, 1500, 1000, 1200),
    ),
    "coded": Setting(
        width=96,
        data="batch = 24; held_out = 0.012",
        train="optimizer = adamw(lr = 1e-3); evaluate = 7; checkpoint = 4; clip = 1.0",
        steps=14,
        pipeline="microbatches = 8, compression = rotated(bits = 4)",
        up=(700, 450, 300, 400),
        down=(1200, 3000, 900, 650),
    ),
}


def serve(setting: Setting, folder: Path) -> tuple[float, network.Traffic]:
    """Returns the seconds of a run, and what the coordinator's link has carried."""
    links = list(map(Rates, setting.up, setting.down))
    with start_run(folder / "s.diamond", links, DELAY_SECONDS) as run:
        begun = run.commands.wait_until(
            lambda: any(iter_events(run.directory, ["begun"]))
        )
        before = run.coordinator.traffic()
        model = run.directory / f"checkpoints/step-{setting.steps:08}/MANIFEST.json"
        return run.commands.wait_until(
            model.exists
        ) - begun, run.coordinator.traffic() - before


def main() -> None:
    """Prints the prediction, the course of the run, and the ratio of the times."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("setting", nargs="?", choices=SETTINGS, default="coded")
    parser.add_argument("--device", default="measured", help="what `explain` is told")
    arguments = parser.parse_args()
    setting = SETTINGS[arguments.setting]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "s.diamond").write_text(setting.write_scheme())
        (folder / "a.txt").write_text("".join(f"word {x} " for x in range(10_000)))
        explain = *DIAMONDC, "explain", "s.diamond", "--engine=actors", "--format=json"
        device = f"--set=hardware.device={arguments.device}"
        report = subprocess.check_output([*explain, device], cwd=folder)
        predicted = json.loads(report)["whole_run"]
        print(f"predicted: {predicted}", flush=True)
        seconds, traffic = serve(setting, folder)
        first, *events = iter_events(folder / "3", ["begun", "met", "measured"])
    for event in events:
        print(
            f"{event['time'] - first['time']:6.1f} s {event['event']} {event['step']}"
        )
    print(f"the coordinator sent {traffic.sent:,} B, and got {traffic.received:,} B")
    ratio = predicted["seconds"] / seconds
    print(f"predicted {predicted['seconds']:.1f} s of {seconds:.1f} s: {ratio:.3f}")
    sys.exit(abs(ratio - 1) > BOUND)


if __name__ == "__main__":
    main()
