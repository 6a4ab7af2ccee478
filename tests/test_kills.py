"""A run whose processes are killed again and again ends as if nothing had happened."""

import json
import os
import random
import signal
import time

import pytest

from diamond.runtime.core.checkpoints import CheckpointStore
from tests.helpers.launching import (
    children_of,
    is_there,
    launch,
    same_bits,
    scheme_in,
    state_of,
    wait_for,
)

KILLS, HEARTBEAT, STEPS = 20, 10, 3000
SCHEME = f"""\
scheme tiny
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{ optimizer = adamw(lr = 1e-3); steps = {STEPS}; checkpoint = 20 }}
mesh {{ site = 2; chip = 2 }}
replicas over site {{
  consistency = local(every = 3, outer = nesterov)
  compression = int8(block = 64, feedback = true)
}}
replicas over chip {{ }}
"""


def kill_one(process, out, draw, start):
    """Kills a rank of a start at a random moment; returns how long any rank lived on.

    Half of the moments lie before anything new is saved: while Python starts, the
    processes meet, the program compiles, or the first steps are taken.
    """

    def both():
        ranks = children_of(process)
        return ranks if len(ranks) == 2 else None

    def saved():
        return CheckpointStore(out / "checkpoints").all_steps()[-1:]

    ranks, before = wait_for(both, process), saved()
    early = draw.random() < 0.5
    wait_for(lambda: saved() != before, process, draw.uniform(0, 10) if early else 300)
    time.sleep(draw.uniform(0, 0.5))
    rank = draw.choice(sorted(ranks))
    os.kill(ranks[rank], signal.SIGKILL)
    killed = time.monotonic()
    wait_for(lambda: not any(map(is_there, ranks.values())), process)
    lived = time.monotonic() - killed

    def told():
        path = out / "crash.json"
        crash = json.loads(path.read_text()) if path.exists() else {}
        return crash if crash.get("start") == start else None

    crash = wait_for(told, process)
    assert (crash["rank"], crash["kind"], crash["code"]) == (rank, "signal", 9)
    step = crash["step"] or "no step"
    print(f"start {start}: rank {rank} killed at {step}; all gone after {lived:.2f} s")
    return lived


@pytest.mark.slow
def test_a_rank_is_killed_and_the_state_is_that_of_a_calm_run(tmp_path):
    scheme, out = scheme_in(tmp_path, SCHEME), tmp_path / "killed"
    store = CheckpointStore(out / "checkpoints")
    # The run has no end, so it cannot finish before the kill, however late that comes.
    process = launch(scheme, out, "--restarts=1", "--set=train.steps=10_000_000")
    try:
        wait_for(store.all_steps, process)
        kill_one(process, out, random.Random(0), start=0)
        killed_at = store.all_steps()[-1]
        wait_for(lambda: min(store.all_steps(), default=0) > killed_at + 40, process)
    finally:
        process.terminate()
        _, errors = process.communicate(timeout=900)
    assert "resuming from the checkpoint" in errors
    step = store.all_steps()[-1]
    calm = launch(scheme, tmp_path / "calm", f"--set=train.steps={step}")
    _, errors = calm.communicate(timeout=900)
    assert calm.returncode == 0, errors
    states = (state_of(scheme, run, step) for run in (out, tmp_path / "calm"))
    assert same_bits(*states)


@pytest.mark.slow
@pytest.mark.unsteady  # it bounds how long ranks live on, by the clock
@pytest.mark.sweep(count=1)
def test_ranks_are_killed_at_random_and_the_state_is_that_of_a_calm_run(tmp_path, seed):
    draw = random.Random(seed)
    scheme, out = scheme_in(tmp_path, SCHEME), tmp_path / "killed"
    options = ("--restarts", str(KILLS), "--heartbeat", str(HEARTBEAT))
    began = time.monotonic()
    with (tmp_path / "told").open("w") as told:
        process = launch(scheme, out, *options, stderr=told)
        lived = [kill_one(process, out, draw, start) for start in range(KILLS)]
        process.communicate(timeout=900)
    assert process.returncode == 0, (tmp_path / "told").read_text()[-4000:]
    seconds = time.monotonic() - began
    print(
        f"{KILLS} kills in {seconds:.0f} s; all gone after {max(lived):.2f} s at most"
    )
    assert max(lived) <= HEARTBEAT + 5

    calm = launch(scheme, tmp_path / "calm", "--set", "train.checkpoint=1000")
    _, errors = calm.communicate(timeout=900)
    assert calm.returncode == 0, errors
    states = (state_of(scheme, run, STEPS) for run in (out, tmp_path / "calm"))
    assert same_bits(*states)
