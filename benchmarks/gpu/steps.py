"""Holds the time and the memory that `explain` estimates for a step against a GPU's.

    python -m benchmarks.gpu.steps measure JOB    times a job of `jobs.py` on the GPU
    python -m benchmarks.gpu.steps report         needs no GPU

`measure` adds a row to `results/gpu_steps.jsonl`. Its time is the median of three turns
of at least four steps, and its memory is the peak of JAX's allocator, which also
serves the autotuning. `report` asks `explain` about the latest row of each job.
"""

import argparse
import json
import os
import platform
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common.paths import RESULTS
from benchmarks.common.served_run import DIAMONDC
from benchmarks.gpu.jobs import HELD_OUT, JOBS, write_job

ROWS = RESULTS / "gpu_steps.jsonl"


def measure(name: str, folder: Path) -> dict[str, Any]:
    """Returns a job's row."""
    # `report` must not take the GPU.
    import jax

    from benchmarks.gpu.training import DiamondTraining, time_step

    seconds, device = time_step(DiamondTraining(JOBS[name], folder)), jax.devices()[0]
    return {
        "job": name,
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
        line = json.dumps(measure(args.job, Path(folder)))
    print(line)
    with ROWS.open("a") as file:
        print(line, file=file)


if __name__ == "__main__":
    main()
