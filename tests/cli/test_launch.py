"""What `launch` and `run` refuse of options that do not go together, and print."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.commands.launch import SCHEDULERS
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.failures import SetupError
from tests.helpers.gpus import pretend_gpus
from tests.helpers.launching import pretend_tpus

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
    code, printed, _ = called("launch", "--hosts", "2", "--patience", "900", *options)
    words = " ".join(printed.replace('"', "").replace("- ", "").split())
    words = words.replace("900.0", "900")
    assert code == 0
    assert "--interface eth9 --heartbeat 60 --patience 900" in words


def test_a_printed_job_has_nothing_that_restarts(called):
    option = "--restarts"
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


@pytest.mark.fast_cases("True")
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


@pytest.mark.parametrize("engine", ["mesh", "actors"])
def test_local_processes_are_refused_on_a_host_with_tpus(called, monkeypatch, engine):
    pretend_tpus(monkeypatch)
    monkeypatch.setattr(subprocess, "Popen", None)  # No process may start.
    code, _, errors = called("launch", "--hosts", "2", "--engine", engine)
    assert code == 2
    assert "2 processes cannot share this host's TPUs" in errors
    assert called("launch", "--hosts", "2", "--print", "slurm")[0] == 0


@pytest.mark.parametrize(
    ("engine", "mesh", "told"),
    [
        ("mesh", "site = 2; chip = 1", "2 processes of one mesh need 2 GPUs"),
        ("actors", "site = 2; chip = 2", "each actor needs 2 GPUs"),
    ],
)
def test_what_one_gpu_cannot_run_starts_no_process(
    called, monkeypatch, engine, mesh, told
):
    Path("tiny.diamond").write_text(f"""
        model mlp {{ width = 8 }}; data digits {{ batch = 8 }}; mesh {{ {mesh} }}
        replicas over site {{ consistency = local(every = 2) }}
        replicas over chip {{ }}
    """)
    pretend_gpus(monkeypatch, 1)
    monkeypatch.setattr(subprocess, "Popen", None)
    code, _, errors = called("launch", "--hosts", "2", "--engine", engine)
    assert code == 2
    assert told in errors


@pytest.mark.parametrize(
    ("given", "share"),
    [
        ({}, 0.9),
        ({"XLA_CLIENT_MEM_FRACTION": ".5"}, 0.5),
        ({"XLA_PYTHON_CLIENT_MEM_FRACTION": ".95"}, 0.95),
    ],
)
def test_a_run_takes_the_memory_that_explain_and_plan_count_on(
    called, monkeypatch, given, share
):
    from jaxlib.xla_client import generate_pjrt_gpu_plugin_options

    from diamond.dsl.load import load_text
    from diamond.runtime.assembly.estimates.calibration import find_machine
    from diamond.runtime.base.targets import describe_fit

    def start_backend(*_, **__):
        raise SetupError(str(generate_pjrt_gpu_plugin_options()["memory_fraction"]))

    for name in ("XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"):
        monkeypatch.setenv(name, given.get(name, ""))
    usable = int(share * 79 * 2**30)
    assert describe_fit("h100", usable, "estimated").startswith("fits")
    assert describe_fit("h100", usable + 1, "estimated").startswith("does not fit")
    scheme, _ = load_text(TEXT.replace("link host", "device = h100; link host"))
    assert find_machine(scheme).memory == usable
    monkeypatch.setattr("diamond.runtime.devices.prepare_devices", start_backend)
    assert called("run")[2] == f"error: {share}\n"


@pytest.mark.slow
def test_a_run_whose_step_hangs_ends_by_itself(scheme, tmp_path):
    plugin = tmp_path / "hang.py"
    plugin.write_text(
        "import threading\n"
        "from diamond.compiler.program.program import Program\n"
        "Program.step = lambda *_: threading.Event().wait()\n"
    )
    command = [sys.executable, "-m", "diamond.runtime.cli", "run", str(scheme)]
    command += ["--plugin", str(plugin), "--patience", "5"]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=tmp_path, timeout=300
    )
    assert done.returncode == 75
    assert "no step has finished for 5 s" in done.stderr
