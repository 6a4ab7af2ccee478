"""A process is lost at each stage of a run, and its peer exits with code 75."""

import contextlib
import signal
import socket
import subprocess
import sys

import pytest

from tests.helpers.launching import environment, scheme_in

pytestmark = pytest.mark.slow

TINY = """\
scheme tiny
model mlp { width = 8; layers = 1 }
data digits { batch = 16 }
train { optimizer = adamw(lr = 1e-2); steps = 2 }
mesh { site = 2 }
replicas over site { }
"""
# The victim runs `diamondc` with one function replaced by its own end.
VICTIM = """\
import signal, sys
from unittest import mock
from diamond.runtime.cli.start import main

function, number = sys.argv.pop(1), int(sys.argv.pop(1))
mock.patch(function, lambda *_, **__: signal.raise_signal(number)).start()
main()
"""
STAGES = {
    "devices": "jax.devices",
    "connection": "jax.stages.Compiled.__call__",
    "compilation": "jax.stages.Lowered.compile",
    "checkpoint": "diamond.runtime.core.checkpoints.orbax_writer.start_write",
    "shutdown": "jax._src.distributed.shutdown",
}


def lose_a_process(
    folder, victim, stage, variables, number=signal.SIGKILL, script=None
):
    """Runs two processes, and returns the exit code and the errors of each.

    They train a scheme, or else run the file `script` as `launch` has them do.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    # Gloo gives up on a connection after 30 s, which must come before JAX's verdict.
    heartbeat = 50 if stage == "connection" else 10
    words = ["run", scheme_in(folder, TINY), "--out", folder / "run"]
    if script:
        words = ["script", script]
    words += ["--coordinator", address, "--num-processes", 2, "--heartbeat", heartbeat]
    starts = [["-m", "diamond.runtime.cli"]] * 2
    starts[victim] = ["-c", VICTIM, STAGES[stage], int(number)]
    with contextlib.ExitStack() as stack:
        processes = []
        for rank, start in enumerate(starts):
            process = subprocess.Popen(
                [sys.executable, *map(str, [*start, *words, "--process-id", rank])],
                env=environment() | {"TMPDIR": str(folder)} | variables,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            processes.append(process)
        errors = [process.communicate(timeout=600)[1] for process in processes]
    return [process.returncode for process in processes], errors


@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("stage", STAGES)
def test_a_lost_peer_gives_75_and_leaves_no_empty_log(tmp_path, stage, victim):
    codes, errors = lose_a_process(tmp_path, victim, stage, {})
    assert (codes[victim], codes[1 - victim]) == (-signal.SIGKILL, 75), errors
    assert all(log.stat().st_size for log in tmp_path.glob("diamondc-*.log"))


SCRIPT = """\
import os, signal

import jax
from jax.experimental import multihost_utils

multihost_utils.sync_global_devices("connected")
if jax.process_index():
    os.kill(os.getpid(), signal.SIGKILL)
multihost_utils.sync_global_devices("lost")
"""


def test_a_script_s_collective_that_loses_its_peer_gives_75(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    codes, errors = lose_a_process(tmp_path, 1, "shutdown", {}, script=script)
    assert codes == [75, -signal.SIGKILL], errors
    assert "another process was lost" in errors[0] and "Traceback" not in errors[0]


@pytest.mark.parametrize(
    "variables", [{"GRPC_VERBOSITY": "NONE"}, {"TF_CPP_MIN_LOG_LEVEL": "5"}], ids=str
)
def test_a_silenced_log_does_not_hide_a_lost_peer(tmp_path, variables):
    """The survivor waits outside any collective, so only JAX's abort can end it."""
    codes, errors = lose_a_process(tmp_path, 1, "compilation", variables)
    assert codes == [75, -signal.SIGKILL], errors
    assert "process 1 was lost" in errors[0]


def test_a_crash_is_a_crash_even_if_the_log_speaks_of_the_coordinator(tmp_path):
    verbose = {"TF_CPP_MIN_LOG_LEVEL": "0"}
    codes, errors = lose_a_process(tmp_path, 1, "compilation", verbose, signal.SIGABRT)
    assert codes == [75, 134], errors
    assert "native code aborted" in errors[1]
