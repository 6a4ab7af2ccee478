"""Progress reporting and timing for the training loop.

The loop reports to a `Progress` and never prints directly. `ProgressLines` writes plain
lines suitable for log files, `bar.ProgressBar` draws on a terminal, and `NoProgress` is
silent. `Pace` estimates the remaining time for both displays, and `Stopwatch` provides
the loop's throughput measurements.
"""

import contextlib
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import TextIO

LINE_INTERVAL = 5.0  # seconds
_MIN_SECONDS = 1e-9  # Lower bound of a stopwatch reading.


class Progress:
    """Callbacks for the training loop. Each does nothing unless overridden."""

    def start(self, done: int, total: int) -> None:
        """Called when training starts, resumes or rolls back.

        Args:
            done: Number of steps already completed.
            total: Number of steps in the full run.
        """

    def advance(self, step: int) -> None:
        """Called with the number of completed steps, possibly more than once."""

    def measure(self, loss: float, examples_per_second: float) -> None:
        """Called with the mean loss and throughput since the previous call."""

    def busy(self, activity: str) -> AbstractContextManager[None]:
        """Returns a context that wraps slow one-off work, such as `"compiling"`."""
        return contextlib.nullcontext()

    def note(self, text: str) -> None:
        """Called with a message for the user, possibly from another thread."""

    def stop(self) -> None:
        """Called when training ends for any reason. Must be idempotent."""


class NoProgress(Progress):
    """Discards all reports. Used for quiet runs and on every rank but 0."""


class ProgressLines(Progress):
    """Logs progress as plain lines, for output that is not a terminal.

    Args:
        stream: Destination of the lines. Flushed after each line.
        every: Minimum seconds between status lines. The last step is always logged.
    """

    def __init__(self, stream: TextIO, every: float = LINE_INTERVAL) -> None:
        self._stream = stream
        self._interval = every
        self._next_line_time = 0.0
        self._pace = Pace()

    def start(self, done: int, total: int) -> None:
        """Resets the time estimate and schedules the first status line."""
        self._pace = Pace(done, total)
        self._next_line_time = time.monotonic() + self._interval

    def advance(self, step: int) -> None:
        """Writes a status line if one is due."""
        self._pace.advance(step)
        # The last line is left to `measure`, so that it includes the final loss.
        if time.monotonic() >= self._next_line_time and step < self._pace.total:
            self._write_status()

    def measure(self, loss: float, examples_per_second: float) -> None:
        """Records the loss and throughput for the next status line."""
        self._pace.measurement = format_measurement(loss, examples_per_second)
        if self._pace.step == self._pace.total:
            self._write_status()

    def _write_status(self) -> None:
        self.note(self._pace.format_line())
        self._next_line_time = time.monotonic() + self._interval

    @contextlib.contextmanager
    def busy(self, activity: str) -> Iterator[None]:
        """Announces `activity`, and logs its duration if it took a second or more."""
        self.note(f"{activity} ...")
        start = time.monotonic()
        yield
        seconds = time.monotonic() - start
        self._pace.exclude(seconds)
        if seconds >= 1:
            self.note(f"{activity} took {seconds:.1f} s")

    def note(self, text: str) -> None:
        """Writes `text` immediately."""
        print(text, file=self._stream, flush=True)


class Pace:
    """Estimates the remaining training time from the mean step duration.

    The first step and the first evaluation include one-off work such as compilation, so
    the mean excludes the first step and the slowest step after it.

    Attributes:
        total: Number of steps in the full run.
        step: Number of completed steps.
        measurement: Latest result of `format_measurement`, or an empty string.
    """

    def __init__(self, done: int = 0, total: int = 0) -> None:
        self.total = total
        self.step = done
        self.measurement = ""
        self._last_report_time: float | None = None
        self._num_steps = 0  # Steps whose duration is included in `_seconds`.
        self._seconds = self._max_step_seconds = 0.0

    def advance(self, step: int) -> None:
        """Records that `step` steps are complete. Repeated reports are ignored."""
        now = time.monotonic()
        num_steps = step - self.step
        if num_steps <= 0:
            return
        if self._last_report_time is not None:
            seconds = now - self._last_report_time
            self._seconds += seconds
            self._max_step_seconds = max(self._max_step_seconds, seconds / num_steps)
            self._num_steps += num_steps
        self.step = step
        self._last_report_time = now

    def format_line(self) -> str:
        """Returns a status line such as `step 30/110  40 s left`."""
        line = f"step {self.step:,}/{self.total:,}{self.measurement}"
        # The slowest step is dropped, so an estimate needs at least two.
        if self._num_steps < 2:
            return line
        pace = (self._seconds - self._max_step_seconds) / (self._num_steps - 1)
        return f"{line}  {format_duration(pace * (self.total - self.step))} left"

    def exclude(self, seconds: float) -> None:
        """Deducts time spent on other work from the duration of the current step."""
        if self._last_report_time is not None:
            self._last_report_time += seconds


def format_measurement(loss: float, examples_per_second: float) -> str:
    """Formats the loss and throughput as a suffix for the status line."""
    return f"  loss {loss:.4g}  {examples_per_second:,.0f} examples/s"


def format_duration(seconds: float) -> str:
    """Formats a duration as seconds, minutes or hours.

    Example:
        >>> format_duration(5.4), format_duration(65), format_duration(3700)
        ('5 s', '1:05', '1:01:40')
    """
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}:{minutes:02}:{rest:02}"
    return f"{minutes}:{rest:02}" if minutes else f"{rest} s"


class Stopwatch:
    """Measures wall-clock time, excluding `paused` blocks.

    Readings are always positive, so callers can divide by them to get a rate.

    Example:
        >>> watch = Stopwatch()
        >>> with watch.paused():
        ...     time.sleep(0.01)
        >>> watch.total < 0.01
        True
    """

    def __init__(self) -> None:
        self._start = time.monotonic()
        self._last_lap = 0.0

    @property
    def total(self) -> float:
        """Unpaused seconds since construction."""
        return max(time.monotonic() - self._start, _MIN_SECONDS)

    def lap(self) -> float:
        """Returns the unpaused seconds since the previous lap or the start."""
        last_lap = self._last_lap
        self._last_lap = self.total
        return max(self._last_lap - last_lap, _MIN_SECONDS)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Stops the clock for the duration of the block. Must not be nested."""
        start = time.monotonic()
        try:
            yield
        finally:
            self._start += time.monotonic() - start
