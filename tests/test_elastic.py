"""A run goes on with fewer hosts, and takes them back."""

import json
import os
import re
import signal
import subprocess
import sys

import pytest

from diamond.runtime.core.checkpoints import CheckpointStore
from tests.helpers.launching import (
    children_of,
    environment,
    launch,
    same_bits,
    scheme_in,
    state_of,
    wait_for,
    wait_for_step,
)

CHECKPOINT = 10
# The run has no end, so a host by itself cannot finish before the other one is back.
HEAD = f"""\
scheme tiny
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{
  optimizer  = adamw(lr = 1e-3)
  steps      = 10_000_000
  checkpoint = {CHECKPOINT}
}}
mesh {{ host = 2; chip = 2 }}
"""
CHIPS = "replicas over chip { }\n"
SCHEMES = {
    "synchronous": CHIPS + "replicas over host { }",
    "zero": "parallelism { zero(stage = 3) over host, chip }",
    "local": CHIPS
    + "replicas over host { consistency = local(every = 5, outer = nesterov)\n"
    "compression = int8(block = 64, feedback = true) }",
}
ELASTIC = ("--hosts", "1:2", "--rejoin", "1")


def ended(process, code=0):
    try:
        _, errors = process.communicate(timeout=900)
    except subprocess.TimeoutExpired:
        process.kill()  # and its ranks go with it
        raise
    assert process.returncode == code, errors
    return errors


def wait_for_events(process, out, count):
    path = out / "events.jsonl"
    assert wait_for(
        lambda: path.exists() and path.read_text().count("\n") >= count, process
    )
    return [json.loads(line) for line in path.read_text().splitlines()]


def on_one_host(scheme, out, steps):
    command = [sys.executable, "-m", "diamond.runtime.cli", "run", str(scheme)]
    command += ["--out", str(out), "--num-processes", "1", "--resize"]
    command += ["--set", "mesh.host=1", "--set", f"train.steps={steps}"]
    subprocess.run(command, env=environment(), check=True, timeout=900)


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEMES)
def test_a_run_goes_on_with_fewer_hosts_and_takes_them_back(tmp_path, name):
    scheme = scheme_in(tmp_path, HEAD + SCHEMES[name])
    out, calm = tmp_path / "elastic", tmp_path / "calm"
    process = launch(scheme, out, *ELASTIC)
    wait_for_step(process, out, CHECKPOINT)
    os.kill(children_of(process)[1], signal.SIGKILL)
    try:
        events = wait_for_events(process, out, count=2)
        wait_for_step(process, out, events[1]["step"] + CHECKPOINT)
    finally:
        process.terminate()
    errors = ended(process, 128 + signal.SIGTERM)
    assert [each["hosts"] for each in events] == [[0], [0, 1]]
    assert "restarting 1 of 2 hosts (host = 1) in 1 s" in errors
    assert "continuing with 2 of 2 hosts (host = 2)" in errors

    lost, back = map(
        int, re.findall(r"resuming from the checkpoint of step (\d+)", errors)
    )
    last = CheckpointStore(out / "checkpoints").latest_step()
    assert lost < back == events[1]["step"] < last
    ended(launch(scheme, calm, "--set", f"train.steps={lost}"))
    on_one_host(scheme, calm, back)
    ended(launch(scheme, calm, *ELASTIC, "--set", f"train.steps={last}"))
    assert same_bits(state_of(scheme, out, last), state_of(scheme, calm, last))
