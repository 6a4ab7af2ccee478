"""Reports the progress of training, as plain lines; `bar` is for terminals."""

import contextlib
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Protocol, TextIO

LINE_EVERY = 5.0  # seconds


class Progress(Protocol):
    """Receives the reports of the training loop."""

    def start(self, done: int, total: int) -> None:
        """Reports the start of training, with `done` of `total` steps taken."""

    def advance(self, step: int) -> None:
        """Reports that a step was taken."""

    def measure(self, loss: float, examples_per_second: float) -> None:
        """Reports the loss and the rate of the last steps."""

    def busy(self, what: str) -> AbstractContextManager[None]:
        """Reports that the block does something else, such as `compiling`."""

    def note(self, text: str) -> None:
        """Reports an event in a line."""

    def stop(self) -> None:
        """Reports the end of training, also after an error."""


class NoProgress:
    """Reports nothing, as in all processes but the first."""

    def start(self, done: int, total: int) -> None:
        """See `Progress`."""

    def advance(self, step: int) -> None:
        """See `Progress`."""

    def measure(self, loss: float, examples_per_second: float) -> None:
        """See `Progress`."""

    def busy(self, what: str) -> AbstractContextManager[None]:
        """See `Progress`."""
        return contextlib.nullcontext()

    def note(self, text: str) -> None:
        """See `Progress`."""

    def stop(self) -> None:
        """See `Progress`."""


class ProgressLines:
    """Writes a line every few seconds."""

    def __init__(self, stream: TextIO, every: float = LINE_EVERY) -> None:
        self._stream = stream
        self._every = every
        self._next = 0.0
        self._pace = Pace()

    def start(self, done: int, total: int) -> None:
        """See `Progress`."""
        self._pace = Pace(done, total)
        self._next = time.monotonic() + self._every

    def advance(self, step: int) -> None:
        """See `Progress`."""
        self._pace.advance(step)
        if time.monotonic() >= self._next and step < self._pace.total:
            self._write()

    def measure(self, loss: float, examples_per_second: float) -> None:
        """See `Progress`."""
        self._pace.measured = format_measurement(loss, examples_per_second)
        if self._pace.step == self._pace.total:
            self._write()

    def _write(self) -> None:
        self.note(self._pace.line())
        self._next = time.monotonic() + self._every

    @contextlib.contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """See `Progress`."""
        self.note(f"{what} ...")
        start = time.monotonic()
        yield
        seconds = time.monotonic() - start
        self._pace.leave_out(seconds)
        if seconds >= 1:
            self.note(f"{what} took {seconds:.1f} s")

    def note(self, text: str) -> None:
        """See `Progress`."""
        print(text, file=self._stream, flush=True)

    def stop(self) -> None:
        """See `Progress`."""


class Pace:
    """Estimates how long the remaining steps will take.

    The first step of a start does many things once, and so does the first evaluation.
    So the first step and the longest one since are left out.

    Attributes:
        total: Steps to train.
        step: Steps taken.
        measured: The text of the last loss and rate.
    """

    def __init__(self, done: int = 0, total: int = 0) -> None:
        self.total = total
        self.step = done
        self.measured = ""
        self._last = 0.0  # when the last step was reported
        self._num_steps = -1  # since the first step of this start
        self._seconds = self._longest = 0.0

    def advance(self, step: int) -> None:
        """Takes the time of the steps since the last call."""
        now, num_steps = time.monotonic(), step - self.step
        if num_steps <= 0:
            return
        if self._num_steps >= 0:
            seconds = now - self._last
            self._seconds += seconds
            self._longest = max(self._longest, seconds / num_steps)
            self._num_steps += num_steps
        else:
            self._num_steps = 0
        self.step, self._last = step, now

    def line(self) -> str:
        """Returns step, loss, throughput and, if it is known, remaining time."""
        line = f"step {self.step:,}/{self.total:,}{self.measured}"
        if self._num_steps < 2:
            return line
        pace = (self._seconds - self._longest) / (self._num_steps - 1)
        return f"{line}  {format_duration(pace * (self.total - self.step))} left"

    def leave_out(self, seconds: float) -> None:
        """Leaves out time that was spent on something else than steps."""
        self._last += seconds


def format_measurement(loss: float, examples_per_second: float) -> str:
    """Formats the loss and the rate of the last steps."""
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
    """Measures the time that is spent on steps, without pauses.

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
        """Seconds since the start, without pauses; more than 0."""
        return max(time.monotonic() - self._start, 1e-9)

    def lap(self) -> float:
        """Returns the seconds since the last call, without pauses; more than 0."""
        last_lap, self._last_lap = self._last_lap, self.total
        return max(self._last_lap - last_lap, 1e-9)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Leaves out the time of the `with` block."""
        start = time.monotonic()
        try:
            yield
        finally:
            self._start += time.monotonic() - start
