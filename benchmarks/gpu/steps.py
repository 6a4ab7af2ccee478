"""Holds the time and the memory that `explain` estimates for a step against a GPU's.

    python -m benchmarks.gpu.steps measure JOB    times a job of `jobs.py` on the GPU
    python -m benchmarks.gpu.steps report         needs no GPU

`measure` adds a row to `results/gpu_steps.jsonl`. Its time is the median of three turns
of at least four steps, and its memory is the peak of JAX's allocator, which also
serves the autotuning. `report` asks `explain` about the latest row of each job.
"""

import argparse
import itertools
import json
import os
import platform
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common.paths import RESULTS
from benchmarks.common.served_run import DIAMONDC
from benchmarks.gpu.jobs import HELD_OUT, JOBS, write_job

ROWS = RESULTS / "gpu_steps.jsonl"
TURN_SECONDS = 0.6


class Training:
    """A compiled job that has taken its first steps."""

    def __init__(self, name: str, folder: Path) -> None:
        import jax

        import diamond

        scheme = diamond.load(write_job(JOBS[name], folder))
        data = diamond.open_data(scheme, root=folder)
        self._name, self._program = name, diamond.compile(scheme, root=folder)
        self._state = self._program.init(jax.random.key(0))
        batches = [self._program.shard(data.batch_at(step)) for step in range(4)]
        self._batches = itertools.cycle(batches)
        self.time_steps(2)

    def time_steps(self, count: int) -> float:
        """Takes some steps, and returns the mean seconds of one."""
        import jax

        start = time.perf_counter()
        for batch in itertools.islice(self._batches, count):
            self._state, metrics = self._program.step(self._state, batch)
        jax.block_until_ready((self._state, metrics))
        return (time.perf_counter() - start) / count

    def measure(self) -> dict[str, Any]:
        """Returns the job's row."""
        import jax

        count = max(4, round(TURN_SECONDS / self.time_steps(2)))
        seconds = statistics.median(self.time_steps(count) for _ in range(3))
        device = jax.devices()[0]
        return {
            "job": self._name,
            "seconds": round(seconds, 5),
            "bytes": (device.memory_stats() or {}).get("peak_bytes_in_use"),
            "device": device.device_kind,
            "flags": os.environ.get("XLA_FLAGS", ""),
            "python": platform.python_version(),
            "jax": jax.__version__,
        }


def read_rows() -> dict[str, dict[str, Any]]:
    """Returns the latest row of each job, of those without flags for XLA."""
    rows = map(json.loads, ROWS.read_text().splitlines())
    return {row["job"]: row for row in rows if not row["flags"]}


def estimate(row: dict[str, Any]) -> tuple[float, int]:
    """Returns the seconds and the bytes that `explain` gives for a row's job."""
    device = row["device"].removeprefix("NVIDIA ").removeprefix("GeForce ")
    setting = f"--set=hardware.device={device.lower().replace(' ', '')}"
    with tempfile.TemporaryDirectory() as folder:
        path = write_job(JOBS[row["job"]], Path(folder))
        command = [*DIAMONDC, "explain", path, setting, "--format=json"]
        report = json.loads(subprocess.check_output(command))
    peaks = report["peak_memory"]["estimated"]["bytes"]
    seconds = report["whole_run"]["parts"]["steps"] / report["plan"]["steps"]
    return seconds, max(peaks["initializing"], peaks["step"])


def print_report() -> None:
    print("| job | tokens/s | a step | estimated | memory | estimated |")
    print("|---|---|---|---|---|---|")
    for name, row in read_rows().items():
        job, (seconds, num_bytes) = JOBS[name], estimate(row)
        cells = (
            f"`{name}`{' (held out)' * (name in HELD_OUT)}",
            f"{job.batch * job.context / row['seconds']:,.0f}",
            f"{1000 * row['seconds']:.0f} ms",
            f"{100 * (seconds / row['seconds'] - 1):+.0f} %",
            f"{row['bytes'] / 2**30:.1f} GiB",
            f"{100 * (num_bytes / row['bytes'] - 1):+.0f} %",
        )
        print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("measure").add_argument("job", choices=JOBS)
    commands.add_parser("report")
    args = parser.parse_args()
    if args.command == "report":
        print_report()
        return
    with tempfile.TemporaryDirectory() as folder:
        line = json.dumps(Training(args.job, Path(folder)).measure())
    print(line)
    with ROWS.open("a") as file:
        print(line, file=file)


if __name__ == "__main__":
    main()
