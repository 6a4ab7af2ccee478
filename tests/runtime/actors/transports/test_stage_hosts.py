"""Whole runs of stages that are processes, on one machine and on Ray."""

import json
import os
import signal
from collections import Counter

import pytest
from click.testing import CliRunner

from diamond.runtime.actors.journal import read_events
from diamond.runtime.actors.messages import Message, encode_message
from diamond.runtime.actors.transports.interface import ListenerTransport
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.cli.commands.launch import launch as command
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.failures import SetupError
from tests.helpers.islands import fp64 as fp64
from tests.helpers.launching import is_there, launch, same_bits
from tests.helpers.stages import simulate, write_scheme
from tests.helpers.transports import TIMEOUT
from tests.runtime.actors.transports.test_mesh_islands import (
    find_members,
    wait_for_events,
)

SITES = {"mesh": "site = 2; stage = 2", "more": "replicas over site { }"}
PROXIMAL = {
    "mesh": "site = 2; stage = 2",
    "train": "clip = 1.0",
    "more": """replicas over site {
        consistency = local(every = 2, correction = proximal(mu = 1.0))
    }""",
}
INTERLEAVED = {"layers": 4, "pipeline": "schedule = interleaved, chunks = 2"}


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["processes", "ray"])
def test_a_killed_stage_returns_and_the_other_stays(
    transport, request, tmp_path, monkeypatch
):
    options = ["--engine", "actors", "--format", "json"]
    if transport == "ray":
        monkeypatch.setenv("RAY_ADDRESS", request.getfixturevalue("cluster").address)
        options += ["--ray", "auto"]
    file, out = tmp_path / "stages.diamond", tmp_path / "run"
    file.write_text(write_scheme(tmp_path, train="checkpoint = 20", steps=120))
    with launch(file, out, *options) as run:
        try:
            wait_for_events(run, out, "saved")
            victim, survivor = find_members(out)
            os.kill(victim, signal.SIGKILL)
            wait_for_events(run, out, "lost", "assigned")
            assert is_there(survivor)
            printed, errors = run.communicate(timeout=TIMEOUT)
        finally:
            run.kill()
    assert run.returncode == 0, errors
    result = json.loads(printed)
    assert (result["steps"], result["lost_members"]) == (120, 1)
    assert errors.count(" compiles stage ") == 3
    assert CheckpointReader(out / "checkpoints").latest_step() == 120
    lines = (out / "metrics.jsonl").read_text().splitlines()
    sent = [x["sent_bytes"]["stage"] for x in map(json.loads, lines) if "loss" in x]
    # A step sends 8 x 8 x 8 values in fp64 each way, and so does each repeated step.
    assert result["wire_bytes_per_step"] == {"stage": 4096}
    assert sent[0] == 10 * 4096


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("transport", "fate"), [("processes", "SIGSTOP"), ("ray", "SIGKILL")]
)
def test_direct_routes_spare_the_launcher_and_keep_the_bits_despite_a_loss(
    transport, fate, request, tmp_path, monkeypatch
):
    settings = {"layers": 3, "mesh": "stage = 3", "model": "tied = true", "batch": 96}
    text = write_scheme(
        tmp_path,
        train="clip = 0.5; checkpoint = 10",
        steps=20,
        microbatches=3,
        **settings,
    )
    file, out = tmp_path / "stages.diamond", tmp_path / "run"
    file.write_text(text)
    options = ["--engine", "actors", "--hosts", "3", "--heartbeat", "30"]
    if transport == "ray":
        options += ["--ray", request.getfixturevalue("cluster").address]
    carried, counts = Counter(), Counter()
    send, receive = ListenerTransport.send, ListenerTransport.receive

    def count(message):
        carried[message.kind] += sum(map(len, encode_message(message)))
        counts[message.kind] += 1

    def send_and_count(self, member, message):
        count(message)
        send(self, member, message)

    def receive_and_count(self, timeout):
        match delivery := receive(self, timeout):
            case _, Message() as message:
                count(message)
                if message.kind == "passed" and counts["passed"] == 12:
                    os.kill(find_members(out)[1], getattr(signal, fate))
        return delivery

    monkeypatch.setattr(ListenerTransport, "send", send_and_count)
    monkeypatch.setattr(ListenerTransport, "receive", receive_and_count)
    arguments = [str(file), "--out", str(out), *options]
    result = CliRunner().invoke(command, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    events = read_events(RunDirectory(out))
    assert [x["step"] for x in events if x["event"] == "begun"] == [0, 10]
    posted = [x["posted"]["stage"] for x in events if x["event"] == "met"]
    # That is all that the launcher receives and sends, with headers and the recovery.
    assert carried.total() < 0.05 * sum(posted)

    relayed = simulate(text, tmp_path, tmp_path / "relayed")
    saved = CheckpointReader(out / "checkpoints").load_arrays(20, ("",))
    assert same_bits(saved, relayed.load_last())
    # Two boundaries and the tied embedding are crossed both ways, and each of the three
    # stages sends two others its share of the norm.
    embedding = saved["params/embed"].nbytes
    assert posted[:10] == [4 * 96 * 8 * 8 * 8 + 2 * embedding + 6 * 8] * 10


@pytest.mark.slow
def test_the_launcher_says_that_other_microbatches_move_a_codecs_rounding(tmp_path):
    text = write_scheme(tmp_path, pipeline="compression = rotated", steps=1)
    file, out = tmp_path / "stages.diamond", tmp_path / "run"
    for microbatches in (2, 4):
        file.write_text(text.replace("batches = 2", f"batches = {microbatches}"))
        with launch(file, out, "--engine", "actors") as run:
            _, errors = run.communicate(timeout=TIMEOUT)
        assert run.returncode == 0, errors
        assert ("its rounding moves" in errors) == (microbatches == 4)


@pytest.mark.parametrize(
    ("settings", "hosts", "words"),
    [
        ({}, "3", "each stage needs one host, so pass --hosts 2"),
        (SITES, "3", "the mesh has site = 2, stage = 2: .* pass --hosts 4, or 2"),
        (PROXIMAL, "4", "`clip` beside a drift `correction` with stages"),
        ({}, "1:2", "a pipeline needs all its stages"),
        (
            INTERLEAVED,
            "2",
            "`schedule = interleaved` with stages on hosts of their own",
        ),
    ],
)
def test_the_launcher_refuses_before_it_starts_anything(
    settings, hosts, words, tmp_path
):
    (file := tmp_path / "stages.diamond").write_text(write_scheme(tmp_path, **settings))
    arguments = [
        str(file),
        "--engine",
        "actors",
        "--hosts",
        hosts,
        "--out",
        str(tmp_path / "run"),
    ]
    with pytest.raises(SetupError, match=words):
        CliRunner().invoke(command, arguments, catch_exceptions=False)
    assert not (tmp_path / "run").exists()
