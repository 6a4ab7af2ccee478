"""What `launch` and `run` refuse of options that do not go together, and print."""

import os
import socket
import subprocess
import sys

import pytest

from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.commands.launch import SCHEDULERS
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.failures import SetupError
from diamond.runtime.system.extras import format_extra_command

TEXT = """\
model mlp { width = 8; layers = 1 }
data digits { batch = 32 }
hardware { link host = 10 Gbit/s, 1 ms }
mesh { host = 2 }
replicas over host { }
"""


@pytest.fixture
def called(tmp_path, monkeypatch, capsys):
    """Calls a command on a scheme; returns exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tiny.diamond").write_text(TEXT)

    def call(command, *options):
        code = run_guarded(diamondc, [command, "tiny.diamond", *options])
        return code, *capsys.readouterr()

    return call


def test_the_reference_engine_has_no_copies_that_come_and_go(called):
    code, _, told = called("run", "--engine", "reference", "--resize")
    assert code == 2
    assert "remove --resize" in told


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (("--hosts", "2", "--rejoin", "60"), "add --hosts MIN:MAX"),
        (("--hosts", "4:2"), "MIN is larger than MAX"),
        (("--hosts", "0"), "must be at least 1"),
    ],
)
def test_hosts_that_make_no_sense(called, options, told):
    code, _, errors = called("launch", *options)
    assert code == 2
    assert told in errors


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("--ray auto", "--ray needs --engine actors"),
        ("--spares 0", "--spares needs --engine actors"),
        ("--engine actors --resize", "--resize needs the mesh engine"),
        ("--engine actors --resources GPU=1", "--resources needs --ray"),
        ("--resources CPU=1,GPU", "'GPU' is not of the form NAME=AMOUNT"),
        ("--resources GPU=1.5", "must be an integer"),
        ("--engine actors --ray auto", format_extra_command("ray")),
    ],
)
def test_engines_have_options_of_their_own(called, monkeypatch, options, told):
    monkeypatch.setitem(sys.modules, "ray", None)
    code, _, errors = called("launch", "--hosts", "2", *options.split())
    assert code == 2
    assert told in errors


@pytest.mark.parametrize(
    ("file", "options", "told"),
    [
        ("train.py", ("--hosts", "2", "--resize"), "is only for schemes"),
        ("train.py", ("--hosts", "1:2"), "--hosts MIN:MAX is only for schemes"),
        ("tiny.diamond", ("--hosts", "2", "--", "--lr"), "takes no arguments"),
    ],
)
def test_schemes_and_scripts_have_options_of_their_own(capsys, file, options, told):
    assert run_guarded(diamondc, ["launch", file, *options]) == 2
    assert told in capsys.readouterr().err


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_printed_job_has_the_options_of_the_network(called, scheduler):
    options = ("--interface", "eth9", "--heartbeat", "60", "--print", scheduler)
    code, printed, _ = called("launch", "--hosts", "2", *options)
    words = " ".join(printed.replace('"', "").replace("- ", "").split())
    assert code == 0
    assert "--interface eth9 --heartbeat 60" in words


@pytest.mark.parametrize("option", ["--patience", "--restarts"])
def test_a_printed_job_has_nothing_that_watches(called, option):
    code, _, errors = called("launch", "--hosts", "2", "--print", "slurm", option, "9")
    assert code == 2
    assert f"{option} is only for processes that launch supervises" in errors


def test_a_size_that_the_supervisor_has_set_is_not_warned_of(called, monkeypatch):
    def refuse(*_):
        raise SetupError("far enough")

    monkeypatch.setattr(
        "diamond.runtime.cli.process.die_with_parent", lambda parent: None
    )
    monkeypatch.setattr("diamond.runtime.cli.process.find_cluster", refuse)
    fewer = ("--set", "mesh.host=1")
    assert "warning[D043]" in called("run", *fewer)[2]
    assert called("run", *fewer, "--parent", "1")[2] == "error: far enough\n"
    useless = ("--hosts", "1", "--print", "mpi")
    assert "warning[D043]" in called("launch", *useless, *fewer)[2]


@pytest.mark.parametrize(("is_launched", "code"), [(True, 75), (False, 2)])
def test_a_port_that_is_taken_is_worth_another_start_of_launch(
    scheme, is_launched, code
):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        command = [sys.executable, "-m", "diamond.runtime.cli", "run", str(scheme)]
        command += ["--coordinator", address, "--num-processes", "2"]
        command += ["--process-id", "0"]
        command += ["--parent", str(os.getpid())] if is_launched else []
        done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == code
    subject = f"address {address}" if is_launched else "of this host"
    assert f"{subject} is in use" in done.stderr
    assert ("--coordinator" in done.stderr) == (not is_launched)


def test_only_the_given_options_reach_the_workers(call, scheme):
    given = ("--devices", "1", "--no-overlap")
    code, job, _ = call("launch", scheme, "--hosts", "1", "--print", "slurm", *given)
    assert code == 0
    assert " ".join(given) in job
    assert "--resize" not in job
