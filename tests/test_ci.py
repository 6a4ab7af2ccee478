"""`.ci/run` takes the same steps every time, and fails if any of them does."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

CI = Path(__file__).parents[1] / ".ci"
STEP = 'step="${0##*/} $*"; echo "$step"; [ "$step" != "$FAILING" ]'
TOOLS = ("chromium", "mpirun", "nvim", "weed")


@pytest.fixture
def run_ci(tmp_path):
    """Returns a function that runs the scripts with steps that only print a line."""
    folder = tmp_path / ".ci"
    folder.mkdir()
    for name in ("run", "other-python", "tools"):
        shutil.copy(CI / name, folder)
    scripts = dict.fromkeys(("make", "installed", *TOOLS), STEP)
    # An interpreter is asked which end of JAX's range it gets.
    scripts["python3"] = "echo $SIDE"
    scripts["python3.11"] = "echo old"
    scripts["python3.12"] = scripts["python3.13"] = "echo new"
    scripts["list-pythons"] = "printf '%s\\n' $PYTHONS"
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)

    def run(**variables):
        env = {"PATH": f"{folder}:{os.environ['PATH']}", "SIDE": "old"}
        env["PYTHONS"] = "./python3.13 ./python3.12 ./python3.11"
        env |= variables
        return subprocess.run(folder / "run", env=env, capture_output=True, text=True)

    return run


@pytest.mark.parametrize(("side", "other"), [("old", "3.12"), ("new", "3.11")])
def test_the_gate_runs_on_both_ends_of_jax(run_ci, tmp_path, side, other):
    done = run_ci(SIDE=side)
    assert done.returncode == 0
    assert done.stdout.splitlines()[-5:] == [
        "make test",
        "make test-merge",
        "make test-sample",
        f"make test-jax PYTHON={tmp_path}/.ci/python{other}",
        "make test-changed",
    ]


def test_each_step_can_fail_the_run(run_ci):
    steps = run_ci().stdout.splitlines()
    assert len(steps) > 5
    assert [step for step in steps if not run_ci(FAILING=step).returncode] == []


def test_a_slow_machine_takes_the_same_steps(run_ci):
    # Bash counts on from this variable.
    early, late = (run_ci(SECONDS=seconds).stdout for seconds in ("0", "9000"))
    assert sorted(early.splitlines()) == sorted(late.splitlines())


def test_a_missing_python_is_named_and_a_variable_can_give_it(run_ci):
    done = run_ci(PYTHONS="./python3.11")
    assert done.returncode
    assert "need Python 3.12 or newer" in done.stderr
    assert not done.stdout
    done = run_ci(PYTHONS="./python3.11", OTHER_PYTHON="/opt/python3.14")
    assert "make test-jax PYTHON=/opt/python3.14\n" in done.stdout
