"""Monitors the worker processes during one attempt at a run.

`watch` polls each worker's exit code and heartbeat file until all succeed or one fails,
freezes or stalls. It also forwards stop signals: a worker saves a checkpoint and exits
on the first signal, and exits immediately on the second.

A "pause" is a stop that the supervisor requests itself, so that a run which has lost
hosts can be restarted on all of them.
"""

import signal
import time
from collections.abc import Sequence

from diamond.runtime.stop_signals import SignalCounter
from diamond.runtime.supervisor import report
from diamond.runtime.supervisor.blame import (
    PAUSED,
    STOPPED_CODES,
    Cause,
    WorkerStatus,
    blame_stuck,
    find_cause,
)
from diamond.runtime.supervisor.workers import Worker

POLL_SECONDS = 0.2


class PauseTimer:
    """Triggers a pause once `seconds` have passed and every worker has taken a step.

    Without the second condition, a run that compiles slowly would never make progress.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._deadline = time.monotonic() + seconds
        self._first_steps: dict[int, int] = {}

    def is_due(self, statuses: Sequence[WorkerStatus]) -> bool:
        """Returns whether to pause now. Must be called on every poll."""
        steps = {s.rank: s.step for s in statuses if s.step is not None}
        for rank, step in steps.items():
            self._first_steps.setdefault(rank, step)
        if time.monotonic() < self._deadline or len(steps) < len(statuses):
            return False
        return all(step > self._first_steps[rank] for rank, step in steps.items())


class StallDetector:
    """Detects that no worker has finished a step for `seconds`. None disables it."""

    def __init__(self, seconds: float | None) -> None:
        self._timeout = seconds
        self._steps: list[int | None] = []
        self._last_change = time.monotonic()

    def find_cause(self, statuses: Sequence[WorkerStatus]) -> Cause | None:
        """Blames the slowest worker if the run has stalled, otherwise returns None."""
        steps = [status.step for status in statuses]
        if steps != self._steps:
            self._steps = steps
            self._last_change = time.monotonic()
        seconds = time.monotonic() - self._last_change
        if self._timeout is None or seconds <= self._timeout:
            return None
        return blame_stuck(statuses, f"took no step for {self._timeout:.0f} s")


def watch(
    workers: Sequence[Worker],
    signals: SignalCounter,
    heartbeat_timeout: float,
    stall_timeout: float | None = None,
    pause_after: float | None = None,
) -> Cause | None:
    """Blocks until the workers have finished or the attempt has to be abandoned.

    Args:
        workers: The running workers.
        signals: Signals received by the supervisor, to forward to the workers.
        heartbeat_timeout: Seconds of silence after which a worker counts as frozen.
            Also the time that the others get to exit once one worker has stopped.
        stall_timeout: Seconds without a step before the run counts as stuck, or None
            for no limit.
        pause_after: Seconds after which to request a pause, or None for never.
            Workers then get `max(pause_after, heartbeat_timeout)` seconds to exit.

    Returns:
        None if every worker succeeded, otherwise the root cause. Workers may still be
        running in that case, and the caller must kill them.
    """
    pause_timer = None if pause_after is None else PauseTimer(pause_after)
    stalls = StallDetector(stall_timeout)
    while True:
        statuses = _read_statuses(workers)
        if all(status.exit_code == 0 for status in statuses):
            return None
        # A signal sent directly to one worker makes all of them stop.
        has_stopped = any(status.exit_code in STOPPED_CODES for status in statuses)
        if has_stopped or signals.signal_number is not None:
            _wait_for_exit(workers, signals, heartbeat_timeout, stalls)
            return _find_exit_cause(workers, heartbeat_timeout)
        if pause_timer is not None and pause_timer.is_due(statuses):
            # Explain first, or the workers' SIGTERM messages would be a surprise.
            report.print_note("saving and stopping, to try the lost hosts again")
            _signal_all(workers, signal.SIGTERM)
            limit = max(heartbeat_timeout, pause_timer.seconds)
            cause = _wait_for_exit(workers, signals, heartbeat_timeout, stalls, limit)
            if cause is None:
                cause = _find_exit_cause(workers, heartbeat_timeout)
            if cause and cause.code in STOPPED_CODES and signals.signal_number is None:
                # It stopped for the pause: the run continues with other hosts.
                return Cause(cause.rank, cause.step, PAUSED, None, "was stopped")
            return cause
        if find_cause(statuses, heartbeat_timeout):
            # A secondary failure can show up just before its cause, so look again.
            time.sleep(POLL_SECONDS)
            if cause := find_cause(_read_statuses(workers), heartbeat_timeout):
                return cause
        if cause := stalls.find_cause(statuses):
            return cause
        time.sleep(POLL_SECONDS)


def _wait_for_exit(
    workers: Sequence[Worker],
    signals: SignalCounter,
    heartbeat_timeout: float,
    stalls: StallDetector,
    pause_timeout: float | None = None,
) -> Cause | None:
    """Forwards signals while waiting for stopping workers to exit.

    `pause_timeout` is the overall limit in seconds during a pause, and None otherwise.

    Returns:
        None once all have exited, or the cause if one freezes, stalls or times out.
    """
    num_forwarded = 0
    started = all_alive_at = time.monotonic()
    while running := [s for s in _read_statuses(workers) if s.exit_code is None]:
        while signals.signal_number is not None and num_forwarded < signals.count:
            if pause_timeout is not None and num_forwarded == 0:
                # The pause has already sent a signal. A second one would make processes
                # exit without saving.
                report.print_note(
                    "already saving and stopping; repeat the signal to exit immediately"
                )
            else:
                _signal_all(workers, signals.signal_number)
            num_forwarded += 1
        now = time.monotonic()
        # Saving may take long, so the grace period only starts when one worker exits.
        if len(running) == len(workers):
            all_alive_at = now
        if cause := find_cause(running, heartbeat_timeout):
            return cause
        if cause := stalls.find_cause(running):
            return cause
        if now - all_alive_at > heartbeat_timeout:
            return _blame_slow_stop(running, heartbeat_timeout)
        if pause_timeout is not None and now - started > pause_timeout:
            return _blame_slow_stop(running, pause_timeout)
        time.sleep(POLL_SECONDS)
    return None


def _find_exit_cause(
    workers: Sequence[Worker], heartbeat_timeout: float
) -> Cause | None:
    """Returns the cause after a stop request, or None if training completed anyway."""
    statuses = _read_statuses(workers)
    if all(status.exit_code == 0 for status in statuses):
        return None
    if cause := find_cause(statuses, heartbeat_timeout):
        return cause
    return _blame_slow_stop(statuses, heartbeat_timeout)


def _blame_slow_stop(statuses: Sequence[WorkerStatus], timeout: float) -> Cause:
    return blame_stuck(statuses, f"did not stop within {timeout:.0f} s")


def _signal_all(workers: Sequence[Worker], number: int) -> None:
    for worker in workers:
        worker.send(number)


def _read_statuses(workers: Sequence[Worker]) -> list[WorkerStatus]:
    return [worker.read_status() for worker in workers]
