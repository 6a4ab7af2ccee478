"""A run goes on with fewer hosts, and takes them back."""

import json
import os
import re
import signal
import subprocess
import sys

import pytest

from diamond.dsl.load import load_scheme
from diamond.runtime.assembly.session import open_session
from diamond.runtime.checkpoints import CheckpointStore
from tests.helpers.launching import (
    children_of,
    environment,
    launch,
    same_bits,
    scheme_in,
    wait_for_step,
)

# So many checkpoints that a host by itself does not get to the end in a second.
STEPS, CHECKPOINT = 1000, 10
HEAD = f"""\
scheme tiny
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{
  optimizer  = adamw(lr = 1e-3)
  steps      = {STEPS}
  checkpoint = {CHECKPOINT}
}}
mesh {{ host = 2; chip = 2 }}
replicas over chip {{ }}
"""
SCHEMES = {
    "synchronous": "replicas over host { }",
    "local": "replicas over host { consistency = local(every = 5, outer = nesterov)\n"
    "compression = int8(block = 64, feedback = true) }",
}
ELASTIC = ("--hosts", "1:2", "--rejoin", "1")


def ended(process):
    try:
        _, errors = process.communicate(timeout=900)
    except subprocess.TimeoutExpired:
        process.kill()  # and its ranks go with it
        raise
    assert process.returncode == 0, errors
    return errors


def on_one_host(scheme, out, steps):
    command = [sys.executable, "-m", "diamond.runtime.cli", "run", str(scheme)]
    command += ["--out", str(out), "--num-processes", "1", "--resize"]
    command += ["--set", "mesh.host=1", "--set", f"train.steps={steps}"]
    subprocess.run(command, env=environment(), check=True, timeout=900)


def state_of(scheme, out):
    program = open_session(load_scheme(scheme)[0], scheme.parent).program
    return CheckpointStore(out / "checkpoints").restore(STEPS, program.abstract_state)


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEMES)
def test_a_run_goes_on_with_fewer_hosts_and_takes_them_back(tmp_path, name):
    scheme = scheme_in(tmp_path, HEAD + SCHEMES[name])
    out, calm = tmp_path / "elastic", tmp_path / "calm"
    process = launch(scheme, out, *ELASTIC)
    wait_for_step(process, out, CHECKPOINT)
    os.kill(children_of(process)[1], signal.SIGKILL)
    errors = ended(process)
    events = [json.loads(each) for each in (out / "events.jsonl").open()]
    assert [each["hosts"] for each in events] == [[0], [0, 1]]
    assert "restarting 1 of 2 hosts (host = 1) in 1 s" in errors
    assert "continuing with 2 of 2 hosts (host = 2)" in errors

    lost, back = map(
        int, re.findall(r"resuming from the checkpoint of step (\d+)", errors)
    )
    assert lost < back == events[1]["step"] < STEPS
    ended(launch(scheme, calm, "--set", f"train.steps={lost}"))
    on_one_host(scheme, calm, back)
    ended(launch(scheme, calm, *ELASTIC))
    assert same_bits(state_of(scheme, out), state_of(scheme, calm))
