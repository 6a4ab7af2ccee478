import re
import subprocess
import sys
from pathlib import Path

import pytest

from diamond.runtime.failures import PeerLostError, SetupError
from diamond.runtime.processes.peer_failure import as_peer_failure

JOIN = "diamond.runtime.processes.join"


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("Timeout waiting at barrier 'save': Task 1 heartbeat timeout", PeerLostError),
        (
            "UNKNOWN: [Gloo] Connection closed by peer [127.0.0.1]:9\nmore",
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
    assert as_peer_failure(ValueError("the loss is not finite")) is None


ABORT = """
import os, sys
from diamond.runtime.cli.guard import exit_with_failure
from diamond.runtime.cli.output import ignore_write_errors
from diamond.runtime.processes.peer_failure import report_aborts
sys.stderr = ignore_write_errors(sys.stderr)
report_aborts(lambda words: None, exit_with_failure)
os.write(2, sys.argv[1].encode())
os.abort()
"""


@pytest.mark.parametrize(
    ("log", "code", "told"),
    [
        (
            "CoordinationService: (stopped sending heartbeats):\n3\n@ 0x7f",
            75,
            "process 3",
        ),
        (
            "F1217 client.h] JAX: CoordinationService/PollForError",
            75,
            "another process",
        ),
        ("malloc(): corrupted", 134, "native code aborted"),
    ],
)
def test_an_abort_is_told_in_words_and_its_log_is_kept(log, code, told):
    done = subprocess.run(
        [sys.executable, "-c", ABORT, log], capture_output=True, text=True
    )
    assert done.returncode == code
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"error: {told}")
    file = Path(re.search(r"is in (\S+)$", line)[1])
    assert file.read_text() == log
    file.unlink()


SEGFAULT = """
import os, signal, sys
from diamond.runtime.processes.peer_failure import report_native_log, report_aborts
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
