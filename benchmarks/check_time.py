"""Processor time of `diamondc check` on a small file, over that of `python -c pass`."""

import resource
import subprocess
import sys

from benchmarks.interleave import Ratio, compared

CHECK = ("-m", "diamond.runtime.cli", "check", "examples/two_sites.diamond")


def measure() -> Ratio:
    """Compares `diamondc check examples/two_sites.diamond` with `python -c pass`."""
    return compared(
        lambda: measure_cpu_seconds(*CHECK), lambda: measure_cpu_seconds("-c", "pass")
    )


def measure_cpu_seconds(*arguments: str) -> float:
    """Runs Python with the arguments, and returns its processor time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *arguments], stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
