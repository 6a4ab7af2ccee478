"""Stores a run of each feature, and what the release reaches when it goes on.

    PYTHONPATH=CHECKOUT python tests/releases/record_features.py tests/releases/RELEASE

Each feature has a folder there, with a `tiny.diamond` and its data. Names of features
may follow, to record only those. The keys of the served runs protect nothing.
"""

import contextlib
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from functools import partial
from importlib import metadata
from pathlib import Path
from unittest import mock

os.environ["JAX_PLATFORMS"] = "cpu"
os.environ["XLA_FLAGS"] = "--xla_force_host_platform_device_count=4"

from obstore.store import MemoryStore

from diamond.runtime.checkpoints import CheckpointStore
from diamond.runtime.checkpoints.identity import LIBRARIES
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.weights.safetensors import read_tensors

POINTS = Path(__file__).absolute().parent / "points.npz"
ADDRESS = "127.0.0.1:47046"
URL = "s3://lab/run"
# A lock names the host that wrote it, and a sweep draws its picture anew.
LEFT_OUT = shutil.ignore_patterns("*.lock", "*.png", POINTS.name)


def call(command, exit_code=0):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        assert run_guarded(diamondc, command.split()) == exit_code
    return out.getvalue()


def call_json(command):
    return json.loads(call(f"{command} --format json"))


def select_result(result):
    return {key: result[key] for key in ("steps", "loss", "metrics")}


