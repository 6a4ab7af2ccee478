"""Processor time of a run of one step from the cache of compiled programs, and without.

    python -m benchmarks.step_time.second_start [FILE ...]

Each turn starts with an empty cache and runs the same command twice.
"""

import argparse
import os
import tempfile

from benchmarks.common.interleave import measure_cpu_seconds, summarize
from diamond.runtime.base.storage.program_cache import LIMIT_VARIABLE


def time_two_starts(file: str) -> tuple[float, float]:
    """Returns the seconds of the second run and of the first."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_CACHE_HOME"] = folder
        command = "-m", "diamond.runtime.cli", "run", file, "--set=train.steps=1"
        first = measure_cpu_seconds(*command, f"--out={folder}/first")
        return measure_cpu_seconds(*command, f"--out={folder}/second"), first


def main() -> None:
    """Prints a line for each scheme."""
    parser = argparse.ArgumentParser("python -m benchmarks.step_time.second_start")
    parser.add_argument("files", nargs="*", default=["examples/digits.diamond"])
    parser.add_argument("--turns", type=int, default=5)
    arguments = parser.parse_args()
    for name in ("JAX_COMPILATION_CACHE_DIR", LIMIT_VARIABLE):
        os.environ.pop(name, None)
    for file in arguments.files:
        ratio = summarize([time_two_starts(file) for _ in range(arguments.turns)])
        print(
            f"{file}: {ratio.ours:.1f} s after {ratio.theirs:.1f} s, a ratio of "
            f"{ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f})"
        )


if __name__ == "__main__":
    main()
