"""The signals that ask a run to save and stop, and a launcher's handler for them.

A launcher only counts the signals: the first one saves, and the second one aborts. The
processes that train use `training/signals.py`, which also works while XLA compiles.
"""

import contextlib
import math
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence

from diamond.runtime.failures import RunInterruptedError

# Sent by Ctrl-C, by job schedulers, and by a closing terminal, respectively. SIGUSR1 is
# the one that `mpirun` passes on without killing the processes a moment later.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)
# One request to stop can arrive several times, as `timeout` signals both a process and
# its group. A person who means a second one presses Ctrl-C again later than this.
ECHO_SECONDS = 1.0


class EchoFilter:
    """Tells a new request to stop from further signals of the same request."""

    def __init__(self) -> None:
        self._echo_end = -math.inf

    def is_new(self) -> bool:
        """Returns whether a signal that arrives now is a request of its own."""
        if (now := time.monotonic()) < self._echo_end:
            return False
        self._echo_end = now + ECHO_SECONDS
        return True


def list_stop_signals() -> list[signal.Signals]:
    """Returns the `STOP_SIGNALS` that this process should install handlers for.

    Ignored signals must stay ignored: `nohup` ignores SIGHUP, and shell scripts ignore
    SIGINT for background jobs. SIGUSR1 is left to a program that handles it itself.
    """
    has_own_use = signal.getsignal(signal.SIGUSR1) != signal.SIG_DFL
    return [
        number
        for number in STOP_SIGNALS
        if signal.getsignal(number) != signal.SIG_IGN
        and not (number == signal.SIGUSR1 and has_own_use)
    ]


@contextlib.contextmanager
def record_stop_signals() -> Iterator[Sequence[int]]:
    """Records the stop signals instead of letting them end the process.

    Yields:
        The numbers of the signals so far, without echoes. It grows as more arrive.

    Example:
        >>> with record_stop_signals() as signals:
        ...     signal.raise_signal(signal.SIGTERM)
        >>> signals == [signal.SIGTERM]
        True
    """
    received: list[int] = []
    echoes = EchoFilter()

    def record(number: int, frame: object) -> None:
        if echoes.is_new():
            received.append(number)

    with contextlib.ExitStack() as stack:
        for number in list_stop_signals():
            previous_handler = signal.signal(number, record)
            stack.callback(signal.signal, number, previous_handler)
        yield received


@contextlib.contextmanager
def raise_on_stop_signals(message: str) -> Iterator[None]:
    """Makes a stop signal raise `RunInterruptedError` in the block."""

    def stop(number: int, frame: object) -> None:
        raise RunInterruptedError(message, number)

    def repeat(unraisable: sys.UnraisableHookArgs) -> None:
        # Python drops what is raised in a finalizer, or in JAX's hook of the collector.
        if isinstance(error := unraisable.exc_value, RunInterruptedError):
            target = threading.main_thread().ident, error.exit_code - 128
            threading.Timer(0.05, signal.pthread_kill, target).start()
        else:
            report(unraisable)

    report, sys.unraisablehook = sys.unraisablehook, repeat
    with contextlib.ExitStack() as stack:
        stack.callback(setattr, sys, "unraisablehook", report)
        for number in list_stop_signals():
            stack.callback(signal.signal, number, signal.signal(number, stop))
        yield
