"""Handles stop signals: the first requests a checkpoint, and the second exits.

How a signal is delivered depends on the handler that was installed before training:

- With the default action, as in the CLI, a background thread reads the signal from
  Python's wakeup descriptor and can end the process. An ordinary handler would be too
  late, since it only runs between bytecodes and XLA can compile for minutes.
- With a Python handler, such as the one that raises `KeyboardInterrupt`, exiting means
  calling that handler, so that the surrounding program stays in control.
"""

import contextlib
import os
import signal
import socket
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.system import waits
from diamond.runtime.base.system.stop_signals import EchoFilter, list_stop_signals
from diamond.runtime.failures import RunInterruptedError


class SignalListener:
    """Records the stop signals for the training loop to act on.

    Args:
        progress: Tells the user about a signal. May be called from another thread.

    Attributes:
        signal_number: The latest signal received, or None. Poll it after every step.

    Example:
        >>> from diamond.runtime.base.console.progress import NoProgress
        >>> with SignalListener(NoProgress()).listen() as listener:
        ...     listener.signal_number is None
        True
    """

    def __init__(self, progress: Progress) -> None:
        self.signal_number: int | None = None
        self._progress = progress
        self._echoes = EchoFilter()
        self._exits_on_first_signal = False
        self._previous_handlers: dict[int, Any] = {}

    @contextlib.contextmanager
    def listen(self) -> Iterator[SignalListener]:
        """Installs the signal handlers for the duration of the `with` block."""
        if threading.current_thread() is not threading.main_thread():
            yield self  # Only the main thread may install handlers.
            return
        reader, writer = socket.socketpair()
        writer.setblocking(False)  # Required by `set_wakeup_fd`.
        threading.Thread(target=self._read_wakeups, args=(reader,), daemon=True).start()
        with writer, contextlib.ExitStack() as stack:  # Closing ends the thread.
            old_fd = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
            stack.callback(signal.set_wakeup_fd, old_fd)
            for signum in list_stop_signals():
                handler = self._previous_handlers[signum] = signal.getsignal(signum)
                signal.signal(signum, self._handle_on_main_thread)
                stack.callback(signal.signal, signum, handler)
            stack.enter_context(waits.listen(self._end_wait))
            yield self

    def _end_wait(self, seconds: float) -> None:
        """Gives up a batch after a signal, so that the run saves during an outage."""
        if self.signal_number is not None and seconds >= waits.OUTAGE_SECONDS:
            raise RunInterruptedError(
                "stopped while waiting for the bucket; rerun the command to resume",
                self.signal_number,
            )

    @contextlib.contextmanager
    def exit_immediately(self) -> Iterator[None]:
        """Marks a block without unsaved progress, in which even a first signal exits.

        A signal that was received earlier takes effect on entry.
        """
        self._exits_on_first_signal = True
        if self.signal_number is not None:
            self._exit_now(self.signal_number)
        try:
            yield
        finally:
            self._exits_on_first_signal = False

    def _read_wakeups(self, reader: socket.socket) -> None:
        """Handles, on a background thread, the signals that had the default action."""
        with reader:
            while signums := reader.recv(16):  # Each byte is one signal number.
                for signum in signums:
                    if self._previous_handlers.get(signum) == signal.SIG_DFL:
                        self._on_signal(signum)

    def _handle_on_main_thread(self, signum: int, frame: FrameType | None) -> None:
        """Handles, on the main thread, the signals that had a Python handler."""
        if callable(self._previous_handlers[signum]):
            self._on_signal(signum)

    def _on_signal(self, signum: int) -> None:
        if not self._echoes.is_new():
            return
        # No lock is needed. We write `signal_number` and then read the flag, while
        # `exit_immediately` does the reverse, so at least one side sees both writes.
        previous_signal, self.signal_number = self.signal_number, signum
        self._progress.report_signal(signum)
        if previous_signal is not None or self._exits_on_first_signal:
            self._exit_now(signum)
        name = signal.Signals(signum).name
        self._progress.note(
            f"{name}: stopping after this step; repeat the signal to exit immediately"
        )

    def _exit_now(self, signum: int) -> None:
        handler = self._previous_handlers[signum]
        if callable(handler):
            handler(signum, None)
            return  # The handler did not raise, so stop gracefully after this step.
        self._progress.note(f"{signal.Signals(signum).name}: exiting")
        self._progress.stop()
        # `sys.exit` cannot interrupt a main thread that is busy inside XLA.
        os._exit(128 + signum)
