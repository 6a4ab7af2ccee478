"""Stores a run of each feature, and what the release reaches when it goes on.

    PYTHONPATH=CHECKOUT python tests/releases/record_features.py tests/releases/RELEASE

Each feature has a folder there, with a `tiny.diamond`, its data and any `plugin.py`.
Names of features may follow, to record only those. The keys of the served runs protect
nothing.
"""

import contextlib
import io
import json
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from functools import partial
from importlib import metadata
from pathlib import Path
from unittest import mock

os.environ["JAX_PLATFORMS"] = "cpu"
os.environ["XLA_FLAGS"] = "--xla_force_host_platform_device_count=4"

from archives import pack
from obstore.store import MemoryStore

import diamond
from diamond.runtime.assembly.run_storage import open_to_read
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.checkpoints.identity import LIBRARIES

POINTS = Path(__file__).absolute().parent / "points.npz"
ADDRESS = "127.0.0.1:47046"
PLUGIN = Path("plugin.py")
URL = "s3://lab/run"
# A lock names the host that wrote it. A sweep's picture and a cache are made anew.
LEFT_OUT = shutil.ignore_patterns(
    "*.lock", "*.png", ".diamond", "compiled", POINTS.name
)
# An audit log names the account and the host that agreed, so both get plain names.
NAMELESS_COMMAND = """
import getpass, platform, runpy
getpass.getuser, platform.node = lambda: "user", lambda: "host"
runpy.run_module("diamond.runtime.cli", run_name="__main__")
"""
# After these lines, a coordinator gets SIGTERM once its sites have a new checkpoint.
STOP_AT_CHECKPOINT = """
import signal
from diamond.runtime.federation.state.record import Record
add_saved = Record.add_saved
def signal_and_add(record, *arguments):
    Record.add_saved = add_saved
    signal.raise_signal(signal.SIGTERM)
    add_saved(record, *arguments)
Record.add_saved = signal_and_add
"""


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
    call(f"export {run} --to weights.safetensors --merge-into rounded")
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
        mock.patch("diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", 0),
        mock.patch("diamond.runtime.core.data.blocks.BLOCK_BYTES", 16),
    ):
        return record_private(keep)


def record_stopped(keep, use=dict, flags=""):
    """Stops a run at its first checkpoint. `use` returns what else its model gives."""
    command = "run tiny.diamond --out run"
    stop_midway(f"{command} {flags}")
    stored = describe_run("run") | use()
    keep()
    result = select_result(call_json(command))
    resumed = describe_run("run") | use() | {"result": result}
    return {"stored": stored, "resumed": resumed, "log": read_log("run")}


def record_chats(keep):
    command = "sample run --chat --prompt rose --tokens 6 --temperature 0"
    return record_stopped(keep, lambda: {"answer": call(command)})


def record_token_store(keep):
    """Begins with a smaller batch, so that only a checkpoint tells the run's place."""
    call("tokenize tiny.diamond --out tokens --set data.files=roses.jsonl")
    stop_midway("run tiny.diamond --out run --set data.batch=3")
    return record_stopped(keep, flags="--change")


def record_imported(keep):
    """Imports a text classifier with random weights, which needs PyTorch."""
    os.environ["HF_HUB_OFFLINE"] = "1"
    import torch
    import transformers

    torch.manual_seed(0)
    sizes = {"dim": 4, "hidden_dim": 4, "n_layers": 2, "n_heads": 1, "vocab_size": 8}
    config = transformers.DistilBertConfig(
        **sizes, max_position_embeddings=6, initializer_range=0.5
    )
    with tempfile.TemporaryDirectory() as theirs:
        transformers.DistilBertForSequenceClassification(config).save_pretrained(theirs)
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_file="words.json")
        tokenizer.save_pretrained(theirs)
        call(f"import {theirs} --to base --classes 2 --length 6")

    def predict():
        predicted = diamond.predict("run", "notes.csv")["probabilities"]
        return {"probabilities": predicted.tolist()}

    return record_stopped(keep, predict)


def record_study(keep):
    """Keeps a finished fit with the tables of its report, and one that was stopped."""
    stop_midway("run tiny.diamond --out stopped")
    stored = call_json("run tiny.diamond --out run")
    keep()
    call("report run --to report.html")
    page = Path("report.html").read_text()
    return {
        "stored": stored,
        "resumed": call_json("run tiny.diamond --out stopped"),
        "cells": re.findall("<[td]d[^>]*>(.*?)</[td]d>", page),
    }


def record_bucket(keep):
    """Keeps each object of a bucket in memory as a file under `objects`."""
    store, command = MemoryStore(), f"run tiny.diamond --out {URL}"
    with (
        tempfile.TemporaryDirectory() as cache,
        mock.patch.dict(os.environ, XDG_CACHE_HOME=cache),
        mock.patch.multiple(
            "diamond.runtime.extensions.buckets.clients",
            connect=lambda *_, **__: store,
            get_endpoint=lambda _: "memory",
            read_clock=lambda *_: time.time(),
        ),
    ):
        call(command)
        stored = describe_run(URL)
        objects = {
            meta["path"]: bytes(store.get(meta["path"]).bytes())
            for meta in store.list().collect()
        }
        call(f"{command} --set train.steps=8")
        resumed = describe_run(URL)
        log = read_log(open_to_read(URL))
    for name, data in objects.items():
        Path("objects", name).parent.mkdir(parents=True, exist_ok=True)
        Path("objects", name).write_bytes(data)
    # The lock is kept, since a released lease is empty.
    keep(ignore=shutil.ignore_patterns(POINTS.name, ".diamond"))
    return {"stored": stored, "resumed": resumed, "log": log}


