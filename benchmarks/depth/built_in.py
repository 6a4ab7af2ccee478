"""Processor time of `diamondc explain --certify` for 32 blocks, over that for 2.

It is no part of `make bench`, since it compiles for minutes: run
`python -m benchmarks.depth.built_in`.
"""

import argparse
import os
import statistics
import tempfile
from pathlib import Path

from benchmarks.common.interleave import measure_cpu_seconds

SHALLOW, DEEP = 2, 32
SCHEME = """
model transformer {{ layers = {layers}; width = 64; heads = 4; context = 32 }}
data text {{ batch = 8 }}
train {{ optimizer = adamw(lr = 0.001) }}
mesh {{ chip = 4 }}
{sharing}
"""
SHARING = {
    "replicas": "replicas over chip {}",
    "zero": "parallelism { zero(stage = 3) over chip }",
}


def main() -> None:
    """Prints a line for each way to share the model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3, help="runs of each depth")
    pairs = range(parser.parse_args().pairs)
    os.environ["JAX_PLATFORMS"] = "cpu"
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "0"  # Every run compiles.
    for name, sharing in SHARING.items():
        times = [(_certify(SHALLOW, sharing), _certify(DEEP, sharing)) for _ in pairs]
        shallow, deep = map(statistics.median, zip(*times, strict=True))
        ratios = [b / a for a, b in times]
        print(
            f"{name:10}{shallow:6.1f} s{deep:6.1f} s  {statistics.median(ratios):.2f} "
            f"({min(ratios):.2f} to {max(ratios):.2f})",
            flush=True,
        )


def _certify(layers: int, sharing: str) -> float:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "depth.diamond")
        path.write_text(SCHEME.format(layers=layers, sharing=sharing))
        command = "-m", "diamond.runtime.cli", "explain", str(path), "--certify"
        return measure_cpu_seconds(*command)


if __name__ == "__main__":
    main()
