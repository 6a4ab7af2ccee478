"""Whole runs of members that are meshes themselves, on one machine and on Ray."""

import contextlib
import json
import os
import signal

import jax
import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.checkpoints import CheckpointReader
from tests.helpers.launching import is_there, launch, scheme_in
from tests.helpers.transports import TIMEOUT, list_processes, wait_until

pytestmark = pytest.mark.slow
STEPS = 12
SCHEME = f"""\
model mlp {{ width = 16; layers = 2 }}
data digits {{ batch = 16 }}
train {{ optimizer = adamw(lr = 1e-3); steps = {STEPS} }}
mesh {{ site = 2; host = 2; chip = 2 }}
parallelism {{ zero(stage = 3) over host; tensor over chip }}
replicas over site {{ consistency = local(every = 4, outer = nesterov) }}
"""
ENDLESS = ("--set", "train.steps=1000000")


@pytest.fixture(params=["processes", "ray"])
def start_run(request, tmp_path, monkeypatch):
    """Launches the scheme into `run`, and kills the launcher after the test."""
    engine = ["--engine", "actors"]
    if request.param == "ray":
        # So that `auto` finds no other cluster of this machine.
        monkeypatch.setenv("RAY_ADDRESS", request.getfixturevalue("cluster").address)
        engine += ["--ray", "auto"]

    def start(*options):
        scheme = scheme_in(tmp_path, SCHEME)
        run = stack.enter_context(launch(scheme, tmp_path / "run", *engine, *options))
        stack.callback(run.kill)
        return run

    with contextlib.ExitStack() as stack:
        yield start


def find_members(out):
    words = {"member", str(out)}
    return [pid for pid, command in list_processes().items() if words <= set(command)]


def wait_for_events(run, out, *names):
    """Waits until the log has these events in this order, among others."""

    def has_events():
        assert run.poll() is None, run.stderr.read()
        path = out / "events.jsonl"
        lines = iter(path.read_text().splitlines() if path.exists() else ())
        return all(any(f'"event": "{name}"' in x for x in lines) for name in names)

    wait_until(has_events)


def test_undisturbed_they_end_where_the_mesh_engine_ends(start_run, tmp_path):
    run = start_run("--format", "json")
    printed, errors = run.communicate(timeout=TIMEOUT)
    assert run.returncode == 0, errors
    assert json.loads(printed)["steps"] == STEPS
    assert ("Ray opens" in errors) == ("--ray" in run.args)
    session = open_session(load_text(SCHEME)[0], tmp_path)
    program = session.program
    state = program.init(jax.random.key(session.scheme.train.seed))
    for step in range(STEPS):
        state, _ = program.step(state, session.data.batch_at(step))
    reader = CheckpointReader(tmp_path / "run" / "checkpoints")
    saved = reader.restore(STEPS, program.abstract_state)
    both = (jax.tree.leaves(program.params(each)) for each in (saved, state))
    for ours, expected in zip(*both, strict=True):
        np.testing.assert_allclose(ours, expected, atol=1e-6)


def test_a_killed_one_is_replaced_and_the_run_can_be_stopped(start_run, tmp_path):
    run, out = start_run(*ENDLESS), tmp_path / "run"
    wait_for_events(run, out, "met")
    victim, survivor = find_members(out)
    os.kill(victim, signal.SIGKILL)
    wait_for_events(run, out, "lost", "joined", "met", "met")
    assert is_there(survivor) and not is_there(victim)
    run.terminate()
    _, errors = run.communicate(timeout=TIMEOUT)
    assert run.returncode == 128 + signal.SIGTERM, errors
    assert "was killed by SIGKILL; restarting" in errors
    assert CheckpointReader(out / "checkpoints").latest_step()
    wait_until(lambda: not find_members(out))


def test_none_outlives_a_launcher_that_is_killed(start_run, tmp_path):
    run, out = start_run(*ENDLESS), tmp_path / "run"
    wait_until(lambda: len(find_members(out)) == 2)
    run.kill()
    wait_until(lambda: not find_members(out))
