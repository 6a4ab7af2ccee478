"""Processor time until a large CSV file gives its first batch, over pyarrow's reading.

    python -m benchmarks.data.csv_start [--rows 1000000] [--quoted]

The file has nine columns of numbers and one of categories. Every start finds no cache.
"""

import argparse
import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv

from benchmarks.common.interleave import compared
from diamond.dsl.vocabulary import MeanSquaredError, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.storage.caches.rule import CACHE_DIR
from diamond.runtime.core.data.options import ReadOptions


def write_table(path: Path, num_rows: int, *, is_quoted: bool) -> None:
    """Writes random rows, with the categories in quotes as R writes them or without."""
    random = np.random.default_rng(0)
    names = [*(f"x{column}" for column in range(8)), "y"]
    columns = {name: random.normal(size=num_rows).astype(np.float32) for name in names}
    table = pa.table(columns | {"c": random.choice(list("abcdefgh"), num_rows)})
    options = pyarrow.csv.WriteOptions(quoting_style="needed" if is_quoted else "none")
    pyarrow.csv.write_csv(table, path, options)


def read_first_batch(path: Path) -> None:
    """Opens the file as a run does, and reads a batch."""
    table = Table(path.name, "y", 1024, categories=("c",), scale="standard")
    open_data(table, ReadOptions(path.parent, loss=MeanSquaredError())).batch_at(0)


def measure_seconds(action: Callable[[Path], object], path: Path) -> float:
    """Returns the processor time of all threads, beginning without a cache."""
    shutil.rmtree(path.parent / CACHE_DIR, ignore_errors=True)
    start = time.process_time()
    action(path)
    return time.process_time() - start


def main() -> None:
    """Prints the two times and their ratio."""
    parser = argparse.ArgumentParser("python -m benchmarks.data.csv_start")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--pairs", type=int, default=7)
    parser.add_argument("--quoted", action="store_true")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        write_table(path, arguments.rows, is_quoted=arguments.quoted)
        ratio = compared(
            lambda: measure_seconds(read_first_batch, path),
            lambda: measure_seconds(pyarrow.csv.read_csv, path),
            pairs=arguments.pairs,
        )
        print(
            f"{path.stat().st_size / 1e6:.0f} MB: {ratio.ours:.2f} s against "
            f"{ratio.theirs:.2f} s, a ratio of {ratio.median:.2f} ({ratio.low:.2f} to "
            f"{ratio.high:.2f})"
        )


if __name__ == "__main__":
    main()
