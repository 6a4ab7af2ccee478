import fcntl
import json
import os
import signal
import stat
import subprocess
import sys
import time

import pytest

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.lock import LEASE_SECONDS, hold_lock
from diamond.runtime.failures import SetupError

HOLD = """
import sys, time
from pathlib import Path
from diamond.runtime.base.storage.lock import hold_lock
with hold_lock(Path(sys.argv[1])):
    print("held", flush=True)
    time.sleep(60)
"""


def holder(folder):
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(folder)], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout.readline() == "held\n"
    return process


def test_a_second_starter_is_refused_and_told_the_owner(tmp_path):
    process = holder(tmp_path)
    try:
        with pytest.raises(SetupError) as error, hold_lock(tmp_path):
            pass
        assert error.value.exit_code == 2
        assert f"process {process.pid} on {os.uname().nodename}" in str(error.value)
    finally:
        process.kill()
        process.wait()


def test_the_lock_of_a_killed_process_is_taken_over(tmp_path):
    process = holder(tmp_path)
    process.send_signal(signal.SIGKILL)
    process.wait()
    with hold_lock(tmp_path):
        assert json.loads((tmp_path / "run.lock").read_text())["pid"] == os.getpid()


def test_a_lock_can_be_taken_again_after_it_was_given_back(tmp_path):
    for _ in range(2):
        with hold_lock(tmp_path):
            pass
    assert (tmp_path / "run.lock").read_text() == ""


def write_foreign_lock(folder, age):
    path = folder / "run.lock"
    owner = {"host": "elsewhere", "pid": 7, "started": "2026-01-01"}
    path.write_text(json.dumps(owner))
    moment = time.time() - age
    os.utime(path, (moment, moment))


def test_a_fresh_lock_of_another_host_is_respected(tmp_path):
    write_foreign_lock(tmp_path, age=LEASE_SECONDS / 2)
    with pytest.raises(SetupError, match="process 7 on elsewhere"):
        hold_lock(tmp_path).__enter__()


def test_an_old_lock_of_another_host_is_taken_over(tmp_path):
    write_foreign_lock(tmp_path, age=LEASE_SECONDS + 1)
    with hold_lock(tmp_path):
        assert "elsewhere" not in (tmp_path / "run.lock").read_text()


def test_a_clock_that_is_off_takes_no_fresh_lock(tmp_path, monkeypatch):
    (tmp_path / "run.lock").write_text('{"host": "elsewhere", "pid": 1}')
    true_time = time.time
    monkeypatch.setattr(time, "time", lambda: true_time() + 600)
    with pytest.raises(SetupError, match="in use"), hold_lock(tmp_path):
        pass


def test_exactly_one_of_many_starters_proceeds(tmp_path):
    starts = [
        subprocess.Popen(
            [sys.executable, "-c", HOLD, str(tmp_path)],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        for _ in range(4)
    ]
    deadline = time.monotonic() + 60
    while sum(process.poll() is None for process in starts) > 1:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    for process in starts:
        process.kill()
    outputs = [process.communicate()[0] for process in starts]
    assert sorted(outputs) == ["", "", "", "held\n"]


def test_a_backup_by_hard_links_neither_blocks_nor_changes(tmp_path):
    run, backup = tmp_path / "run.lock", tmp_path / "backup"
    run.write_text("{}")
    for name in ("backup", "older backup"):
        os.link(run, tmp_path / name)
    with hold_lock(tmp_path):
        assert str(os.getpid()) in run.read_text()
        with pytest.raises(SetupError, match=f"process {os.getpid()}"):
            hold_lock(tmp_path).__enter__()
    assert backup.read_text() == "{}"


def test_a_backup_of_a_run_that_goes_on_does_not_free_its_folder(tmp_path):
    with hold_lock(tmp_path):
        os.link(tmp_path / "run.lock", tmp_path / "backup")
        with pytest.raises(SetupError, match=f"process {os.getpid()}"):
            hold_lock(tmp_path).__enter__()
        assert (tmp_path / "run.lock").samefile(tmp_path / "backup")


def test_a_lock_that_was_replaced_meanwhile_is_not_held(tmp_path, monkeypatch):
    """Another start replaces the file between its opening and the lock on it."""
    taken, replaced = fcntl.flock, []

    def late(descriptor, operation):
        if not replaced and stat.S_ISREG(os.fstat(descriptor).st_mode):
            replaced.append(files.write_atomic(tmp_path, "run.lock", b""))
        taken(descriptor, operation)

    monkeypatch.setattr("fcntl.flock", late)
    with hold_lock(tmp_path), pytest.raises(SetupError, match="in use"):
        hold_lock(tmp_path).__enter__()
