"""Progress reporting and timing for the training loop.

The loop reports to a `Progress` and never prints directly. `ProgressLines` writes plain
lines suitable for log files, `progress_bar.ProgressBar` draws on a terminal, and
`NoProgress` is silent. Both displays keep a `StatusLine`, and leave a line for step 1
and for each tenth of the run. `Stopwatch` provides the loop's throughput measurements.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import NamedTuple, TextIO

from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.system.background import repeat_in_background

LINE_INTERVAL_SECONDS = 5.0
NUM_LASTING_LINES = 10  # A display leaves a line for each of so many parts of a run.
REMINDER_SECONDS = 60.0  # A long activity is mentioned again this often.
_MIN_SECONDS = 1e-9  # Lower bound of a stopwatch reading.


class ExampleWork(NamedTuple):
    """The work in one example, which converts examples a second to other rates.

    Attributes:
        num_tokens: The example's length, or None if the data are not tokens.
        peak_seconds: The time that the example's FLOPs would take at the peak speed of
            all devices together, or None if that is unknown.
    """

    num_tokens: int | None = None
    peak_seconds: float | None = None

    def convert_rate(self, examples_per_second: float) -> dict[str, float]:
        """Returns the known rates under their names in `metrics.jsonl`.

        Example:
            >>> ExampleWork(num_tokens=8, peak_seconds=0.1).convert_rate(4.0)
            {'examples_per_second': 4.0, 'tokens_per_second': 32.0, 'mfu': 0.4}
        """
        rates = {"examples_per_second": round_rate(examples_per_second)}
        if self.num_tokens is not None:
            rates["tokens_per_second"] = round(examples_per_second * self.num_tokens, 1)
        if self.peak_seconds is not None:
            rates["mfu"] = round(examples_per_second * self.peak_seconds, 6)
        return rates


UNKNOWN_WORK = ExampleWork()


class Progress:
    """Callbacks for the training loop. Each does nothing unless overridden."""

    def start(self, step: int, num_steps: int) -> None:
        """Called when training starts, resumes or rolls back.

        Args:
            step: Number of steps already completed.
            num_steps: Number of steps in the full run.
        """

    def advance(self, step: int) -> None:
        """Called with the number of completed steps, possibly more than once."""

    def report_metrics(
        self,
        loss: float | None,
        examples_per_second: float,
        work: ExampleWork = UNKNOWN_WORK,
    ) -> None:
        """Called with the mean loss, if any, and throughput since the previous call."""

    def report_loss(self, step: int, loss: float, *, is_local: bool = False) -> None:
        """Called with the loss of a single step, where means would come too rarely.

        `is_local` says that it lacks the examples of the other processes.
        """

    def report_remote_loss(self, step: int, loss: float) -> None:
        """Called with a loss from another machine, which may be a few steps old."""

    def report_evaluation(self, step: int, metrics: dict[str, float]) -> None:
        """Called in every process with the held-out metrics."""

    def show_activity(self, activity: str) -> AbstractContextManager[None]:
        """Returns a context that wraps slow one-off work, such as `"compiling"`."""
        return contextlib.nullcontext()

    def explain_long_steps(
        self, describe: Callable[[], str]
    ) -> AbstractContextManager[None]:
        """Returns a context that shows `describe()` whenever a step takes long.

        Another thread calls `describe`, which returns "" if it has nothing to say.
        """
        return contextlib.nullcontext()

    def show_idle(self, describe: Callable[[], str]) -> AbstractContextManager[None]:
        """Returns a context in which a terminal never stands still.

        While there is neither a step nor an activity to show, it shows `describe()`
        and the time since the last note. Another thread calls `describe`.
        """
        return contextlib.nullcontext()

    def pause(self) -> AbstractContextManager[None]:
        """Returns a context in which the caller has the terminal, as for a question."""
        return contextlib.nullcontext()

    def note(self, text: str) -> None:
        """Called with a message for the user, possibly from another thread."""

    def report_signal(self, number: int) -> None:
        """Called, possibly from another thread, when a signal asks the run to stop."""

    def stop(self) -> None:
        """Called when training ends for any reason. Must be idempotent."""


class NoProgress(Progress):
    """Discards all reports. Used for quiet runs and on every rank but 0."""


class Display(Progress):
    """Keeps the status, and leaves a line for step 1 and for each tenth of the run.

    A tenth gets its line with the first loss that is reported at or after its end.
    """

    def __init__(self) -> None:
        self._status = StatusLine()
        self._last_line_step = 0

    def start(self, step: int, num_steps: int) -> None:
        """Resets the status and its time estimate."""
        self._status = StatusLine(step, num_steps)
        self._last_line_step = step

    def report_metrics(
        self,
        loss: float | None,
        examples_per_second: float,
        work: ExampleWork = UNKNOWN_WORK,
    ) -> None:
        """Shows the mean loss and the throughput."""
        self._status.set_metrics(loss, examples_per_second, work)
        self._leave_line_if_due(self._status.step)

    def report_loss(self, step: int, loss: float, *, is_local: bool = False) -> None:
        """Shows the loss of one step."""
        self._status.set_step_loss(step, loss, is_local=is_local)
        # The last line is left to `report_metrics`, which has the throughput.
        if step < self._status.num_steps:
            self._leave_line_if_due(step)

    def report_remote_loss(self, step: int, loss: float) -> None:
        """Shows the loss in the status, with its step."""
        self._status.metrics = [f"loss {loss:.4g} at step {step:,}"]
        self._leave_line_if_due(self._status.step)

    def _leave_line_if_due(self, step: int) -> None:
        last, total = self._last_line_step, max(self._status.num_steps, 1)
        is_first = step == 1 and last == 0
        if (
            is_first
            or NUM_LASTING_LINES * step // total > NUM_LASTING_LINES * last // total
        ):
            self._last_line_step = step
            self._write_line(step)

    def _write_line(self, step: int) -> None:
        self.note(self._status.render_line(step))


def needs_step_losses(num_steps: int, steps_per_mean: int) -> bool:
    """Returns whether a run is too short to have a mean loss in each of its tenths."""
    return num_steps < NUM_LASTING_LINES * steps_per_mean


class ProgressLines(Display):
    """Logs progress as plain lines, for output that is not a terminal.

    Between the tenths of a run, a step gets a line if the last one is
    `LINE_INTERVAL_SECONDS` old.

    Args:
        stream: Destination of the lines. Flushed after each line.
        reminder_seconds: How often a long activity is mentioned again.
    """

    def __init__(
        self, stream: TextIO, reminder_seconds: float = REMINDER_SECONDS
    ) -> None:
        super().__init__()
        self._stream = stream
        self._reminder_seconds = reminder_seconds
        self._next_line_time = 0.0

    def start(self, step: int, num_steps: int) -> None:
        """Resets the time estimate and schedules the first status line."""
        super().start(step, num_steps)
        self._next_line_time = time.monotonic() + LINE_INTERVAL_SECONDS

    def advance(self, step: int) -> None:
        """Writes a status line if one is due."""
        self._status.advance(step)
        # The last line is left to `report_metrics`, which has the final loss.
        if time.monotonic() >= self._next_line_time and step < self._status.num_steps:
            # A stage learns of a step's loss only after it has reported that step.
            loss_step = self._status.loss_step if self._status.metrics else None
            self._write_line(loss_step or step)

    def _write_line(self, step: int) -> None:
        super()._write_line(step)
        self._status.metrics = []  # Beside a later step, they would look like its own.
        self._next_line_time = time.monotonic() + LINE_INTERVAL_SECONDS

    @contextlib.contextmanager
    def show_activity(self, activity: str) -> Iterator[None]:
        """Announces `activity`, and logs its duration if it took a second or more."""
        self.note(f"{activity} ...")
        start = time.monotonic()

        def remind() -> None:
            elapsed = format_duration(time.monotonic() - start)
            self.note(f"still {activity} after {elapsed}")

        # Compiling or loading one large tensor takes minutes, and reports nothing.
        with repeat_in_background(remind, self._reminder_seconds, ignore=OSError):
            yield
        seconds = time.monotonic() - start
        self._status.exclude_time(seconds)
        if seconds >= 1:
            self.note(f"{activity} took {seconds:.1f} s")

    def explain_long_steps(
        self, describe: Callable[[], str]
    ) -> AbstractContextManager[None]:
        """Writes a line after each minute in which no step has ended."""

        def remind() -> None:
            if text := describe():
                self.note(f"after step {self._status.step:,}: {text}")

        return watch_steps(lambda: self._status.step, remind, REMINDER_SECONDS)

    def note(self, text: str) -> None:
        """Writes `text` immediately."""
        print(show_urls(text), file=self._stream, flush=True)


def watch_steps(
    get_step: Callable[[], int], remind: Callable[[], None], seconds: float
) -> AbstractContextManager[None]:
    """Returns a context that calls `remind` after each period without a new step."""
    last = get_step()

    def look() -> None:
        nonlocal last
        if (step := get_step()) == last:
            remind()
        last = step

    return repeat_in_background(look, seconds, ignore=OSError)


class StatusLine:
    """The step, the latest metrics, and the time left at the mean step duration.

    The first step and the first evaluation include one-off work such as compilation, so
    the mean excludes the first step and the slowest step after it.

    Attributes:
        num_steps: Number of steps in the full run.
        step: Number of completed steps.
        metrics: The loss and the throughput, as they are shown.
        loss_step: The step whose loss is shown, or None for a mean.
        held_out: The latest held-out loss, which a terminal shows below.
        detail: What the present step is busy with, which a terminal shows below.
    """

    def __init__(self, step: int = 0, num_steps: int = 0) -> None:
        self.num_steps = num_steps
        self.step = step
        self.metrics: list[str] = []
        self.loss_step: int | None = None
        self.held_out = ""
        self.detail = ""
        self._last_report_time: float | None = None
        self._num_timed_steps = 0
        self._timed_seconds = self._max_step_seconds = 0.0

    def advance(self, step: int) -> None:
        """Records that `step` steps are complete. Repeated reports are ignored."""
        now = time.monotonic()
        num_new_steps = step - self.step
        if num_new_steps <= 0:
            return
        if self._last_report_time is not None:
            seconds = now - self._last_report_time
            self._timed_seconds += seconds
            self._max_step_seconds = max(
                self._max_step_seconds, seconds / num_new_steps
            )
            self._num_timed_steps += num_new_steps
        self.step, self.detail = step, ""
        self._last_report_time = now

    def set_step_loss(self, step: int, loss: float, *, is_local: bool = False) -> None:
        """Shows the loss of one step in place of a mean."""
        # Without the remark, the loss would seem to differ from a single process's.
        remark = " in this process" * is_local
        self.metrics[:1], self.loss_step = [f"loss {loss:.4g}{remark}"], step

    def set_metrics(
        self, loss: float | None, examples_per_second: float, work: ExampleWork
    ) -> None:
        """Replaces the loss and throughput that the line shows."""
        rate = f"{format_rate(examples_per_second)} examples/s"
        if work.num_tokens is not None:
            rate = f"{format_rate(examples_per_second * work.num_tokens)} tokens/s"
        # After the falling losses of single steps, their mean would look like a rise.
        name = "loss" if self.loss_step is None else "mean loss"
        self.metrics = [rate] if loss is None else [f"{name} {loss:.4g}", rate]
        self.loss_step = None
        if work.peak_seconds is not None:
            share = examples_per_second * work.peak_seconds
            self.metrics.append(f"{share:.1%} of peak")

    def render(self) -> str:
        """Returns the text, such as `step 30/110  40 s left`."""
        count = f"step {self.step:,}/{self.num_steps:,}"
        return "  ".join([count, *self.metrics, *self._describe_time_left(self.step)])

    def render_line(self, step: int) -> str:
        """Returns a line that stays, such as `step 30: loss 0.5  27% done`.

        It begins like every other note on a step, such as that of an evaluation.
        """
        columns = [*self.metrics]
        if 1 < step < self.num_steps or not columns:
            columns.append(f"{100 * step // max(self.num_steps, 1)}% done")
            columns += self._describe_time_left(step)
        return f"step {step:,}: {'  '.join(columns)}"

    def _describe_time_left(self, step: int) -> list[str]:
        if (step_seconds := self.estimate_step_seconds()) is None:
            return []
        return [f"{format_duration(step_seconds * (self.num_steps - step))} left"]

    def estimate_step_seconds(self) -> float | None:
        """Returns the mean duration of a step, once enough steps have been timed."""
        # The slowest step is dropped, so an estimate needs at least two.
        if self._num_timed_steps < 2:
            return None
        seconds = self._timed_seconds - self._max_step_seconds
        return seconds / (self._num_timed_steps - 1)

    def exclude_time(self, seconds: float) -> None:
        """Deducts time spent on other work from the duration of the current step."""
        if self._last_report_time is not None:
            self._last_report_time += seconds


def round_rate(rate: float) -> float:
    """Rounds a throughput for the log, where a low one must not become zero.

    Example:
        >>> round_rate(1234.56), round_rate(0.0312)
        (1234.6, 0.031)
    """
    return round(rate, 1) if rate >= 1 else float(f"{rate:.2g}")


def format_rate(rate: float) -> str:
    """Formats a throughput as a whole number, or with two digits if it is below 10."""
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"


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
        >>> watch.total_seconds < 0.01
        True
    """

    def __init__(self) -> None:
        self._start = time.monotonic()
        self._last_lap = 0.0

    @property
    def total_seconds(self) -> float:
        """Unpaused seconds since construction."""
        return max(time.monotonic() - self._start, _MIN_SECONDS)

    def lap(self) -> float:
        """Returns the unpaused seconds since the previous lap or the start."""
        last_lap = self._last_lap
        self._last_lap = self.total_seconds
        return max(self._last_lap - last_lap, _MIN_SECONDS)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Stops the clock for the duration of the block. Must not be nested."""
        start = time.monotonic()
        try:
            yield
        finally:
            self._start += time.monotonic() - start