def read_log(run):
    lines = Path(run, "metrics.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


def record_run(keep, steps):
    command = "run tiny.diamond --out run"
    stored = select_result(call_json(command))
    keep()
    resumed = select_result(call_json(f"{command} --set train.steps={steps}"))
    return {"stored": stored, "resumed": resumed, "log": read_log("run")}


def read_weights(run):
    call(f"export {run} --to weights.safetensors")
    tensors = read_tensors(Path("weights.safetensors"))
    Path("weights.safetensors").unlink()
    return {name: tensor.tolist() for name, tensor in tensors.items()}


def describe_run(run):
    [status] = call_json(f"status {run}")
    return {"status": status, "weights": read_weights(run)}


def stop_midway(command):
    """Runs a command, which gets SIGTERM while it saves its first checkpoint."""
    save, signals = CheckpointStore.start_save, [signal.SIGTERM]

    def signal_and_save(*arguments, **options):
        if signals:
            signal.raise_signal(signals.pop())
        return save(*arguments, **options)

    with mock.patch.object(CheckpointStore, "start_save", signal_and_save):
        call(command, exit_code=128 + signal.SIGTERM)


def record_private(keep):
    """The noise is secret, so the weights that the run goes on to are left out."""
    command = "run tiny.diamond --out run --policy policy.diamond"
    stop_midway(command)
    stored = describe_run("run")
    keep()
    # A copy that ends at its checkpoint draws nothing, so its metrics are determined.
    shutil.copytree("run", "copy")
    ended = select_result(call_json(f"{command} --out copy --set train.steps=4"))
    call(command)
    [resumed] = call_json("status run")
    return {"stored": stored, "ended": ended, "resumed": resumed}


def record_private_blocks(keep):
    """Lowers two sizes, so that a tiny file is read in blocks as a large one is."""
    with (
        mock.patch("diamond.runtime.data.arrays.MAX_EAGER_BYTES", 0),
        mock.patch("diamond.runtime.data.blocks.BLOCK_BYTES", 16),
    ):
        return record_private(keep)


def record_bucket(keep):
    """Keeps each object of a bucket in memory as a file under `objects`."""
    store, command = MemoryStore(), f"run tiny.diamond --out {URL}"
    with (
        tempfile.TemporaryDirectory() as cache,
        mock.patch.dict(os.environ, XDG_CACHE_HOME=cache),
        mock.patch("diamond.runtime.buckets.clients.connect", return_value=store),
    ):
        call(command)
        stored = describe_run(URL)
        objects = {
            meta["path"]: bytes(store.get(meta["path"]).bytes())
            for meta in store.list().collect()
        }
        call(f"{command} --set train.steps=8")
        resumed = describe_run(URL)
        lines = bytes(store.get("run/metrics.jsonl").bytes()).splitlines()
    for name, data in objects.items():
        Path("objects", name).parent.mkdir(parents=True, exist_ok=True)
        Path("objects", name).write_bytes(data)
    keep(ignore=shutil.ignore_patterns(POINTS.name))  # A released lease is empty.
    return {"stored": stored, "resumed": resumed, "log": [*map(json.loads, lines)]}


def record_bucket_rows(keep):
    """Lowers the size of an object, so that a tiny array is cut as a large one is."""
    with mock.patch("diamond.runtime.checkpoints.orbax_writer.PIECE_BYTES", 64):
        return record_bucket(keep)


def start(command, **pipes):
    words = [sys.executable, "-m", "diamond.runtime.cli", *command.split()]
    return subprocess.Popen(words, stdout=subprocess.PIPE, text=True, **pipes)


def serve(steps, invitations):
    """Serves to two sites, which it invites unless they have their invitations."""
    command = f"serve tiny.diamond --out run --listen {ADDRESS} --format json"
    server = start(f"{command} --set train.steps={steps}", stderr=subprocess.PIPE)
    assert any("listening" in line for line in server.stderr)
    invitations += [invite(site) for site in range(len(invitations), 2)]
    sites = [start(f"join {x} --yes --out site{i}") for i, x in enumerate(invitations)]
    if [site.wait() for site in sites] != [0, 0]:
        server.kill()
    return select_result(json.loads(server.communicate()[0]))


def invite(site):
    return call(f"invite run --site {site}").strip()


def record_served(keep):
    invitations = []
    stored = serve(4, invitations)
    unused = invite(1)
    keep()
    resumed = serve(8, invitations)
    return {"stored": stored, "resumed": resumed, "used": invitations, "unused": unused}


def record_sweep(keep):
    command = "sweep tiny.diamond --out sweeps --trials"
    [ended] = call_json(f"{command} 2")
    # The time is up as soon as the third trial has begun.
    [stored] = call_json(f"{command} 3 --for {ended['seconds'] + 0.001:.4f}s")
    keep()
    [resumed] = call_json(f"{command} 3")
    return {"stored": stored, "resumed": resumed}


def record_compare(keep):
    command = "compare tiny.diamond --to loss=0.1 --journal journal.jsonl --seeds"
    stored = call_json(f"{command} 2")
    keep()
    call_json(f"{command} 3")
    lines = Path("journal.jsonl").read_text().splitlines()
    return {"stored": stored, "journal": [json.loads(line) for line in lines]}


RECORDERS = {
    "population": partial(record_run, steps=8),
    "by_loss": partial(record_run, steps=40),
    "rows": partial(record_run, steps=8),
    "offload": partial(record_run, steps=8),
    "served": record_served,
    "sweep": record_sweep,
    "compare": record_compare,
    "private": record_private,
    "private_files": record_private,
    "private_blocks": record_private_blocks,
    "bucket": record_bucket,
    "bucket_rows": record_bucket_rows,
    "sums": partial(record_run, steps=4),  # last, since it leaves JAX in 64 bits
}


def record(folder):
    """Works in a copy with a random name, which is the only path that Orbax stores."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        shutil.copytree(folder, ".", dirs_exist_ok=True)
        shutil.copy(POINTS, ".")
        expected = RECORDERS[folder.name](
            partial(shutil.copytree, ".", folder, ignore=LEFT_OUT, dirs_exist_ok=True)
        )
    expected["versions"] = {name: metadata.version(name) for name in LIBRARIES}
    (folder / "expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    release = Path(sys.argv[1]).absolute()
    for feature in sys.argv[2:] or [x for x in RECORDERS if (release / x).exists()]:
        record(release / feature)
