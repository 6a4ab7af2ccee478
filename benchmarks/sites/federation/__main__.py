"""Measures `diamondc serve` and `join` over thin and unreliable links; needs root.

    python -m benchmarks.sites.federation thin
    python -m benchmarks.sites.federation away
    python -m benchmarks.sites.federation faults --minutes 60 --seed 0

The exit code is 1 if a figure misses its bound, and 2 if nothing could be measured.
"""

import argparse
import contextlib
import sys
import tempfile
from pathlib import Path

from benchmarks.common.network import NetworkError
from benchmarks.sites.federation import away, faults, thin
from benchmarks.sites.federation.study import StudyError


def main(words: list[str]) -> int:
    options = _parse(words)
    with contextlib.ExitStack() as stack:
        disks = options.out or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        try:
            if options.what == "thin":
                is_good = thin.measure(
                    disks, options.pairs, options.periods, options.set
                )
            elif options.what == "away":
                is_good = away.measure(
                    disks, options.pace, options.heartbeat, options.set
                )
            else:
                seconds = options.minutes * 60
                drawn = faults.draw_faults(
                    seconds, options.every, options.cuts, options.seed
                )
                is_good = faults.measure(disks, seconds, list(drawn), options.set)
        except (NetworkError, StudyError) as error:
            print(error, file=sys.stderr)
            return 2
    return int(not is_good)


def _parse(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.sites.federation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument(
        "--out", type=Path, help="a new folder that keeps the machines' disks and logs"
    )
    common.add_argument(
        "--set", action="append", default=[], help="as for `diamondc serve`"
    )
    commands = parser.add_subparsers(dest="what", required=True)
    add = commands.add_parser("thin", parents=[common]).add_argument
    add("--pairs", type=int, default=3, help="turns with and without the limit")
    add("--periods", type=int, default=2, help="measured in a turn, of 12 steps each")
    add = commands.add_parser("away", parents=[common]).add_argument
    add("--pace", type=float, default=1.2, help="seconds that a step sleeps")
    add("--heartbeat", type=int, default=30, help="as for `diamondc serve`")
    add = commands.add_parser("faults", parents=[common]).add_argument
    add("--minutes", type=float, default=60)
    add("--every", type=float, default=300, help="mean seconds between faults")
    add("--cuts", type=float, nargs="+", default=[10, 180], help="lengths in seconds")
    add("--seed", type=int, default=0)
    options = parser.parse_args(words)
    if options.out and options.out.exists():
        parser.error(f"{options.out} exists; name a new folder")
    return options


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
