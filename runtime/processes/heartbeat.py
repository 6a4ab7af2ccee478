"""The heartbeat of a process: a file with its last step, for the supervisor.

A thread writes the file every second, so its age shows whether the process is frozen. A
process that fails also writes the reason.
"""

import contextlib
import json
import os
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from diamond.runtime.progress import NoProgress, Progress

SECONDS = 1.0


class Heartbeat:
    """Writes the steps that the training loop reports.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "rank-0.json"
        >>> with Heartbeat(path).keep_writing() as heartbeat:
        ...     heartbeat.advance(3)
        ...     heartbeat.write()
        ...     heartbeat.set_exit_reason("the loss is not finite")
        >>> read_heartbeat(path)
        (3, 'the loss is not finite')
    """

    def __init__(self, path: Path | None) -> None:
        self.progress: Progress = NoProgress()
        self._path = path
        self._step: int | None = None
        self._reason: str | None = None
        self._is_over = threading.Event()

    @contextlib.contextmanager
    def keep_writing(self) -> Iterator["Heartbeat"]:
        """Writes every second in the `with` block; does nothing without a path."""
        if self._path is None:
            yield self
            return
        self.write()
        thread = threading.Thread(target=self._beat, daemon=True)
        thread.start()
        try:
            yield self
        finally:
            self._is_over.set()
            thread.join()
            with contextlib.suppress(OSError):
                self.write()

    def write(self) -> None:
        """Writes the file now; does nothing without a path."""
        if self._path is None:
            return
        # Renamed into place, so that the supervisor never reads a partial file.
        partial = self._path.with_suffix(f".{os.getpid()}")
        partial.write_text(json.dumps({"step": self._step, "reason": self._reason}))
        partial.replace(self._path)

    def set_exit_reason(self, reason: str) -> None:
        """Writes why the process ends."""
        self._reason = reason
        with contextlib.suppress(OSError):
            self.write()

    def _beat(self) -> None:
        while not self._is_over.wait(SECONDS):
            with contextlib.suppress(OSError):
                self.write()

    def start(self, done: int, total: int) -> None:
        """See `Progress`."""
        self._step = done
        self.progress.start(done, total)

    def advance(self, step: int) -> None:
        """See `Progress`."""
        self._step = step
        self.progress.advance(step)

    def measure(self, loss: float, examples_per_second: float) -> None:
        """See `Progress`."""
        self.progress.measure(loss, examples_per_second)

    def busy(self, what: str) -> AbstractContextManager[None]:
        """See `Progress`."""
        return self.progress.busy(what)

    def note(self, text: str) -> None:
        """See `Progress`."""
        self.progress.note(text)

    def stop(self) -> None:
        """See `Progress`."""
        self.progress.stop()


def read_heartbeat(path: Path) -> tuple[int | None, str | None]:
    """Returns the last step and the reason for the end, each None if unknown."""
    try:
        record = json.loads(path.read_text())
        return record["step"], record["reason"]
    except (OSError, ValueError, KeyError, TypeError):
        return None, None