def record_bucket_rows(keep):
    """Lowers the size of an object, so that a tiny array is cut as a large one is."""
    with mock.patch("diamond.runtime.core.checkpoints.orbax_writer.PIECE_BYTES", 64):
        return record_bucket(keep)


def record_bucket_pieces(keep):
    """Lowers the size of a log's piece, so that a short log is cut as a long one is."""
    with mock.patch("diamond.runtime.extensions.buckets.logs.PIECE_BYTES", 256):
        return record_bucket(keep)


def start(command, prelude="", **pipes):
    words = [sys.executable, "-c", prelude + NAMELESS_COMMAND, *command.split()]
    if PLUGIN.exists():
        words.append(f"--plugin={PLUGIN}")
    return subprocess.Popen(words, stdout=subprocess.PIPE, text=True, **pipes)


def serve(steps, invitations, flags="", is_named=False):
    """Serves to one site for each table, and invites those without an invitation."""
    command = f"serve tiny.diamond --out run --listen {ADDRESS} --format json"
    server = start(f"{command} --set train.steps={steps}", stderr=subprocess.PIPE)
    assert any("listening" in line for line in server.stderr)
    uninvited = range(len(invitations), len([*Path().glob("site?.csv")]))
    invitations += [invite(site, is_named) for site in uninvited]
    sites = [
        start(f"join {word} --yes --out site{i} {flags.format(site=i)}")
        for i, word in enumerate(invitations)
    ]
    if {site.wait() for site in sites} != {0}:
        server.kill()
    return select_result(json.loads(server.communicate()[0]))


def invite(site, is_named=False):
    """Returns an invitation, which is of format 2 if it has the site's name."""
    name = f"--name Clinic{site}" * is_named
    return call(f"invite run --site {site} {name}").strip()


def record_served(keep):
    invitations = []
    stored = serve(4, invitations)
    unused = invite(1)
    keep()
    resumed = serve(8, invitations)
    return {"stored": stored, "resumed": resumed, "used": invitations, "unused": unused}


def record_named_sites(keep, flags):
    """Records a served run with its status and a site's audit, before and after."""
    invitations = []

    def train(steps):
        result = serve(steps, invitations, flags, is_named=True)
        return describe_run("run") | {
            "result": result,
            "site status": call_json("status site0")[0],
            "audit": call_json("audit site0"),
        }

    stored = train(4)
    keep()
    return {"stored": stored, "resumed": train(8), "used": invitations}


def record_stopped_sites(keep, num_sites=2, starts=("",)):
    """Stops a coordinator after its first checkpoint, and then its waiting sites.

    That happens once for each of `starts`, which are further flags of `serve`.
    """
    command = f"serve tiny.diamond --out run --listen {ADDRESS} --hosts {num_sites}"
    invitations = []

    def start_all(flags, prelude=""):
        server = start(f"{command} {flags}", prelude, stderr=subprocess.PIPE)
        assert any("listening" in line for line in server.stderr)
        if not invitations:
            invitations.extend(map(invite, range(num_sites)))
        return server, [
            start(f"join {word} --yes --out site{site}")
            for site, word in enumerate(invitations)
        ]

    for flags in starts:
        server, sites = start_all(flags, STOP_AT_CHECKPOINT)
        _, errors = server.communicate()
        for site in sites:
            site.send_signal(signal.SIGINT)
            site.wait()
        assert server.returncode == 128 + signal.SIGTERM, errors
    stored = {
        "status": call_json("status run")[0],
        "site status": call_json("status site0")[0],
        "audit": call_json("audit site0"),
    }
    if any(Path("run/checkpoints").glob("step-*")):  # Stages have sent a copy.
        stored["weights"] = read_weights("run")
    keep()
    server, sites = start_all("--format json")
    result = select_result(json.loads(server.communicate()[0]))
    assert {site.wait() for site in sites} == {0}
    resumed = describe_run("run") | {"result": result}
    return {"stored": stored, "resumed": resumed, "used": invitations}


def record_language_model(keep, record_training):
    """Imports a language model with two unlike blocks, which needs PyTorch."""
    os.environ["HF_HUB_OFFLINE"] = "1"
    import torch
    import transformers

    torch.manual_seed(0)
    config = transformers.Qwen3Config(
        vocab_size=8,
        hidden_size=6,
        intermediate_size=10,
        num_hidden_layers=2,
        num_attention_heads=1,
        num_key_value_heads=1,
        head_dim=4,
        layer_types=["sliding_attention", "full_attention"],
        use_sliding_window=True,
        sliding_window=3,
        initializer_range=0.5,
    )
    with tempfile.TemporaryDirectory() as theirs:
        transformers.Qwen3ForCausalLM(config).save_pretrained(theirs)
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_file="words.json")
        tokenizer.save_pretrained(theirs)
        call(f"import {theirs} --to base --length 8")
    return record_training(keep)


