"""Measures what one of eight hosts fetches of the tokens in a bucket, and how fast.

    python -m benchmarks.buckets.ranges [--gigabytes 10]

It needs root, SeaweedFS's `weed`, and that much disk. Each part runs in a new process
with an empty cache, on a host whose network interface counts the bytes. Every request
is delayed by 50 ms. The exit code is 1 if a figure misses its bound.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import numpy as np

from benchmarks.buckets import sync, terabyte
from benchmarks.buckets.store import Store, open_store

BATCH, CONTEXT, ROWS = 512, 2048, slice(192, 256)
STEP_TOKENS = (ROWS.stop - ROWS.start) * CONTEXT
NUM_SMALL, SMALL_BYTES, OUTAGE_SECONDS = 21, 19_000_002, 30


def draw_tokens(seed: int, num_bytes: int) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 50257, num_bytes // 2, "<u2")


def upload(gigabytes: float) -> None:
    os.environ["AWS_UNSIGNED_PAYLOAD"] = "true"
    bucket = sync.open_folder("s3://lab")
    bucket.put("large/00000.bin", draw_tokens(0, terabyte.OBJECT_BYTES).tobytes())
    # The server makes a copy in less time than it takes an upload.
    for i in range(1, round(gigabytes * 1e9 / terabyte.OBJECT_BYTES)):
        bucket.copy("large/00000.bin", f"large/{i:05}.bin")
    for i in range(NUM_SMALL):
        bucket.put(f"small/{i:05}.bin", draw_tokens(i, SMALL_BYTES).tobytes())


def count_received() -> int:
    """Returns the bytes that this host has received, once no more are arriving."""
    last = None
    while True:
        lines = map(str.split, Path("/proc/net/dev").read_text().splitlines()[2:])
        total = sum(int(words[1]) for words in lines if words[0] != "lo:")
        if total == last:
            return total
        last = total
        time.sleep(1)


def open_corpus(name: str):
    import diamond

    data = diamond.Text(files=f"{name}/*.bin", batch=BATCH)
    scheme = diamond.Scheme("a", diamond.Transformer(context=CONTEXT), data)
    return diamond.open_data(scheme, "s3://lab")


def measure_start(share_done: float) -> dict:
    """Reads all that a run may before its first step ends, from a part of an epoch."""
    before, start = count_received(), time.perf_counter()
    from diamond.runtime.core.data.prefetch import DEFAULT_DEPTH

    data = open_corpus("large")
    data.held_out()
    data.batch_at(0)  # A user's loss is tried on a whole batch.
    first = int(share_done * data.num_examples / BATCH)
    for step in range(first, first + 1 + DEFAULT_DEPTH):
        data.batch_at(step, ROWS)
    figures = {
        "seconds": time.perf_counter() - start,
        "processor seconds": time.process_time(),
        "fetched MB": (count_received() - before) / 1e6,
        "memory MB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6,
    }
    start, steps = time.perf_counter(), range(step + 1, step + 301)
    for step in steps:
        data.batch_at(step, ROWS)
    seconds = time.perf_counter() - start
    return figures | {"tokens a second": len(steps) * STEP_TOKENS / seconds}


def measure_epoch() -> dict:
    before = count_received()
    data = open_corpus("small")
    data.held_out()
    for step in range(steps := data.num_examples // BATCH):
        data.batch_at(step, ROWS)
    return {"times its share": (count_received() - before) / (2 * steps * STEP_TOKENS)}


def measure_faults(store: Store) -> dict:
    """Reads the same steps without and with an outage, and then replaces an object."""
    from diamond.runtime.failures import DataError

    first, data = open_corpus("small"), open_corpus("small")
    expected = [first.batch_at(step, ROWS)["x"] for step in range(30)]
    start, num_wrong = time.perf_counter(), 0
    for step, rows in enumerate(expected):
        if step == 5:
            store.set_faults("away")
            threading.Timer(OUTAGE_SECONDS, store.set_faults, ["slow"]).start()
        num_wrong += not np.array_equal(data.batch_at(step, ROWS)["x"], rows)
    figures = {"seconds": time.perf_counter() - start, "wrong batches": num_wrong}
    other = draw_tokens(NUM_SMALL, SMALL_BYTES).tobytes()
    sync.open_folder("s3://lab").put("small/00007.bin", other)
    try:
        data.batch_at(100)
    except DataError as error:
        figures["error"] = str(error)
    is_new = open_corpus("small").fingerprint.digests != data.fingerprint.digests
    return figures | {"new fingerprint": is_new}


def measure_all(store: Store, gigabytes: float) -> bool:
    """Prints the figures of all parts, and returns whether they meet their bounds."""
    command = ["-m", __spec__.name, f"--gigabytes={gigabytes}", "--part"]
    store.python(*command, "upload")
    store.set_faults("slow")

    def run(part: str, **variables: str) -> dict:
        variables["XDG_CACHE_HOME"] = str(store.folder / f"cache-{part}")
        output = subprocess.check_output(
            store.hosts[1].inside(sys.executable, *command, part),
            env=store.environment() | variables,
            cwd=store.folder,
            text=True,
        )
        print(f"{part}: {output.strip()}; load {os.getloadavg()[0]:.1f}", flush=True)
        return json.loads(output)

    stand_in = store.hosts[0].inside(sys.executable, "-m", terabyte.__name__)
    with subprocess.Popen(stand_in, stderr=subprocess.DEVNULL) as server:
        try:
            start, late, epoch, faults = map(run, ["start", "late", "epoch", "faults"])
            address = f"http://{store.hosts[0].address}:{terabyte.PORT}"
            huge = run("terabyte", AWS_ENDPOINT_URL=address)
        finally:
            server.kill()
    return (
        all(x["fetched MB"] < 200 for x in (start, late, huge))
        and all(x["tokens a second"] >= 1e6 for x in (start, late, huge))
        and epoch["times its share"] <= 1.3
        and huge["seconds"] < 60
        and huge["memory MB"] <= 2 * start["memory MB"]
        and faults["seconds"] > OUTAGE_SECONDS
        and not faults["wrong batches"]
        and "replaced" in faults.get("error", "")
        and faults["new fingerprint"]
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gigabytes", type=float, default=10)
    parser.add_argument("--part", help=argparse.SUPPRESS)
    options = parser.parse_args()
    parts = {
        "upload": lambda: upload(options.gigabytes),
        "start": lambda: measure_start(0),
        "late": lambda: measure_start(0.9),
        "terabyte": lambda: measure_start(0),
        "epoch": measure_epoch,
        "faults": lambda: measure_faults(Store((), Path())),
    }
    if options.part:
        print(json.dumps(parts[options.part]()))
        return 0
    with tempfile.TemporaryDirectory() as folder, open_store(Path(folder), 2) as store:
        return int(not measure_all(store, options.gigabytes))


if __name__ == "__main__":
    sys.exit(main())
