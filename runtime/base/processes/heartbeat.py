"""The heartbeat file through which a worker process reports to its supervisor.

Under `diamondc launch`, a background thread in each worker rewrites a small JSON file
every second. The supervisor uses the file's mtime to detect a frozen process, the
`step` field to detect a stalled run, and the `reason` field to explain an exit. A
process without a supervisor can `watch` its own steps.
"""

import contextlib
import json
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from diamond.runtime.base.console.progress import (
    UNKNOWN_WORK,
    ExampleWork,
    NoProgress,
    Progress,
)
from diamond.runtime.base.system import waits
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.failures import Failure, PeerLostError

INTERVAL_SECONDS = 1.0


class Heartbeat(Progress):
    """A progress reporter that also publishes the current step to a file.

    Args:
        path: The heartbeat file, or None to write nothing in an unsupervised process.

    Attributes:
        progress: The reporter to which all calls are forwarded. Silent until the caller
            replaces it, since the heartbeat starts before the rank is known.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "rank-0.json"
        >>> with Heartbeat(path).keep_writing() as heartbeat:
        ...     heartbeat.advance(3)
        ...     heartbeat.write()
        ...     heartbeat.set_exit_reason("the loss is not finite")
        >>> read_heartbeat(path)
        (3, 'the loss is not finite', 0)
    """

    def __init__(self, path: Path | None) -> None:
        self.progress: Progress = NoProgress()
        self._path = path
        self._step: int | None = None
        self._num_start_notes = 0
        self._exit_reason: str | None = None

    @contextlib.contextmanager
    def keep_writing(self) -> Iterator[Heartbeat]:
        """Rewrites the file periodically for the duration of the `with` block."""
        self.write()
        try:
            # Survive transient write errors, or the process would look frozen.
            with (
                repeat_in_background(self.write, INTERVAL_SECONDS, ignore=OSError),
                waits.listen(self._count_wait),
            ):
                yield self
        finally:
            # Publish the steps completed since the last beat.
            with contextlib.suppress(OSError):
                self.write()

    def _count_wait(self, seconds: float) -> None:
        """Counts a wait for data like a note at the start, since it is no hang."""
        self._num_start_notes += 1

    def watch(
        self, patience: float, exit_with: Callable[[Failure], object]
    ) -> AbstractContextManager[None]:
        """Returns a context that ends the process if its step stops changing.

        Args:
            patience: Seconds for which the step may stay the same.
            exit_with: Prints a failure and terminates the process. It is called in
                another thread, since no exception can interrupt a hung collective.
        """
        last, idle_seconds = (self._step, self._num_start_notes), 0.0

        # The intervals are counted instead of reading a clock, so that the time for
        # which a scheduler has suspended the job does not count.
        def check() -> None:
            nonlocal last, idle_seconds
            step, _ = now = self._step, self._num_start_notes
            idle_seconds = idle_seconds + INTERVAL_SECONDS if now == last else 0.0
            last = now
            if idle_seconds < patience:
                return
            when = "at the start" if step is None else f"after step {step:,}"
            failure = PeerLostError(
                f"no step has finished for {patience:g} s {when}, so a collective may "
                "hang: repeat the command to resume from the last checkpoint, and "
                "raise --patience if compiling, evaluating or saving takes that long"
            )
            self.stop()
            exit_with(failure)

        return repeat_in_background(check, INTERVAL_SECONDS, ignore=OSError)

    def write(self) -> None:
        """Writes the current step and exit reason immediately."""
        if self._path is None:
            return
        # Renamed into place, so that the supervisor never reads a partial file.
        partial_path = self._path.with_suffix(f".{os.getpid()}")
        record = {"step": self._step, "reason": self._exit_reason}
        partial_path.write_text(json.dumps(record | {"notes": self._num_start_notes}))
        partial_path.replace(self._path)

    def set_exit_reason(self, reason: str) -> None:
        """Publishes a one-line explanation for the supervisor to show after an exit."""
        self._exit_reason = reason
        with contextlib.suppress(OSError):
            self.write()

    def start(self, step: int, num_steps: int) -> None:
        """Records the initial step and forwards the call."""
        self._step = step
        self.progress.start(step, num_steps)

    def advance(self, step: int) -> None:
        """Records `step` for the next heartbeat and forwards the call."""
        self._step = step
        self.progress.advance(step)

    def report_metrics(
        self,
        loss: float | None,
        examples_per_second: float,
        work: ExampleWork = UNKNOWN_WORK,
    ) -> None:
        """Forwards to `progress.report_metrics`."""
        self.progress.report_metrics(loss, examples_per_second, work)

    def report_loss(self, step: int, loss: float, *, is_local: bool = False) -> None:
        """Forwards to `progress.report_loss`."""
        self.progress.report_loss(step, loss, is_local=is_local)

    def show_activity(self, activity: str) -> AbstractContextManager[None]:
        """Forwards to `progress.show_activity`."""
        return self.progress.show_activity(activity)

    def note(self, text: str) -> None:
        """Forwards to `progress.note`. A note before the first step is progress.

        Downloading and tokenizing a corpus may take hours, and both give regular notes.
        """
        self._num_start_notes += self._step is None
        self.progress.note(text)

    def stop(self) -> None:
        """Forwards to `progress.stop`. The heartbeat itself continues."""
        self.progress.stop()


def read_heartbeat(path: Path) -> tuple[int | None, str | None, int]:
    """Returns the step, the exit's reason and the count of notes at the start.

    The first two are None if they are unset, or the file is unreadable.
    """
    try:
        record = json.loads(path.read_text())
        return record["step"], record["reason"], record["notes"]
    except OSError, ValueError, KeyError, TypeError:
        return None, None, 0