def record_second_round(keep):
    """Fine-tunes a model from a stand-in for the Hub, and then again on more data."""
    import pytest

    from tests.helpers.stand_in_hub import serve_hub

    command = f"serve tiny.diamond --out run --listen {ADDRESS} --format json"
    invitations = []

    def train(flags=""):
        server = start(f"{command} {flags}", stderr=subprocess.PIPE)
        assert any("listening" in line for line in server.stderr)
        if not invitations:
            invitations.extend(map(invite, range(2)))
        sites = [
            start(f"join {word} --yes --out site{site}")
            for site, word in enumerate(invitations)
        ]
        if {site.wait() for site in sites} != {0}:
            server.kill()
        return select_result(json.loads(server.communicate()[0]))

    with (
        tempfile.TemporaryDirectory() as cache,
        pytest.MonkeyPatch.context() as patches,
        serve_hub(patches, Path(cache)) as hub,
    ):
        hub.publish("owner/tiny", Path("base"))
        train("--set data.files=first.jsonl")
        train("--change")
        stored = describe_run("run") | {
            "site status": call_json("status site0")[0],
            "audit": call_json("audit site0"),
        }
        keep()
        scheme = Path("tiny.diamond")
        scheme.write_text(scheme.read_text().replace("1 epoch", "2 epochs"))
        resumed = {"result": train()} | describe_run("run")
    return {"stored": stored, "resumed": resumed, "used": invitations}


def record_launched(keep):
    """Keeps the checkpoint that the stages of a launched run write together."""

    def train(steps):
        command = "launch tiny.diamond --engine actors --hosts 2 --out run"
        launcher = start(f"{command} --set train.steps={steps} --format json")
        result = select_result(json.loads(launcher.communicate()[0]))
        return describe_run("run") | {"result": result}

    stored = train(4)
    keep()
    return {"stored": stored, "resumed": train(8)}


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
    "misread_text": partial(record_run, steps=8),
    "misread_chats": partial(record_run, steps=8),
    "misread_private": record_stopped,
    "misread_actors": record_launched,
    "misread_stages": record_stopped_sites,
    "misread_replicas": record_stopped_sites,
    "served": record_served,
    "sweep": record_sweep,
    "compare": record_compare,
    "private": record_private,
    "private_files": record_private,
    "private_group": record_private,
    "private_blocks": record_private_blocks,
    "bucket": record_bucket,
    "bucket_rows": record_bucket_rows,
    "bucket_pieces": record_bucket_pieces,
    "masked": partial(record_named_sites, flags="--agreed-by Steward"),
    "private_served": partial(
        record_named_sites, flags="--policy policy{site}.diamond"
    ),
    "private_served_group": partial(
        record_named_sites, flags="--policy policy{site}.diamond"
    ),
    "persons": partial(record_named_sites, flags="--policy policy{site}.diamond"),
    "stages": partial(record_stopped_sites, num_sites=4),
    "stages_lora": record_stopped_sites,
    "stages_quorum": partial(record_stopped_sites, num_sites=4),
    "stages_nf4": partial(record_language_model, record_training=record_stopped_sites),
    "stages_gated": partial(
        record_stopped_sites, starts=("--set data.batch=3", "--change")
    ),
    "replicas_lora": record_stopped_sites,
    "replicas_plugins": record_stopped_sites,
    "second_round": record_second_round,
    "imported_language": partial(record_language_model, record_training=record_stopped),
    "plugins": record_stopped,
    "clients": record_stopped,
    "gossip": record_stopped,
    "choco": record_stopped,
    "own_code": record_stopped,
    "launched": record_launched,
    "queued": record_stopped,
    "scaled": record_stopped,
    "scaled_sweep": record_sweep,
    "experts": record_stopped,
    "noisy": record_stopped,
    "guessed_roles": record_stopped,
    "chats": record_chats,
    "nf4": record_stopped,
    "odd_zero": record_stopped,
    "odd_vocabulary": record_stopped,
    "token_store": record_token_store,
    "imported": record_imported,
    # These come last, since they leave JAX in 64 bits.
    "sums": partial(record_run, steps=4),
    "study": record_study,
}


def record(folder):
    """Works in a copy with a random name, which is the only path that Orbax stores."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        shutil.copytree(folder, ".", dirs_exist_ok=True)
        shutil.copy(POINTS, ".")
        if PLUGIN.exists():
            runpy.run_path(str(PLUGIN))
        expected = RECORDERS[folder.name](
            partial(shutil.copytree, ".", folder, ignore=LEFT_OUT, dirs_exist_ok=True)
        )
    expected["versions"] = {name: metadata.version(name) for name in LIBRARIES}
    (folder / "expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    release = Path(sys.argv[1]).absolute()
    for feature in sys.argv[2:] or [x for x in RECORDERS if (release / x).exists()]:
        record(release / feature)
    pack(release)
