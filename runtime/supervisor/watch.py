"""Watches processes until all have succeeded, one has failed, or a signal arrives."""

import contextlib
import signal
import time
from collections.abc import Iterator, Sequence
from types import FrameType

from diamond.runtime.failures import list_stop_signals
from diamond.runtime.supervisor import report
from diamond.runtime.supervisor.blame import (
    PAUSED,
    STOPPED,
    Cause,
    WorkerStatus,
    blame_stuck,
    find_cause,
)
from diamond.runtime.supervisor.workers import Worker


class SignalCounter:
    """Counts SIGINT, SIGTERM and SIGHUP while the `with` block runs.

    Attributes:
        signal_number: The first signal, or None.
        count: The number of signals.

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
        self.signal_number = self.signal_number or number
        self.count += 1


# Seconds between two checks of the processes.
POLL = 0.2


class PauseTimer:
    """Decides when a run should pause: after some time, and a step of each process.

    Before its first step a process compiles, and would have made no progress.
    """

    def __init__(self, seconds: float) -> None:
        self._due = time.monotonic() + seconds
        self._first_steps: dict[int, int] = {}

    def is_due(self, statuses: Sequence[WorkerStatus]) -> bool:
        """Whether the run should pause now."""
        steps = {s.rank: s.step for s in statuses if s.step is not None}
        self._first_steps = {**steps, **self._first_steps}
        if time.monotonic() < self._due or len(steps) < len(statuses):
            return False
        return all(step > self._first_steps[rank] for rank, step in steps.items())


class StallDetector:
    """Detects a stall: no process has finished a step for too long."""

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds
        self._steps: list[int | None] = []
        self._last_change = time.monotonic()

    def find_cause(self, statuses: Sequence[WorkerStatus]) -> Cause | None:
        """Returns the cause, or None if there is progress."""
        steps = [status.step for status in statuses]
        if steps != self._steps:
            self._steps, self._last_change = steps, time.monotonic()
        seconds = time.monotonic() - self._last_change
        if self._seconds is None or seconds <= self._seconds:
            return None
        return blame_stuck(statuses, f"took no step for {self._seconds:.0f} s")


def watch(
    workers: Sequence[Worker],
    signals: SignalCounter,
    heartbeat: float,
    patience: float | None = None,
    pause: float | None = None,
) -> Cause | None:
    """Returns why the run has to end, or None when all processes have succeeded.

    Forwards signals to all processes. After one of them has stopped, the others have
    `heartbeat` seconds to do so.

    Args:
        workers: The processes.
        signals: The signals that this process receives.
        heartbeat: Seconds of silence after which a process counts as lost.
        patience: Seconds without a step after which the run counts as stuck, or None.
        pause: Seconds after which all processes must save and stop, or None. They have
            the same number of seconds to do so, but at least `heartbeat`.
    """
    pause_timer = None if pause is None else PauseTimer(pause)
    stalls = StallDetector(patience)
    while True:
        statuses = _read_all(workers)
        if all(status.exit_code == 0 for status in statuses):
            return None
        # A process may have got a signal that this one has not. Then all stop.
        has_stopped = any(status.exit_code in STOPPED for status in statuses)
        if has_stopped or signals.signal_number is not None:
            _wait_for_end(workers, signals, heartbeat, stalls)
            return _find_cause_of_end(workers, heartbeat)
        if pause is not None and pause_timer and pause_timer.is_due(statuses):
            # Before the processes tell of a signal, as if somebody had ended the run.
            report.print_note("saving and stopping, to try the lost hosts again")
            _send(workers, signal.SIGTERM)
            limit = max(heartbeat, pause)
            cause = _wait_for_end(workers, signals, heartbeat, stalls, limit)
            cause = cause or _find_cause_of_end(workers, heartbeat)
            if cause and cause.code in STOPPED and signals.signal_number is None:
                # It stopped for the pause: the run continues with other hosts.
                return Cause(cause.rank, cause.step, PAUSED, None, "was stopped")
            return cause
        if find_cause(statuses, heartbeat):
            # The process that caused the end may be detected just after its
            # consequences.
            time.sleep(POLL)
            cause = find_cause(_read_all(workers), heartbeat)
            if cause:
                return cause
        cause = stalls.find_cause(statuses)
        if cause:
            return cause
        time.sleep(POLL)


def _wait_for_end(
    workers: Sequence[Worker],
    signals: SignalCounter,
    heartbeat: float,
    stalls: StallDetector,
    pause: float | None = None,
) -> Cause | None:
    """Forwards signals, and waits until all processes have ended.

    Args:
        workers: The processes.
        signals: The signals that this process receives.
        heartbeat: Seconds that the others have after the first has ended.
        stalls: Detects a lack of progress.
        pause: Seconds that all have to stop for a pause; None if this is not a pause.

    Returns:
        The cause if a process froze, is stuck or took too long; None if all have ended.
    """
    num_sent = 0
    started = last_complete = time.monotonic()
    while running := [s for s in _read_all(workers) if s.exit_code is None]:
        for index in range(num_sent, signals.count):
            if pause is not None and index == 0:
                # The pause has already sent a signal. A second one would make processes
                # exit without saving.
                report.print_note(
                    "already saving and stopping; repeat the signal to exit immediately"
                )
            else:
                _send(workers, signals.signal_number or 0)
        num_sent = signals.count
        now = time.monotonic()
        if len(running) == len(workers):
            last_complete = now
        cause = find_cause(running, heartbeat) or stalls.find_cause(running)
        if cause:
            return cause
        if now - last_complete > heartbeat:
            return blame_stuck(running, f"did not stop within {heartbeat:.0f} s")
        if pause is not None and now - started > pause:
            return blame_stuck(running, f"did not stop within {pause:.0f} s")
        time.sleep(POLL)
    return None


def _find_cause_of_end(workers: Sequence[Worker], heartbeat: float) -> Cause | None:
    """Returns why a run ended after a signal, or None if it had finished."""
    statuses = _read_all(workers)
    if all(status.exit_code == 0 for status in statuses):
        return None
    text = f"did not stop within {heartbeat:.0f} s"
    return find_cause(statuses, heartbeat) or blame_stuck(statuses, text)


def _send(workers: Sequence[Worker], number: int) -> None:
    for worker in workers:
        worker.send(number)


def _read_all(workers: Sequence[Worker]) -> list[WorkerStatus]:
    return [worker.read_status() for worker in workers]
