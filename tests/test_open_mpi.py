"""Open MPI starts a run: the processes find each other by what it tells them."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from diamond.dsl.load import load_scheme
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.core.checkpoints import CheckpointStore
from tests.helpers.launching import distance, environment, scheme_in, wait_for_step

STEPS = 12
SCHEME = f"""\
scheme tiny
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{ optimizer = adamw(lr = 1e-2); steps = {STEPS} }}
mesh {{ host = 4 }}
replicas over host {{ }}
"""
# What stands for --allow-run-as-root and --oversubscribe.
AS_ROOT = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",  # since version 5
}


@pytest.fixture(scope="module")
def mpirun():
    """Skips where Open MPI is missing: a test installs nothing on the machine."""
    if not shutil.which("mpirun"):
        pytest.skip("needs Open MPI: on Debian, mpirun is in openmpi-bin")


def start(command, folder):
    here = str(Path(sys.executable).parent)
    paths = {"PATH": f"{here}{os.pathsep}{os.environ['PATH']}"}
    return subprocess.Popen(
        command,
        env={**environment(), **AS_ROOT, **paths},
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def started(command, folder):
    """Runs a command of Open MPI to its end."""
    process = start(command, folder)
    output, errors = process.communicate(timeout=600)
    assert process.returncode == 0, errors
    return output


def check(scheme, out, steps=STEPS):
    """Holds a run against that of one process."""
    session = open_session(load_scheme(scheme)[0], scheme.parent)
    run_session(session, out.parent / "one", NoProgress())
    one, other = (
        CheckpointStore(each / "checkpoints").restore(
            steps, session.program.abstract_state
        )
        for each in (out.parent / "one", out)
    )
    assert distance(other.params, one.params) <= 1e-6


@pytest.mark.slow
def test_four_processes_find_each_other(tmp_path, mpirun):
    scheme = scheme_in(tmp_path, SCHEME)
    run = ["mpirun", "-n", "4", "--bind-to", "none", "diamondc", "run", str(scheme)]
    if "(Open MPI) 4" not in started(["mpirun", "--version"], tmp_path):
        run += ["--coordinator", "127.0.0.1:29478"]  # Only version 4 tells the address.
    started([*run, "--out", str(tmp_path / "four")], tmp_path)
    check(scheme, tmp_path / "four")


@pytest.mark.slow
def test_the_printed_template_runs_as_it_is(tmp_path, mpirun):
    scheme = scheme_in(tmp_path, SCHEME)
    (tmp_path / "hosts.txt").write_text("localhost slots=2\n")
    launch = ["diamondc", "launch", scheme.name, "--hosts", "2", "--out", "two"]
    script = started([*launch, "--print", "mpi"], tmp_path)
    started(["bash", "-c", script], tmp_path)
    check(scheme, tmp_path / "two")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "ctrl_c"])
def test_the_template_saves_when_it_is_stopped_and_resumes(tmp_path, mpirun, how):
    endless = SCHEME.replace(f"steps = {STEPS}", "steps = 1_000_000; checkpoint = 25")
    scheme, out = scheme_in(tmp_path, endless), tmp_path / "two"
    (tmp_path / "hosts.txt").write_text("localhost slots=2\n")
    launch = ["diamondc", "launch", scheme.name, "--hosts", "2", "--out", "two"]
    job = ["bash", "-c", started([*launch, "--print", "mpi"], tmp_path)]
    process = start(job, tmp_path)
    wait_for_step(process, out, 25)
    if how == "kill":
        process.terminate()
    else:  # A terminal signals the whole group.
        os.killpg(process.pid, signal.SIGINT)
    _, errors = process.communicate(timeout=600)
    step = CheckpointStore(out / "checkpoints").latest_step()
    assert f"stopped after step {step}; checkpoint saved" in errors
    assert process.returncode == 128 + signal.SIGUSR1
    scheme.write_text(endless.replace("1_000_000", str(step + 5)))
    started(job, tmp_path)
    check(scheme, out, step + 5)
