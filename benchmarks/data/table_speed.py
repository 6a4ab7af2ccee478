"""How fast a large table is read in shuffled batches, and how much memory it takes.

It is no part of `make bench`, since it writes a gigabyte. Run it by itself:
`python -m benchmarks.data.table_speed`. With `--against PYTHON`, it instead compares
this version with the one that another interpreter has installed.
"""

import argparse
import functools
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

from benchmarks.common.interleave import compared
from diamond.dsl.vocabulary import MeanSquaredError, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import Dataset, Prefetcher
from diamond.runtime.core.data.options import ReadOptions

COLUMNS, ROWS_PER_GROUP, ROWS_PER_FILE, NUM_FILES = 20, 50_000, 1_000_000, 12
TERM = Table(files="*.parquet", target="y", batch=1024)
STEP = 0.01  # seconds
# Stays alive between measurements, so that they leave out the imports.
WORKER = """
import sys, time
from diamond.dsl.vocabulary import MeanSquaredError, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data.options import ReadOptions
for line in sys.stdin:
    start = time.process_time()
    table = Table(line.strip(), "y", 1024, categories=("c",), scale="standard")
    data = open_data(table, ReadOptions(loss=MeanSquaredError()))
    for step in range(200):
        data.batch_at(step)
    print(time.process_time() - start, flush=True)
"""
# name -> (pattern, whether the cache in `.diamond` is kept)
COMPARED = {
    "Parquet, in memory": ("0.parquet", False),
    "Parquet, streamed": ("*.parquet", True),
    "CSV, first start": ("0.csv", False),
    "CSV, later start": ("0.csv", True),
}


def write_tables(folder: Path, gigabytes: float) -> float:
    """Writes files of random numbers, and hard links to them up to a size.

    Returns:
        The size of all files in GB; links take no room on the disk.
    """
    random = np.random.default_rng(0)
    for number in range(NUM_FILES):
        columns = {
            f"x{column}": random.normal(size=ROWS_PER_FILE).astype(np.float32)
            for column in range(COLUMNS)
        }
        columns["y"] = columns["x0"] * 2
        path = folder / f"{number:05}.parquet"
        pq.write_table(pa.table(columns), path, row_group_size=ROWS_PER_GROUP)
    size = sum(path.stat().st_size for path in folder.iterdir()) / 1e9
    copies = max(1, round(gigabytes / size))
    for number in range(NUM_FILES, copies * NUM_FILES):
        source = folder / f"{number % NUM_FILES:05}.parquet"
        (folder / f"{number:05}.parquet").hardlink_to(source)
    return copies * size


def open_table(folder: Path, seed: int = 0) -> Dataset:
    """Opens the tables."""
    return open_data(TERM, ReadOptions(folder, seed=seed, loss=MeanSquaredError()))


def measure_rate(folder: Path, steps: int = 8000) -> float:
    """Returns the rows that a second of processor time gives, over all threads."""
    data = open_table(folder)
    data.batch_at(0)
    start = time.process_time()
    for step in range(1, steps + 1):
        data.batch_at(step)
    return steps * TERM.batch / (time.process_time() - start)


def measure_resume(folder: Path, repeats: int = 9) -> list[tuple[float, float]]:
    """Returns the median seconds to open a table, and to get a batch at any first step.

    Each is a pair: by the clock, and of processor time over all threads.
    """
    seconds = []
    for step in np.random.default_rng(1).integers(0, 10**6, repeats).tolist():
        times = [(time.perf_counter(), time.process_time())]
        data = open_table(folder)
        times.append((time.perf_counter(), time.process_time()))
        data.batch_at(step)
        times.append((time.perf_counter(), time.process_time()))
        seconds.append(np.diff(times, axis=0))
    return [(float(a), float(b)) for a, b in np.median(seconds, axis=0)]


