"""Turns the symptoms of a lost peer process into readable errors.

When one process of a run dies, the survivors either get a generic exception from a
collective or are aborted by JAX's C++ runtime. `as_peer_failure` recognizes the first
case and `report_aborts` the second. Both produce a `PeerLostError`, whose exit code
tells the supervisor that the survivor was not the cause.
"""

import ctypes
import os
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from diamond.runtime.base.system import native_log
from diamond.runtime.failures import (
    Failure,
    NativeAbortError,
    PeerLostError,
    SetupError,
)

# JAX, Gloo, NCCL and Orbax have no exception type for a lost peer, so we match text.
PEER_LOSS_MARKERS = (
    "coordination service",
    "CoordinationService",
    "[Gloo]",
    "Gloo ",
    "heartbeat timeout",
    " barrier",  # The space keeps out JAX's operation `optimization_barrier`.
    "Connection closed by peer",
    "Connection reset by peer",
    "Socket closed",
    # XLA begins each of NCCL's errors with "NCCL operation", even a local one.
    "remote process exited or there was a network error",
    "Connection closed by remote peer",
)
# Reported by Gloo, the CPU collectives library, if the processes never connected.
GLOO_INIT_ERROR = "Gloo context initialization failed"
# Native code writes these only as it aborts: JAX when a process stops answering, and
# C++ when nothing catches Gloo's error for a broken connection. The markers above would
# not do for a log, whose harmless lines contain them too and may precede a real crash.
PEER_LOSS_ABORTS = (
    "the JAX distributed service detected fatal errors",
    "throwing an instance of 'gloo::IoException'",
)


def as_peer_failure(error: BaseException) -> Failure | None:
    """Translates an exception caused by a lost or unreachable peer.

    Returns:
        A `PeerLostError` if a peer died, a `SetupError` if the peers never connected,
        and None for any other exception.

    Example:
        >>> as_peer_failure(RuntimeError("no such file"))  # from this process
    """
    # There are no peers unless `join` was imported. This check avoids loading JAX.
    if "diamond.runtime.base.processes.join" not in sys.modules:
        return None
    text = str(error)
    first_line = next(iter(text.strip().splitlines()), type(error).__name__)
    if GLOO_INIT_ERROR in text:
        return SetupError(
            "the processes cannot reach each other: allow TCP between all hosts on all "
            f"ports, or choose another network with --interface NAME ({first_line})"
        )
    if any(marker in text for marker in PEER_LOSS_MARKERS):
        return PeerLostError(f"another process was lost: {first_line}")
    return None


# Keeps ctypes callbacks alive, since references from C do not count.
_abort_handlers: list[object] = []
# Files to which `report_aborts` has redirected native stderr.
_native_logs: list[Path] = []


def report_aborts(
    set_exit_reason: Callable[[str], None], exit_with: Callable[[Failure], object]
) -> None:
    """Replaces the log and stack trace of a native abort with a one-line error.

    An abort skips all `finally` blocks, so this installs a SIGABRT handler. It also
    redirects file descriptor 2 to a temporary log, which is deleted on a normal exit.
    The call must come before `jax.distributed.initialize`.

    Args:
        set_exit_reason: Passes a one-line explanation to the supervisor.
        exit_with: Prints a failure and terminates the process.
    """
    # JAX's last message is all that tells a lost peer from a crash.
    native_log.keep_fatal_messages()
    log = native_log.redirect_stderr()
    _native_logs.append(log)
    # Publish the path now, because no handler runs if the process is killed.
    set_exit_reason(f"{native_log.NOTE}{log}")

    def report_abort(signal_number: int) -> None:
        output = native_log.recover(log)
        where = f"; its log is in {log}" if output else " without a message"
        failure: Failure = NativeAbortError(f"native code aborted{where}")
        if any(marker in output for marker in PEER_LOSS_ABORTS):
            failure = PeerLostError(f"{_name_lost(output)}; JAX's log is in {log}")
        set_exit_reason(str(failure))
        exit_with(failure)

    install_abort_handler(report_abort)


def _name_lost(log: str) -> str:
    """Says which processes were lost, if JAX's log lists those without a heartbeat."""
    match = re.search(r"stopped sending heartbeats\):\n((?:\d+\n)+)", log)
    if match is None:
        return "another process was lost"
    # The list also has the processes that exited because they had lost the first one,
    # and its order does not tell which that was.
    *others, last = sorted(match[1].split(), key=int)
    if not others:
        return f"process {last} was lost"
    return f"processes {', '.join(others)} and {last} were lost"


def report_native_log(exit_code: int, note: Callable[[str], None]) -> None:
    """Points the user to a non-empty native log after a failure, or deletes the log.

    Args:
        exit_code: That of this process. 128 and above mean that a signal stopped the
            run, in which case the log is of no interest.
        note: Prints a line.
    """
    for log in _native_logs:
        if exit_code < 128 and native_log.has_text(log):
            note(f"{native_log.NOTE}{log}")
        else:
            log.unlink(missing_ok=True)


def install_abort_handler(handle: Callable[[int], object]) -> None:
    """Installs `handle(signal_number)` as the C-level SIGABRT handler.

    `signal.signal` would not work: it defers handlers to the next bytecode instruction,
    and `abort()` never returns to the interpreter.
    """
    handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(handle)
    _abort_handlers.append(handler)
    ctypes.CDLL(None).signal(signal.SIGABRT, handler)


_PR_SET_PDEATHSIG = 1  # from <sys/prctl.h>


def die_with_parent(parent_pid: int) -> None:
    """Has the kernel kill this process when its parent exits (Linux only).

    Args:
        parent_pid: If this is no longer the parent, the process exits with code 1.

    Example:
        >>> import subprocess
        >>> module = "diamond.runtime.base.processes.peer_failure"
        >>> code = f"from {module} import *; die_with_parent(1)"
        >>> subprocess.run([sys.executable, "-c", code]).returncode
        1
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    # The parent may have died before `prctl` took effect.
    if os.getppid() != parent_pid:
        os._exit(1)
