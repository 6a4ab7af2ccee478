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
    (tmp_path / ".python-version").write_text("3.14\n")
    # An interpreter is asked for its version.
    scripts |= {f"python{x}": f"echo {x}" for x in ("3.14", "3.15")}
    scripts["list-pythons"] = "printf '%s\\n' $PYTHONS"
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)

    def run(**variables):
        env = {"PATH": f"{folder}:{os.environ['PATH']}"}
        env["PYTHONS"] = "./python3.15 ./python3.14"
        env |= variables
        return subprocess.run(folder / "run", env=env, capture_output=True, text=True)

    return run


def test_the_gate_also_runs_on_the_newest_python(run_ci, tmp_path):
    done = run_ci()
    assert done.returncode == 0
    assert done.stdout.splitlines()[-3:] == [
        "make test",
        "make test-gate",
        f"make test PYTHON={tmp_path}/.ci/python3.15",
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
    done = run_ci(PYTHONS="./python3.14")
    assert done.returncode
    assert "needs a Python newer than 3.14" in done.stderr
    assert not done.stdout
    done = run_ci(PYTHONS="./python3.14", OTHER_PYTHON="/opt/python3.16")
    assert "make test PYTHON=/opt/python3.16\n" in done.stdout
