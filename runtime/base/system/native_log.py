"""Manages the temporary file that receives what XLA, Gloo and NCCL write to stderr.

These libraries are native code, so the file is called the *native log*. It is an
ordinary named file and not an anonymous one, so that its text outlives a process that
is killed. It is deleted after a normal exit, and after any other exit if it is empty.
"""

import atexit
import contextlib
import os
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

# These words and the path of a log make the note that points a user to it.
NOTE = "the native log is in "
# This shell script waits for the end of its input, and then deletes an empty file. It
# ignores the signals that ask a run to stop. A scheduler such as Slurm sends those to
# every process of a job, and the script must outlive the process whose log it deletes.
_DELETE_IF_EMPTY = 'trap "" INT TERM HUP USR1; read -r _; [ -s "$0" ] || rm -f "$0"'
# Two threads that redirected stderr at once could restore it in the wrong order.
_REDIRECTING = threading.Lock()


def keep_fatal_messages() -> None:
    """Overrides environment variables that would let jaxlib abort without a message.

    XLA and gRPC share one logger. `GRPC_VERBOSITY=NONE` silences it altogether, even
    for fatal errors, and so does a `TF_CPP_MIN_LOG_LEVEL` above 3. A process can have
    the first setting without the user's doing, since Diamond's network code sets it and
    child processes inherit it.

    XLA sets the logger's level first, from `TF_CPP_MIN_LOG_LEVEL`. gRPC sets it again
    from `GRPC_VERBOSITY` when JAX connects the processes, and the later value wins. So
    `GRPC_VERBOSITY=ERROR` brings the messages back, whichever variable had silenced
    them.
    """
    level = os.environ.get("TF_CPP_MIN_LOG_LEVEL", "")
    default = "NONE" if level.isdecimal() and int(level) > 3 else ""
    if (os.environ.get("GRPC_VERBOSITY") or default).upper() == "NONE":
        os.environ["GRPC_VERBOSITY"] = "ERROR"


def redirect_stderr() -> Path:
    """Points file descriptor 2 at a new log, and returns the log's path."""
    descriptor, name = tempfile.mkstemp(prefix="diamondc-", suffix=".log")
    # A process that is killed cannot tidy up, so a separate shell deletes the log if it
    # is empty. The shell reads from a pipe whose writing end this process keeps open.
    # The kernel closes that end however this process ends, which tells the shell to go
    # ahead.
    reader, _ = os.pipe()
    with contextlib.suppress(OSError):  # A minimal container may have no shell.
        os.posix_spawn(
            "/bin/sh",
            ["sh", "-c", _DELETE_IF_EMPTY, name],
            os.environ,
            file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)],
            # The shell gets its own process group. Whatever supervises this process
            # kills its whole group, and the shell must survive that.
            setpgroup=0,
        )
    os.close(reader)
    os.dup2(descriptor, 2)
    os.close(descriptor)
    log = Path(name)
    atexit.register(log.unlink, missing_ok=True)
    return log


@contextlib.contextmanager
def drop_lines(phrase: bytes) -> Iterator[None]:
    """Holds stderr back during a short block, and omits the lines with `phrase`."""
    with (
        _REDIRECTING,
        tempfile.TemporaryFile() as held,
        os.fdopen(os.dup(2), "wb") as out,
    ):
        os.dup2(held.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(out.fileno(), 2)
            held.seek(0)
            out.writelines(line for line in held if phrase not in line)


def recover(log: Path) -> str:
    """Returns the text of this process's log, and restores the file if it is gone.

    A normal exit deletes the log. Later in that exit, JAX still waits for the run's
    other processes, and may abort with a message. The text is therefore read through
    file descriptor 2, which stays open even if the file has been deleted.
    """
    output = os.pread(2, os.fstat(2).st_size, 0)
    # Usually the file still exists. `touch` then fails, and the file is left as it is.
    with contextlib.suppress(OSError):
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
