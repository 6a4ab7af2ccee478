"""The signals that ask a run to save and stop, and a launcher's handler for them.

A launcher only counts the signals: the first one saves, and the second one aborts. The
processes that train use `training/signals.py`, which also works while XLA compiles.
"""

import contextlib
import signal
from collections.abc import Iterator
from types import FrameType

# Sent by Ctrl-C, by job schedulers, and by a closing terminal, respectively.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def list_stop_signals() -> list[signal.Signals]:
    """Returns the `STOP_SIGNALS` that this process should install handlers for.

    Ignored signals must stay ignored: `nohup` ignores SIGHUP, and shell scripts ignore
    SIGINT for background jobs.
    """
    return [s for s in STOP_SIGNALS if signal.getsignal(s) != signal.SIG_IGN]


class SignalCounter:
    """Records SIGINT, SIGTERM and SIGHUP instead of letting them end the process.

    Attributes:
        signal_number: The first signal received, or None.
        count: Total number of signals received.

    Example:
        >>> with SignalCounter().listen() as signals:
        ...     signal.raise_signal(signal.SIGTERM)
        ...     signals.signal_number == signal.SIGTERM
        True
    """

    def __init__(self) -> None:
        self.signal_number: int | None = None
        self.count = 0

    @contextlib.contextmanager
    def listen(self) -> Iterator["SignalCounter"]:
        """Replaces the handlers of the stop signals for the duration of the block."""
        with contextlib.ExitStack() as stack:
            for number in list_stop_signals():
                previous_handler = signal.signal(number, self._handle)
                stack.callback(signal.signal, number, previous_handler)
            yield self

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self.signal_number is None:
            self.signal_number = number
        self.count += 1
