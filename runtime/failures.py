"""The errors that end the command and are no bugs, each with an exit code."""

import contextlib
import os
import re
import signal
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from diamond.compiler.plan import Plan


class Failure(Exception):
    """An error that the command reports by its message, without a traceback.

    Attributes:
        exit_code: The exit code of the command.
    """

    exit_code = 3


class InvalidSchemeError(Failure):
    """The scheme has an error that only the shapes of its model or data show."""

    exit_code = 1


class SetupError(Failure):
    """The call or the machine does not fit: devices, folders, versions, flags."""

    exit_code = 2


class PortInUseError(SetupError):
    """Another program uses the port at which processes should meet."""


class RunError(Failure):
    """The run itself went wrong: the loss is not finite, the disk is full."""

    exit_code = 3


class DataError(RunError, ValueError):
    """The data cannot be read, or have changed."""


class UncertifiedError(Failure):
    """The compiled program sends something else than the plan says: a bug of ours."""

    exit_code = 70


class RunInterruptedError(Failure):
    """A signal has stopped the run, which was saved."""

    def __init__(self, message: str, signal_number: int) -> None:
        super().__init__(message)
        self.exit_code = 128 + signal_number


# Sent by Ctrl-C, by schedulers, and by a terminal that closes.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def list_stop_signals() -> list[signal.Signals]:
    """Returns the stop signals that this process does not ignore.

    `nohup` starts a process that ignores SIGHUP, and a shell script starts processes in
    the background that ignore SIGINT. They must not be stopped by these.
    """
    return [s for s in STOP_SIGNALS if signal.getsignal(s) != signal.SIG_IGN]


class PeerLostError(Failure):
    """Another process of the run is gone; the same command goes on."""

    exit_code = 75


class NativeAbortError(Failure):
    """Native code has aborted the process: a bug, of ours or of a library."""

    exit_code = 128 + signal.SIGABRT


class ChildExitError(Failure):
    """A supervised process has ended with an exit code, which is the command's, too."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def format_reason(error: Exception) -> str:
    """Returns the reason of an error in one line, to follow a colon in a message.

    Example:
        >>> format_reason(FileNotFoundError(2, "No such file or directory", "notes"))
        'no such file or directory'
    """
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    text = str(error).strip() or type(error).__name__
    # Tensorstore wraps the system's errors into its own.
    code = re.search(r"os_error_code='(\d+)'", text)
    return os.strerror(int(code[1])).lower() if code else text.splitlines()[0]


OUT_OF_MEMORY_ADVICE = (
    "take a smaller batch, a smaller model or, for text, a shorter context"
)
# Compared by name, so that this module need not import jax.
_JAX_ERRORS = ("XlaRuntimeError", "JaxRuntimeError")
_MEMORY_MESSAGES = ("resource_exhausted", "out of memory")


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an error says that the host or a device has no memory left.

    Example:
        >>> is_out_of_memory(MemoryError()), is_out_of_memory(KeyError("memory"))
        (True, False)
    """
    if isinstance(error, MemoryError):
        return True
    text = str(error).lower()
    is_from_jax = any(base.__name__ in _JAX_ERRORS for base in type(error).__mro__)
    return is_from_jax and any(message in text for message in _MEMORY_MESSAGES)


@contextlib.contextmanager
def explain_out_of_memory(plan: "Callable[[], Plan]") -> Iterator[None]:
    """Adds to an out-of-memory error what the plan says of each device's memory.

    Args:
        plan: Returns the plan; called only if memory runs out.

    Raises:
        RunError: In place of an error for which `is_out_of_memory`.
    """
    try:
        yield
    except Failure:
        raise
    except Exception as error:
        if not is_out_of_memory(error):
            raise

        from diamond.compiler.program.explain import format_quantity

        lines = [
            f"out of memory: {OUT_OF_MEMORY_ADVICE}",
            "what the plan bills a device, besides what a step computes on the way:",
            *(f"  {x.name}: {format_quantity(x.bytes, 'B')}" for x in plan().memory),
        ]
        raise RunError("\n".join(lines)) from error
