"""Times a large checkpoint in a bucket, beside one on a disk and a plain upload.

    python -m benchmarks.buckets [--megabytes 1000]

It needs root and SeaweedFS's `weed`. The exit code is 1 if a ratio exceeds 1.5.
"""

import argparse
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from benchmarks.buckets import sync
from benchmarks.buckets.store import open_store
from benchmarks.common.interleave import Ratio, summarize
from diamond.runtime.base.storage.bucket_paths import PIECE_BYTES

BOUND, NUM_ARRAYS = 1.5, 16


class Save(NamedTuple):
    """Seconds until training goes on, the files are written, and the save is safe."""

    stall: float
    written: float
    durable: float


class Contest:
    """Saves one state of random numbers, which no compression shrinks much."""

    def __init__(self, folder: Path, megabytes: int) -> None:
        import jax

        shape = (megabytes * 10**6 // NUM_ARRAYS // 4096, 1024)
        keys = jax.random.split(jax.random.key(0), NUM_ARRAYS)
        self._state = {f"w{i}": jax.random.normal(x, shape) for i, x in enumerate(keys)}
        self._folder, self._numbers = folder, itertools.count()
        self._bucket = sync.open_folder("s3://lab")
        (folder / "pieces").mkdir()
        with (folder / "whole").open("wb") as whole:
            for name, array in self._state.items():
                whole.write(data := array.tobytes())
                for start in range(0, len(data), PIECE_BYTES):
                    piece = folder / f"pieces/{name}-{start}"
                    piece.write_bytes(data[start : start + PIECE_BYTES])

    def save(self, place: str) -> Save:
        """Saves the state in a new run below `place`."""
        from diamond.runtime.assembly.run_storage import to_run_path
        from diamond.runtime.core.checkpoints import CheckpointStore
        from diamond.runtime.core.training.saving.run_directory import open_run

        out = to_run_path(f"{place}/{next(self._numbers)}")
        with open_run(out, "large") as run:
            store = CheckpointStore(run.checkpoints)
            store.recover()
            start = time.perf_counter()
            finish = store.start_save(1, self._state, {})
            stall = time.perf_counter() - start
            finish()
            written = time.perf_counter() - start
        seconds = time.perf_counter() - start
        shutil.rmtree(out)
        self._clear()
        return Save(stall, written, seconds)

    def upload(self, way: str) -> float:
        """Returns the seconds for the same bytes, as one object in parts or as many."""
        start = time.perf_counter()
        if way == "whole":
            self._bucket.put("whole", self._folder / way, chunk_size=PIECE_BYTES)
        else:
            sync.copy(str(self._folder / way), "s3://lab/pieces")
        seconds = time.perf_counter() - start
        self._clear()
        return seconds

    def _clear(self) -> None:
        for entry in self._bucket.list().collect():
            self._bucket.delete(entry["path"])
        os.sync()


def report(subject: str, other: str, ratio: Ratio) -> None:
    print(
        f"{subject} {ratio.ours:.2f} s, and {ratio.theirs:.2f} s {other}: "
        f"{ratio.median:.2f} times as long ({ratio.low:.2f} to {ratio.high:.2f}); "
        f"load {os.getloadavg()[0]:.1f}",
        flush=True,
    )


def measure(options: argparse.Namespace) -> int:
    contest = Contest(options.inside, options.megabytes)
    way = min(("whole", "pieces"), key=contest.upload)
    turns = {
        "bucket": lambda: contest.save("s3://lab"),
        "disk": lambda: contest.save(str(options.inside)),
        "upload": lambda: contest.upload(way),
    }
    turns["disk"]()  # The first save imports and compiles.
    rounds = []
    for number in range(options.pairs):
        order = list(turns)[:: -1 if number % 2 else 1]
        rounds.append({name: turns[name]() for name in order})
        print(rounds[-1], file=sys.stderr, flush=True)
    stall = summarize([(x["bucket"].stall, x["disk"].stall) for x in rounds])
    report("training waits", "with a disk", stall)
    total = summarize([(x["bucket"].durable, x["upload"]) for x in rounds])
    report("the save takes", f"for a plain upload ({way})", total)
    return int(max(stall.median, total.median) > BOUND)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        return measure(options)
    with tempfile.TemporaryDirectory() as folder, open_store(Path(folder), 1) as store:
        (inside := Path(folder, "client")).mkdir()
        command = [sys.executable, "-m", __package__, *sys.argv[1:]]
        return subprocess.call(
            store.hosts[0].inside(*command, f"--inside={inside}"),
            env=store.environment(is_direct=True),
        )


if __name__ == "__main__":
    sys.exit(main())