def measure_waiting(folder: Path, steps: int = 3000) -> float:
    """Returns the share of the time that steps of 10 ms wait for their batch."""
    data, waited = open_table(folder), 0.0
    with Prefetcher(data.batch_at, 0, steps + 1) as batches:
        next(batches)
        start = time.perf_counter()
        for _ in range(steps):
            before = time.perf_counter()
            next(batches)
            waited += time.perf_counter() - before
            time.sleep(STEP)
        return waited / (time.perf_counter() - start)


def measure_memory(folder: Path) -> None:
    """Prints the memory in MB before the table is opened, and at most."""
    before = _peak_memory()
    data = open_table(folder)
    for step in range(4000):
        data.batch_at(step)
    print(f"{before:.0f} {_peak_memory():.0f}")


def _peak_memory() -> float:
    # `resource.getrusage` counts that of the parent, too.
    [line] = re.findall(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    return int(line) / 1000


def compare_versions(folder: Path, python: str, num_rows: int = 400_000) -> None:
    """Prints the ratio of our processor time to that of the version in `python`."""
    random = np.random.default_rng(0)
    names = [*(f"x{column}" for column in range(COLUMNS)), "y"]
    columns = {name: random.normal(size=num_rows).astype(np.float32) for name in names}
    table = pa.table(columns | {"c": random.choice(list("abcdefgh"), num_rows)})
    options = pyarrow.csv.WriteOptions(quoting_style="none")
    pyarrow.csv.write_csv(table, folder / "0.csv", options)
    pq.write_table(table, folder / "0.parquet", row_group_size=ROWS_PER_GROUP)
    for number in range(1, 5):
        (folder / f"{number}.parquet").hardlink_to(folder / "0.parquet")

    def start(python: str) -> subprocess.Popen[str]:
        command = [Path(python).absolute(), "-c", WORKER]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        return subprocess.Popen(command, cwd=folder, text=True, **pipes)

    def measure(worker: subprocess.Popen[str], pattern: str, is_cached: bool) -> float:
        # Versions may store different things under one name, so each has its cache.
        cache, own = folder / ".diamond", folder / f".diamond-{worker.pid}"
        if not is_cached:
            shutil.rmtree(own, ignore_errors=True)
        own.mkdir(exist_ok=True)
        own.rename(cache)
        print(pattern, file=worker.stdin, flush=True)
        seconds = float(worker.stdout.readline())
        cache.rename(own)
        return seconds

    with start(sys.executable) as ours, start(python) as theirs:
        for name, case in COMPARED.items():
            runs = (functools.partial(measure, each, *case) for each in (ours, theirs))
            ratio = compared(*runs, pairs=11)
            print(
                f"{name}: {ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f}), "
                f"{ratio.ours:.2f} s against {ratio.theirs:.2f} s"
            )


def main() -> None:
    """Prints hardware, versions and the four measurements."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--gigabytes", type=float, default=50)
    parser.add_argument("--memory-of", type=Path)
    parser.add_argument("--against", metavar="PYTHON")
    arguments = parser.parse_args()
    if arguments.memory_of:
        measure_memory(arguments.memory_of)
        return
    print(
        f"{platform.machine()}, {os.cpu_count()} cores, Python "
        f"{platform.python_version()}, pyarrow {pa.__version__}, NumPy {np.__version__}"
    )
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        if arguments.against:
            compare_versions(folder, arguments.against)
            return
        size = write_tables(folder, arguments.gigabytes)
        print(f"{size:.1f} GB in {len(list(folder.iterdir()))} files")
        print(f"{measure_rate(folder) / 1e6:.2f} M rows a second of processor time")
        names = "to open the files", "to get the first batch at any step"
        for name, (wall, busy) in zip(names, measure_resume(folder), strict=True):
            print(f"{wall:.2f} s {name}, {busy:.2f} s of processor time")
        print(f"{measure_waiting(folder):.2%} of steps of 10 ms is waiting for data")
        command = [sys.executable, "-m", "benchmarks.data.table_speed"]
        command += ["--memory-of", temporary]
        memory = subprocess.run(command, capture_output=True, text=True, check=True)
        before, after = memory.stdout.split()
        print(f"{after} MB of memory at most, {before} MB before the table is opened")


if __name__ == "__main__":
    main()
