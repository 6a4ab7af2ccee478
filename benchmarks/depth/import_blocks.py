"""The processor time of importing Qwen3.5-27B, extrapolated from four of its blocks.

    python -m benchmarks.depth.import_blocks FOLDER [--length N]

The four blocks have the real width and random weights, which take 8.1 GB in FOLDER.
Three have linear attention, and one has full attention. The import runs in this
process, and a clock is read around the hashing and after the comparison of each block.
Each of the other 60 blocks is taken to cost its share of the hashing, and the mean of
the two repeated blocks. This needs `transformers`.
"""

import argparse
import resource
import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from benchmarks.large_models.import_memory import write_download
from benchmarks.large_models.random_llama import INDEX
from diamond.runtime.extensions.external_models.imported import download, importing
from diamond.runtime.extensions.external_models.imported.comparison import Comparison

NUM_MEASURED = 4
NUM_BLOCKS = 64
WHOLE_BYTES = 55.6e9  # The published download also has an image encoder.


def main() -> None:
    """Imports the four blocks, and prints the measured and the extrapolated times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--length", type=int, default=2048, help="tokens in a row")
    options = parser.parse_args()
    source = options.folder / "download"
    writing = -time.process_time()
    if not (source / INDEX).exists():
        write_download(source, "qwen3_5", NUM_MEASURED, vocabulary=0)
    writing += time.process_time()

    hashing: list[float] = []
    ends: list[float] = []
    digest_file = download.digest_file

    def time_digest(*arguments: Any) -> str:
        start = time.process_time()
        digest = digest_file(*arguments)
        hashing.append(time.process_time() - start)
        return digest

    class TimedComparison(Comparison):
        def advance(self, until: str | None = None) -> None:
            """Notes the time at which both sides have reached a block."""
            super().advance(until)
            ends.append(time.process_time())

    def log(line: str) -> None:
        print(f"{time.process_time() - writing:4.0f} s  {line}", flush=True)

    with (
        mock.patch.object(download, "digest_file", time_digest),
        mock.patch.object(importing, "Comparison", TimedComparison),
    ):
        target = options.folder / "base"
        importing.import_folder(source, target, log, length=options.length)
    total = time.process_time() - writing
    # Each of the two comparisons reads the clock before each block, and at its end.
    if len(ends) != 2 * (NUM_MEASURED + 1):
        parser.error("the import has skipped no repeats: raise --length")
    rows = np.reshape(ends, (2, NUM_MEASURED + 1))
    first, second, third, _ = np.diff(rows).sum(axis=0)
    repeat = (second + third) / 2
    size = sum(path.stat().st_size for path in source.iterdir())
    more_hashing = sum(hashing) * (WHOLE_BYTES / size - 1)
    whole = total + more_hashing + (NUM_BLOCKS - NUM_MEASURED) * repeat
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    print(f"measured: {total:.0f} s, of which hashing takes {sum(hashing):.0f} s")
    print(f"comparing a first block: {first:.1f} s, and a repeat: {repeat:.1f} s")
    print(f"peak memory: {peak:.1f} GiB")
    print(f"extrapolated to {NUM_BLOCKS} blocks: {whole / 60:.1f} min")


if __name__ == "__main__":
    main()
