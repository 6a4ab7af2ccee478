"""Processes of `launch --engine actors` are killed, and the others go on."""

import os
import random
import signal
import subprocess
import sys
import time

import pytest

from diamond.runtime.actors.journal import read_events
from diamond.runtime.base.storage.run_layout import RunDirectory
from tests.helpers.launching import environment, is_there, scheme_in

DIAMONDC = [sys.executable, "-m", "diamond.runtime.cli"]
SCHEME = """\
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{ optimizer = adamw(lr = 1e-4); steps = 100000; precision = fp64 }}
mesh {{ site = {size} }}
replicas over site {{ {clauses}; compression = int8 }}
"""
LOCAL = "consistency = local(every = 10)"


def kill_and_stop(folder, size, clauses):
    """Kills a member at a random moment, and stops the run when it is replaced."""
    run, file = (
        RunDirectory(folder / "run"),
        scheme_in(folder, SCHEME.format(size=size, clauses=clauses)),
    )
    command = [
        *DIAMONDC,
        "launch",
        str(file),
        "--engine",
        "actors",
        "--hosts",
        str(size),
    ]
    command += ["--out", str(run.path), "--patience", "600"]
    process = subprocess.Popen(
        command, env=environment(), stderr=subprocess.PIPE, text=True
    )

    def wait_for(kind):
        path, deadline = run.path / "events.jsonl", time.monotonic() + 600
        while not path.exists() or f'"{kind}"' not in path.read_text():
            assert process.poll() is None, process.stderr.read()
            assert time.monotonic() < deadline
            time.sleep(0.1)

    def list_members():
        command = ["ps", "-o", "pid=", "--ppid", str(process.pid)]
        return [int(line) for line in subprocess.check_output(command).split()]

    try:
        wait_for("met")
        file.write_text("a newcomer does not read this")
        time.sleep(random.random() / 4)
        os.kill(random.choice(list_members()), signal.SIGKILL)
        wait_for("joined")
        members = list_members()
    finally:
        process.terminate()
    _, errors = process.communicate(timeout=300)
    assert process.returncode == 128 + signal.SIGTERM, errors
    assert "was killed by SIGKILL; restarting" in errors
    assert "checkpoint saved" in errors
    assert len(members) == size and not any(map(is_there, members))
    events = read_events(run)
    kinds = [event["event"] for event in events]
    assert "met" in kinds[kinds.index("lost") : kinds.index("joined")]
    assert run.list_saved_steps() == (max(event.get("step", 0) for event in events),)
    return run


@pytest.mark.slow
def test_a_killed_member_comes_back_and_the_run_can_be_stopped(tmp_path) -> None:
    kill_and_stop(tmp_path, 2, LOCAL)


@pytest.mark.slow
@pytest.mark.parametrize(
    "clauses",
    [f"{LOCAL}; redundancy = quorum(members = 3)", "consistency = asynchronous"],
)
def test_a_run_of_four_processes_is_replayed(tmp_path, clauses) -> None:
    run = kill_and_stop(tmp_path, 4, clauses)

    def replay():
        command = [*DIAMONDC, "replay", str(run.path)]
        return subprocess.run(
            command, env=environment(), capture_output=True, text=True
        )

    result = replay()
    assert result.returncode == 0, result
    for text in ("1 lost, 1 joined", "bit for bit", "within 1e-10 at every step"):
        assert text in result.stdout

    lines = (run.path / "events.jsonl").read_text().splitlines(keepends=True)
    (run.path / "events.jsonl").write_text("".join(lines[:20] + lines[21:]))
    assert "missing or corrupt" in replay().stderr


def test_a_member_that_hangs_ends_itself() -> None:
    code = """if True:
        import threading, types
        from diamond.runtime.actors.transports.interface import WatchdogLink
        WatchdogLink(types.SimpleNamespace(receive=dict), 0.01).receive()
        threading.Event().wait()
    """
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, timeout=300
    )
    assert result.returncode == 1 and b"Timeout" in result.stderr
