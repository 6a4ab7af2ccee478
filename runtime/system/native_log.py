"""Manages the temporary file that receives what XLA, Gloo and NCCL write to stderr.

The file has a name from the start, so that its text outlives a process that is killed.
It is deleted after a normal exit, and after any other exit if it is empty.
"""

import atexit
import contextlib
import os
import tempfile
from pathlib import Path

# These words and the path of a log make the note that points a user to it.
NOTE = "the native log is in "
# This shell script waits for the end of its input, and then deletes an empty file. It
# ignores the stop signals, which a scheduler sends to every process of a job.
_DELETE_IF_EMPTY = 'trap "" INT TERM HUP USR1; read -r _; [ -s "$0" ] || rm -f "$0"'


def keep_fatal_messages() -> None:
    """Overrides the variables that would make jaxlib abort without saying why.

    XLA and gRPC share one logger, which `GRPC_VERBOSITY=NONE` turns off altogether, as
    does a `TF_CPP_MIN_LOG_LEVEL` above 3. The first is inherited from any program that
    has imported Diamond's network code. gRPC sets the logger's level when JAX connects
    the processes, which is after XLA has set it, so its variable overrides both.
    """
    level = os.environ.get("TF_CPP_MIN_LOG_LEVEL", "")
    default = "NONE" if level.isdecimal() and int(level) > 3 else ""
    if (os.environ.get("GRPC_VERBOSITY") or default).upper() == "NONE":
        os.environ["GRPC_VERBOSITY"] = "ERROR"


def redirect_stderr() -> Path:
    """Points file descriptor 2 at a new log, and returns the log's path."""
    descriptor, name = tempfile.mkstemp(prefix="diamondc-", suffix=".log")
    # A process that is killed cannot tidy up, so a shell does it. The writing end of
    # the pipe stays open until the kernel closes it, however this process ends.
    reader, _ = os.pipe()
    with contextlib.suppress(OSError):  # A minimal container may have no shell.
        os.posix_spawn(
            "/bin/sh",
            ["sh", "-c", _DELETE_IF_EMPTY, name],
            os.environ,
            file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)],
            setpgroup=0,  # The supervisor kills the whole group of a worker.
        )
    os.close(reader)
    os.dup2(descriptor, 2)
    os.close(descriptor)
    log = Path(name)
    atexit.register(log.unlink, missing_ok=True)
    return log


def recover(log: Path) -> str:
    """Returns the text of this process's log, and restores the file if it is gone.

    An abort can follow the deletion, since JAX waits for its peers at the very end of
    an exit. The text is therefore read through the descriptor, which is still open.
    """
    output = os.pread(2, os.fstat(2).st_size, 0)
    with contextlib.suppress(OSError):  # Usually, the file still exists.
        log.touch(0o600, exist_ok=False)
        log.write_bytes(output)
    return output.decode(errors="replace")


def has_text(log: Path) -> bool:
    """Returns whether a log exists and is not empty."""
    with contextlib.suppress(OSError):
        return log.stat().st_size > 0
    return False


def names_empty_log(note: str) -> bool:
    """Returns whether `note` only points to a log in which there is nothing to read.

    Example:
        >>> names_empty_log(f"{NOTE}deleted.log"), names_empty_log("out of memory")
        (True, False)
    """
    return note.startswith(NOTE) and not has_text(Path(note.removeprefix(NOTE)))
