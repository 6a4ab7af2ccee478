"""Stops a run on signals: the first lets it save, the second ends it at once.

Ending at once depends on the handler that the signal had before. Where that was the
default, which ends the process, as in the command, a thread that reads Python's wakeup
file ends it: Python runs handlers between two instructions of its main thread, and so
not while XLA compiles. Where it was a function, such as the one that raises
`KeyboardInterrupt`, it is called, and the program around this run decides what follows.
"""

import contextlib
import os
import signal
import socket
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

from diamond.runtime.failures import list_stop_signals
from diamond.runtime.progress import Progress


class SignalListener:
    """Listens to SIGINT, SIGTERM and SIGHUP while the `with` block runs.

    Attributes:
        signal_number: The signal that came, or None.

    Example:
        >>> from diamond.runtime.progress import NoProgress
        >>> with SignalListener(NoProgress()) as listener:
        ...     listener.signal_number is None
        True
    """

    def __init__(self, progress: Progress) -> None:
        """Makes a listener.

        Args:
            progress: Says what a signal will lead to; called from another thread.
        """
        self.signal_number: int | None = None
        self._progress = progress
        self._nothing_to_save = False
        self._earlier_handlers: dict[int, Any] = {}
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> "SignalListener":
        if threading.current_thread() is not threading.main_thread():
            return self  # Python lets no other thread listen to signals
        reader, writer = socket.socketpair()
        writer.setblocking(False)
        self._cleanup.callback(writer.close)  # which ends the thread that reads
        earlier_fd = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        self._cleanup.callback(signal.set_wakeup_fd, earlier_fd)
        for number in list_stop_signals():
            handler = self._earlier_handlers[number] = signal.getsignal(number)
            signal.signal(number, self._handle)
            self._cleanup.callback(signal.signal, number, handler)
        threading.Thread(target=self._listen, args=(reader,), daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._cleanup.close()

    @contextlib.contextmanager
    def nothing_to_save(self) -> Iterator[None]:
        """In this block the first signal ends the run at once."""
        self._nothing_to_save = True
        if self.signal_number is not None:
            self._end_now(self.signal_number)
        try:
            yield
        finally:
            self._nothing_to_save = False

    def _listen(self, reader: socket.socket) -> None:
        with reader:
            while numbers := reader.recv(16):  # Python writes one byte a signal
                for number in numbers:
                    if self._earlier_handlers.get(number) == signal.SIG_DFL:
                        self._receive(number)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if callable(self._earlier_handlers[number]):  # else `_listen` receives it
            self._receive(number)

    def _receive(self, number: int) -> None:
        # This thread writes `signal_number` and then reads `_nothing_to_save`; the
        # main thread writes the latter and then reads the former. So at least one of
        # them sees both, and the signal is not missed.
        earlier_signal, self.signal_number = self.signal_number, number
        if earlier_signal is not None or self._nothing_to_save:
            self._end_now(number)
        name = signal.Signals(number).name
        self._progress.note(
            f"{name}: stopping after this step; repeat the signal to exit immediately"
        )

    def _end_now(self, number: int) -> None:
        handler = self._earlier_handlers[number]
        if callable(handler):
            handler(number, None)
            return  # it raised nothing, so the run ends after this step
        self._progress.note(f"{signal.Signals(number).name}: leaving")
        self._progress.stop()
        # `sys.exit` would run `finally` blocks and wait for XLA in the main thread.
        os._exit(128 + number)
