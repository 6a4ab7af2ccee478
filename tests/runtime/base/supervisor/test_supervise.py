"""The supervisor over processes that are stubs: who is named, and that none is left."""

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pytest

from diamond.runtime.base.processes.elastic import ElasticMesh
from diamond.runtime.base.storage.lock import RESTART_LOCK, find_owner
from diamond.runtime.base.supervisor import ElasticConfig, LaunchConfig, supervise
from diamond.runtime.base.supervisor.supervise import Backoff
from diamond.runtime.base.supervisor.watch import WorkerMonitor
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.failures import ChildExitError, RunError, RunInterruptedError
from tests.helpers.launching import is_there

pytestmark = pytest.mark.skipif(
    not Path("/proc/self").exists(), reason="needs Linux: processes are read in /proc"
)

STUB = [sys.executable, "-m", "tests.runtime.base.supervisor.stub"]
ROOT = Path(__file__).parents[4]
PARENT = """
import sys
from pathlib import Path
from diamond.runtime.base.supervisor import LaunchConfig, supervise
command = [sys.executable, "-m", "tests.runtime.base.supervisor.stub"]
supervise(LaunchConfig(command, 2, 1, Path(sys.argv[1]), "lo", 30, None, 3))
"""


@pytest.fixture
def starts(tmp_path, monkeypatch):
    folder = tmp_path / "starts"
    folder.mkdir()
    monkeypatch.setenv("STARTS", str(folder))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    return folder


def launched(
    tmp_path, *, restarts=3, heartbeat=30, patience=None, hosts=2, elastic=None
):
    run = tmp_path / "run"
    supervise(
        LaunchConfig(STUB, hosts, 1, run, "lo", heartbeat, patience, restarts, elastic)
    )


def crash_of(tmp_path):
    return json.loads((tmp_path / "run" / "crash.json").read_text())


def none_is_left(starts, number):
    pids = [int(path.read_text()) for path in starts.glob("[0-9]*")]
    assert len(pids) == number
    deadline = time.monotonic() + 10
    while any(map(is_there, pids)):
        assert time.monotonic() < deadline, pids
        time.sleep(0.05)


def test_all_end_well(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "well well")
    launched(tmp_path)
    none_is_left(starts, 2)
    assert not (tmp_path / "run").exists()


def test_one_process_is_watched_too(tmp_path, starts, monkeypatch, capfd):
    monkeypatch.setenv("STUB", "SIGKILL")
    CheckpointStore(tmp_path / "run" / "checkpoints").save(1, {"a": np.ones(1)}, {})
    launched(tmp_path, hosts=1)
    assert "in 1 s from the last checkpoint" in capfd.readouterr().err
    none_is_left(starts, 2)
    assert crash_of(tmp_path)["rank"] == 0


def test_one_is_killed_and_all_start_again(tmp_path, starts, monkeypatch, capfd):
    monkeypatch.setenv("STUB", "well SIGKILL")
    owners = []

    def wait(*_):
        owners.append(find_owner(tmp_path / "run", RESTART_LOCK))
        return 1.0

    monkeypatch.setattr(Backoff, "record_failure", wait)
    launched(tmp_path)
    assert [owner["pid"] for owner in owners] == [os.getpid()]
    assert find_owner(tmp_path / "run", RESTART_LOCK) is None
    none_is_left(starts, 4)
    crash = crash_of(tmp_path)
    assert crash["cause"] == "rank 1 was killed by SIGKILL after step 1"
    assert (crash["rank"], crash["step"], crash["restarts_left"]) == (1, 1, 3)
    assert "restarting all in 1 s from the beginning" in capfd.readouterr().err


def test_a_report_that_cannot_be_written_ends_nothing(
    tmp_path, starts, monkeypatch, capfd
):
    (tmp_path / "notes").write_text("precious")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "crash.json").symlink_to(tmp_path / "notes")
    monkeypatch.setenv("STUB", "well SIGKILL")
    launched(tmp_path)
    none_is_left(starts, 4)
    assert "crash.json could not be written: is a link or" in capfd.readouterr().err
    assert (tmp_path / "notes").read_text() == "precious"


def events_of(tmp_path):
    lines = (tmp_path / "run" / "events.jsonl").read_text().splitlines()
    return [(each["before"], each["hosts"]) for each in map(json.loads, lines)]


def test_fewer_go_on_and_the_lost_one_is_taken_back(
    tmp_path, starts, monkeypatch, capfd
):
    monkeypatch.setenv("STUB", "paced SIGKILL")
    mesh = ElasticMesh("host", {1: 2, 2: 4})
    launched(tmp_path, elastic=ElasticConfig(mesh, rejoin_seconds=0.5))
    none_is_left(starts, 5)
    assert events_of(tmp_path) == [([0, 1], [0]), ([0], [0, 1])]
    told = capfd.readouterr().err
    assert "restarting 1 of 2 hosts (host = 2) in 1 s" in told
    assert "stopping, to try the lost hosts again\n" in told
    assert "continuing with 2 of 2 hosts (host = 4)" in told
    assert crash_of(tmp_path)["restarts_left"] == 3


