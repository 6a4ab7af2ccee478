"""Processor time of `diamondc check` on a small file, over that of `python -c pass`."""

from benchmarks.common.interleave import Ratio, compared, measure_cpu_seconds

CHECK = ("-m", "diamond.runtime.cli", "check", "examples/two_sites.diamond")


def measure() -> Ratio:
    """Compares `diamondc check examples/two_sites.diamond` with `python -c pass`."""
    return compared(
        lambda: measure_cpu_seconds(*CHECK), lambda: measure_cpu_seconds("-c", "pass")
    )
