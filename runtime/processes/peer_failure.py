"""Explains errors and aborts that are caused by the loss of another process."""

import atexit
import ctypes
import os
import re
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from diamond.runtime.failures import (
    Failure,
    NativeAbortError,
    PeerLostError,
    SetupError,
)

# Parts of messages of JAX's coordination service, gloo and Orbax about a lost peer.
PEER_ERRORS = (
    "coordination service",
    "CoordinationService",
    "[Gloo]",
    "Gloo ",
    "heartbeat timeout",
    "barrier",
    "Connection closed by peer",
    "Connection reset by peer",
    "Socket closed",
)
# gloo's message if the processes could not connect at all.
UNREACHED = "Gloo context initialization failed"


def as_peer_failure(error: BaseException) -> Failure | None:
    """Converts an error to a `Failure` if another process has caused it.

    Returns None for other errors, and if there is only one process.

    Example:
        >>> as_peer_failure(RuntimeError("no such file"))  # from this process
    """
    if "diamond.runtime.processes.join" not in sys.modules:
        return None
    text = str(error)
    first_line = next(iter(text.strip().splitlines()), type(error).__name__)
    if UNREACHED in text:
        return SetupError(
            "the processes cannot reach each other: choose the network interface with "
            f"--interface NAME ({first_line})"
        )
    if any(message in text for message in PEER_ERRORS):
        return PeerLostError(f"another process was lost: {first_line}")
    return None


# Kept here, since Python would free a handler that only C code refers to.
_handlers: list[object] = []
# Files with the output of native code, if there are several processes.
_logs: list[Path] = []


def report_aborts(
    set_exit_reason: Callable[[str], None], end: Callable[[Failure], object]
) -> None:
    """Reports why native code aborts in one line, instead of a log and a stack trace.

    When a process is lost, JAX aborts the others in C++: no `finally` runs, only the
    handler of SIGABRT. From now on the output of native code goes to a file, which is
    deleted if the process succeeds.

    Args:
        set_exit_reason: Writes a reason for the supervisor. It first gets the name of
            the file, in case the process is killed and no handler runs.
        end: Prints a failure and exits.
    """
    descriptor, name = tempfile.mkstemp(prefix="diamondc-", suffix=".log")
    os.dup2(descriptor, 2)
    os.close(descriptor)
    log = Path(name)
    _logs.append(log)
    atexit.register(log.unlink, missing_ok=True)
    set_exit_reason(f"the log of native code is in {log}")

    def handle(number: int) -> None:
        text = log.read_text(errors="replace")
        failure: Failure = NativeAbortError(f"native code aborted; its log is in {log}")
        if any(message in text for message in PEER_ERRORS):
            # JAX names the process if its heartbeats stopped.
            match = re.search(r"stopped sending heartbeats\):\n(\d+)\n", text)
            peer = f"process {match[1]}" if match else "another process"
            failure = PeerLostError(f"{peer} was lost; the log of JAX is in {log}")
        set_exit_reason(str(failure))
        end(failure)

    handle_aborts(handle)


def report_native_log(code: int, note: Callable[[str], None]) -> None:
    """Prints the name of the file with the output of native code, if a run has failed.

    Args:
        code: The exit code; above 128 the run was stopped, and the file is deleted.
        note: Prints a line.
    """
    for log in _logs:
        if code < 128 and log.exists() and log.stat().st_size:
            note(f"the log of native code is in {log}")
        else:
            log.unlink(missing_ok=True)


def handle_aborts(handle: Callable[[int], object]) -> None:
    """Installs a handler of SIGABRT that also runs if native code aborts.

    Python's own handlers run between two Python instructions, so they would never run.
    """
    handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(handle)
    _handlers.append(handler)
    ctypes.CDLL(None).signal(signal.SIGABRT, handler)


_PR_SET_PDEATHSIG = 1  # from <sys/prctl.h>


def die_with_parent(parent: int) -> None:
    """Makes the Linux kernel kill this process when its parent ends.

    Args:
        parent: The parent's process id. If it has ended already, this process exits.

    Example:
        >>> import subprocess
        >>> module = "diamond.runtime.processes.peer_failure"
        >>> code = f"from {module} import *; die_with_parent(1)"
        >>> subprocess.run([sys.executable, "-c", code]).returncode
        1
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # it ended before the call above
        os._exit(1)
