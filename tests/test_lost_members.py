"""Processes of `launch --engine actors` are killed, and the others go on."""

import json
import os
import signal
import subprocess
import sys
import time

from tests.helpers.launching import environment, is_there, scheme_in

SCHEME = """\
scheme tiny
model mlp { width = 8; layers = 1 }
data digits { batch = 16 }
train { optimizer = adamw(lr = 1e-3); steps = 100000 }
mesh { site = 2 }
replicas over site { consistency = local(every = 10); compression = int8 }
"""


def read_events(out):
    path = out / "events.jsonl"
    text = path.read_text() if path.exists() else ""
    lines = [json.loads(line) for line in text.splitlines() if line.endswith("}")]
    return [line for line in lines if "event" in line]


def wait_for(found, process):
    deadline = time.monotonic() + 120
    while not (value := found()):
        assert process.poll() is None, process.stderr.read()
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return value


def find_members(process):
    """Returns the processes of members, with the newest last."""
    text = subprocess.run(
        ["ps", "-o", "pid=", "--ppid", str(process.pid), "--sort", "start_time"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    return [int(line) for line in text.split()]


def test_a_killed_member_comes_back_and_the_run_can_be_stopped(tmp_path) -> None:
    out = tmp_path / "run"
    command = [sys.executable, "-m", "diamond.runtime.cli", "launch"]
    command += [str(scheme_in(tmp_path, SCHEME)), "--engine", "actors"]
    process = subprocess.Popen(
        [*command, "--hosts", "2", "--out", str(out)],
        env=environment(),
        stderr=subprocess.PIPE,
        text=True,
    )

    def has(event):
        return any(each["event"] == event for each in read_events(out))

    wait_for(lambda: has("met"), process)
    members = find_members(process)
    os.kill(members[0], signal.SIGKILL)
    wait_for(lambda: has("joined"), process)
    process.terminate()
    _, errors = process.communicate(timeout=100)
    assert process.returncode == 128 + signal.SIGTERM, errors
    assert "was killed by SIGKILL; another one starts" in errors
    assert "all is saved" in errors
    assert not any(map(is_there, members))
    events = read_events(out)
    lost, joined = (
        next(i for i, each in enumerate(events) if each["event"] == event)
        for event in ("lost", "joined")
    )
    assert any(event["event"] == "met" for event in events[lost:joined])
    [manifest] = out.glob("checkpoints/step-*/MANIFEST.json")
    assert json.loads(manifest.read_text())["step"] == events[-2]["step"] > 0