def test_a_host_that_comes_back_broken_is_lost_again(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "paced back2")
    pauses, watch = [], WorkerMonitor.watch

    def record_pause(monitor, pause_after):
        pauses.append(pause_after)
        return watch(monitor, pause_after)

    monkeypatch.setattr(WorkerMonitor, "watch", record_pause)
    monkeypatch.setattr(Backoff, "record_failure", lambda *_: 0.0)
    elastic = ElasticConfig(ElasticMesh("host", {1: 1, 2: 2}), rejoin_seconds=0.5)
    launched(tmp_path, elastic=elastic)
    assert events_of(tmp_path) == [([0, 1], [0]), ([0], [0, 1]), ([0, 1], [0])]
    assert crash_of(tmp_path)["cause"].startswith("rank 1 ended with exit code 2")
    # Hosts are tried again only while a restart is left. The two losses have cost two
    # of the three, and the pause between them none.
    assert pauses[-1] < math.inf


def test_none_is_taken_back_whose_loss_would_end_the_run(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "SIGKILL well")
    mesh = ElasticMesh("host", {1: 1, 2: 2})
    launched(tmp_path, restarts=1, elastic=ElasticConfig(mesh, rejoin_seconds=0.01))
    none_is_left(starts, 3)
    assert events_of(tmp_path) == [([0, 1], [1])]
    assert (tmp_path / "accelerators-0-1").read_text() == "1"  # those of host 1


def test_restarts_are_used_up(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "waits 70")
    with pytest.raises(
        RunError, match=r"code 70 after step 1: it was told 70; no restart"
    ):
        launched(tmp_path, restarts=1)
    none_is_left(starts, 4)
    assert crash_of(tmp_path)["start"] == 1


@pytest.mark.parametrize("code", [1, 2, 3])
def test_what_would_end_the_same_way_is_not_tried_again(
    tmp_path, starts, monkeypatch, code
):
    monkeypatch.setenv("STUB", f"waits {code}")
    with pytest.raises(ChildExitError) as ended:
        launched(tmp_path)
    assert ended.value.exit_code == code
    none_is_left(starts, 2)
    assert (tmp_path / "run" / "crash.json").exists() == (code == 3)


def test_one_that_is_asked_to_stop_ends_the_run(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "143 143")
    with pytest.raises(ChildExitError) as ended:
        launched(tmp_path)
    assert ended.value.exit_code == 143
    assert "it was told" not in str(ended.value)  # the process has printed it already
    none_is_left(starts, 2)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("words", "failure"),
    [
        ("asked143 asked143", RunInterruptedError),
        ("asked143 asked3", ChildExitError),
        ("asked0 asked0", None),
    ],
)
def test_a_signal_is_passed_on(tmp_path, starts, monkeypatch, words, failure):
    monkeypatch.setenv("STUB", words)
    threading.Thread(target=terminate_when_ready, args=[starts], daemon=True).start()
    expected = pytest.raises(failure) if failure else contextlib.nullcontext()
    with expected:
        launched(tmp_path)
    none_is_left(starts, 2)


def terminate_when_ready(starts):
    """Sends SIGTERM to the supervisor once all its workers are ready."""
    while len(list(starts.glob("ready-*"))) < 2:
        time.sleep(0.02)
    os.kill(os.getpid(), signal.SIGTERM)


def test_one_that_freezes_is_named(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "well SIGSTOP")
    launched(tmp_path, heartbeat=3)
    none_is_left(starts, 4)
    crash = crash_of(tmp_path)
    assert (crash["rank"], crash["kind"]) == (1, "frozen")


def test_steps_that_do_not_move_are_noticed(tmp_path, starts, monkeypatch):
    monkeypatch.setenv("STUB", "waits waits")
    with pytest.raises(RunError, match="took no step for 2 s after step 1"):
        launched(tmp_path, restarts=0, patience=2)
    none_is_left(starts, 2)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_none_outlives_its_parent(tmp_path, starts, monkeypatch, number):
    monkeypatch.setenv("STUB", "waits waits")
    command = [sys.executable, "-c", PARENT, str(tmp_path / "run")]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.DEVNULL) as parent:
        deadline = time.monotonic() + 30
        while len([p for p in starts.iterdir() if p.read_text()]) < 2:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        os.kill(parent.pid, number)
        parent.wait(timeout=30)
    none_is_left(starts, 2)
