"""Monitors the worker processes during one attempt at a run.

`WorkerMonitor` polls each worker's exit code and heartbeat file until all succeed or
one fails, freezes or stalls. It also forwards stop signals: a worker saves a checkpoint
and exits on the first signal, and exits immediately on the second.

A "pause" is a stop that the supervisor requests itself, so that a run which has lost
hosts can be restarted on all of them.
"""

import math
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


class WorkerMonitor:
    """Watches one attempt's workers.

    Args:
        workers: The running workers.
        signals: Signals received by the supervisor, to forward to the workers.
        heartbeat_timeout: Seconds of silence after which a worker counts as frozen.
            Also the time that the others get to exit once one worker has stopped.
        stall_timeout: Seconds without a step before the run counts as stuck, or None
            for no limit.
    """

    def __init__(
        self,
        workers: Sequence[Worker],
        signals: SignalCounter,
        heartbeat_timeout: float,
        stall_timeout: float | None = None,
    ) -> None:
        self._workers, self._signals = workers, signals
        self._heartbeat_timeout = heartbeat_timeout
        self._stall_timeout = math.inf if stall_timeout is None else stall_timeout
        self._last_steps: list[int | None] = []
        self._last_progress_time = time.monotonic()
        self._num_forwarded_signals = 0
        self._is_pausing = False

    def watch(self, pause_after: float = math.inf) -> Cause | None:
        """Blocks until the workers have finished or the attempt has to be abandoned.

        Args:
            pause_after: Seconds after which to request a pause. Workers then get
                `max(pause_after, heartbeat_timeout)` seconds to exit.

        Returns:
            None if every worker succeeded, otherwise the root cause. Workers may still
            be running in that case, and the caller must kill them.
        """
        pause_timer = PauseTimer(pause_after)
        while True:
            statuses = self._read_statuses()
            if all(status.exit_code == 0 for status in statuses):
                return None
            # A signal sent directly to one worker makes all of them stop.
            has_stopped = any(status.exit_code in STOPPED_CODES for status in statuses)
            if has_stopped or self._signals.count > 0:
                self._wait_for_exit()
                return self._find_exit_cause()
            if pause_timer.is_due(statuses):
                return self._pause(timeout=max(self._heartbeat_timeout, pause_after))
            if cause := self._find_failure(statuses) or self._find_stall(statuses):
                return cause
            time.sleep(POLL_SECONDS)

    def _pause(self, timeout: float) -> Cause | None:
        """Stops the workers. The cause is `PAUSED` unless something else intervenes."""
        # Explain first, or the workers' SIGTERM messages would be a surprise.
        report.print_note("saving and stopping, to try the lost hosts again")
        self._is_pausing = True
        self._signal_workers(signal.SIGTERM)
        cause = self._wait_for_exit(timeout) or self._find_exit_cause()
        if cause and cause.code in STOPPED_CODES and self._signals.count == 0:
            return Cause(cause.rank, cause.step, PAUSED, None, "was stopped")
        return cause

    def _wait_for_exit(self, timeout: float = math.inf) -> Cause | None:
        """Forwards signals while waiting for stopping workers to exit.

        Returns:
            None once all have exited, or the cause if one freezes, stalls or times out.
        """
        grace_seconds = self._heartbeat_timeout
        start_time = grace_start_time = time.monotonic()
        while running := [s for s in self._read_statuses() if s.exit_code is None]:
            self._forward_signals()
            now = time.monotonic()
            # Saving may take long, so the grace period starts when one worker exits.
            if len(running) == len(self._workers):
                grace_start_time = now
            if cause := find_cause(running, grace_seconds) or self._find_stall(running):
                return cause
            if now - grace_start_time > grace_seconds:
                return _blame_slow_stop(running, grace_seconds)
            if now - start_time > timeout:
                return _blame_slow_stop(running, timeout)
            time.sleep(POLL_SECONDS)
        return None

    def _forward_signals(self) -> None:
        """Passes on the signals that have arrived since the last call."""
        signals = self._signals
        while signals.signal_number and self._num_forwarded_signals < signals.count:
            if self._is_pausing and self._num_forwarded_signals == 0:
                # The pause has already sent a signal. A second one would make workers
                # exit without saving.
                report.print_note(
                    "already saving and stopping; repeat the signal to exit immediately"
                )
            else:
                self._signal_workers(signals.signal_number)
            self._num_forwarded_signals += 1

    def _find_failure(self, statuses: Sequence[WorkerStatus]) -> Cause | None:
        """Returns the root cause if a worker has failed or frozen."""
        if find_cause(statuses, self._heartbeat_timeout) is None:
            return None
        # A secondary failure can show up just before its cause, so look again.
        time.sleep(POLL_SECONDS)
        return find_cause(self._read_statuses(), self._heartbeat_timeout)

    def _find_stall(self, statuses: Sequence[WorkerStatus]) -> Cause | None:
        """Blames the slowest worker if none has finished a step for too long."""
        steps = [status.step for status in statuses]
        if steps != self._last_steps:
            self._last_steps = steps
            self._last_progress_time = time.monotonic()
        if time.monotonic() - self._last_progress_time <= self._stall_timeout:
            return None
        return blame_stuck(statuses, f"took no step for {self._stall_timeout:.0f} s")

    def _find_exit_cause(self) -> Cause | None:
        """Returns the cause after a stop request, or None if training completed."""
        statuses = self._read_statuses()
        if all(status.exit_code == 0 for status in statuses):
            return None
        timeout = self._heartbeat_timeout
        return find_cause(statuses, timeout) or _blame_slow_stop(statuses, timeout)

    def _signal_workers(self, signal_number: int) -> None:
        for worker in self._workers:
            worker.send_signal(signal_number)

    def _read_statuses(self) -> list[WorkerStatus]:
        return [worker.read_status() for worker in self._workers]


def _blame_slow_stop(statuses: Sequence[WorkerStatus], timeout: float) -> Cause:
    return blame_stuck(statuses, f"did not stop within {timeout:.0f} s")
