import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from diamond.runtime.base.processes.peer_failure import as_peer_failure
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.devices import prepare_devices
from diamond.runtime.failures import PeerLostError, SetupError

JOIN = "diamond.runtime.base.processes.join"
NCCL = "INTERNAL: NCCL operation ncclGroupEnd() failed:"


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("Timeout waiting at barrier 'save': Task 1 heartbeat timeout", PeerLostError),
        (
            "UNKNOWN: [Gloo] Connection closed by peer [127.0.0.1]:9\nmore",
            PeerLostError,
        ),
        (f"{NCCL} remote process exited or there was a network error", PeerLostError),
        (
            f"{NCCL} internal error. Connection closed by remote peer b<7>",
            PeerLostError,
        ),
        ("UNKNOWN: Gloo context initialization failed: refused", SetupError),
    ],
)
def test_the_loss_of_another_process_is_no_bug(text, kind, monkeypatch):
    error = RuntimeError(text)
    monkeypatch.delitem(sys.modules, JOIN, raising=False)
    assert as_peer_failure(error) is None
    monkeypatch.setitem(sys.modules, JOIN, sys)
    failure = as_peer_failure(error)
    assert type(failure) is kind
    assert "\n" not in str(failure)


def test_other_errors_stay_what_they_are(monkeypatch):
    monkeypatch.setitem(sys.modules, JOIN, sys)
    assert as_peer_failure(RuntimeError(f"{NCCL} unhandled cuda error")) is None
    assert as_peer_failure(ValueError("the loss is not finite")) is None
    assert as_peer_failure(TypeError("no rule for optimization_barrier")) is None


@pytest.mark.parametrize(("text", "code"), [("Socket closed", 75), ("no driver", 2)])
def test_a_lost_coordinator_is_not_taken_for_a_missing_device(monkeypatch, text, code):
    def fail(backend=None):
        raise RuntimeError(f"Unable to initialize backend 'cpu': {text}")

    monkeypatch.setattr("jax.devices", fail)
    monkeypatch.setitem(sys.modules, JOIN, sys)
    command = click.Command("run", callback=lambda: prepare_devices(2))
    assert run_guarded(command, []) == code


ABORT = """
import os, sys
from diamond.runtime.cli.guard import exit_with_failure
from diamond.runtime.cli.output import ignore_write_errors
from diamond.runtime.base.processes.peer_failure import report_aborts
sys.stderr = ignore_write_errors(sys.stderr)
report_aborts(lambda words: None, exit_with_failure)
"""
LOST = (
    "F1229 client.h:80] Terminating process because the JAX distributed service "
    "detected fatal errors. absl::Status: UNAVAILABLE: "
)
THROWN = "terminate called after throwing an instance of "


def run_until(action, folder, *arguments, variables=None):
    """Runs `action` in a process that reports its aborts, with its log in `folder`."""
    return subprocess.run(
        [sys.executable, "-c", ABORT + action, *arguments],
        env=os.environ | {"TMPDIR": str(folder)} | (variables or {}),
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    ("log", "code", "told"),
    [
        (LOST + "(stopped sending heartbeats):\n3\n@ 0x7f", 75, "process 3"),
        (LOST + "(stopped sending heartbeats):\n3\n2\nThe", 75, "processes 2 and 3"),
        (LOST + "Socket closed", 75, "another process"),
        (THROWN + "'gloo::IoException'\n  what(): Read error", 75, "another process"),
        ("malloc(): corrupted", 134, "native code aborted"),
        ("I1229 CoordinationService is up\nfree(): invalid", 134, "native code"),
        ("F1229 Check failed: an optimization barrier", 134, "native code"),
    ],
)
def test_an_abort_is_told_in_words_and_its_log_is_kept(tmp_path, log, code, told):
    done = run_until("os.write(2, sys.argv[1].encode()); os.abort()", tmp_path, log)
    assert done.returncode == code
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"error: {told}")
    file = Path(re.search(r"is in (\S+)$", line)[1])
    assert file.read_text() == log


def test_a_peer_may_be_lost_after_the_log_was_deleted(tmp_path):
    """JAX waits for its peers in an exit handler that runs after Diamond's."""
    action = "import atexit; atexit._run_exitfuncs(); os.write(2, %r); os.abort()"
    done = run_until(action % LOST.encode(), tmp_path)
    assert done.returncode == 75
    assert Path(done.stderr.split()[-1]).read_text() == LOST


@pytest.mark.parametrize(
    ("action", "code"),
    [("os.abort()", 134), ("os.kill(os.getpid(), 9)", -9), ("os._exit(143)", 143)],
)
def test_an_empty_log_is_neither_named_nor_left_behind(tmp_path, action, code):
    done = run_until(action, tmp_path)
    assert done.returncode == code
    assert ".log" not in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("verbosity", "level", "expected"),
    [
        ("none", "1", "ERROR"),
        ("", "4", "ERROR"),
        ("DEBUG", "4", "DEBUG"),
        ("", "3", ""),
    ],
)
def test_only_a_silenced_log_is_turned_up(tmp_path, verbosity, level, expected):
    variables = {"GRPC_VERBOSITY": verbosity, "TF_CPP_MIN_LOG_LEVEL": level}
    action = "print(os.environ['GRPC_VERBOSITY'])"
    assert run_until(action, tmp_path, variables=variables).stdout == f"{expected}\n"


SEGFAULT = """
import os, signal, sys
from diamond.runtime.base.processes.peer_failure import report_native_log, report_aborts
report_aborts(print, print)
os.write(2, b"NCCL WARN")
report_native_log(3, print)
sys.stdout.flush()
if sys.argv[1] == "bad":
    os.kill(os.getpid(), signal.SIGSEGV)
"""


@pytest.mark.parametrize("end", ["good", "bad"])
def test_what_native_code_prints_is_kept_at_a_bad_end_without_an_abort(end):
    done = subprocess.run(
        [sys.executable, "-c", SEGFAULT, end], capture_output=True, text=True
    )
    at_start, at_end = done.stdout.splitlines()
    assert at_start == at_end
    log = Path(re.search(r"native log is in (\S+)$", at_end)[1])
    assert log.exists() == (end == "bad")
    if end == "bad":
        assert log.read_text() == "NCCL WARN"
        log.unlink()
