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

from diamond.runtime.base.supervisor import report
from diamond.runtime.base.supervisor.blame import (
    PAUSED,
    STOPPED_CODES,
    Cause,
    WorkerStatus,
    blame_stuck,
    find_cause,
)
from diamond.runtime.base.supervisor.workers import Worker

POLL_SECONDS = 0.2


class WorkerMonitor:
    """Watches one attempt's workers.

    Args:
        workers: The running workers.
        signals: The supervisor's `record_stop_signals`, to forward to the workers.
        heartbeat_timeout: Seconds of silence after which a worker counts as frozen.
            Also the time that the others get to exit once one worker has stopped.
        stall_timeout: Seconds without a step before the run counts as stuck, or None
            for no limit.
    """

    def __init__(
        self,
        workers: Sequence[Worker],
        signals: Sequence[int],
        heartbeat_timeout: float,
        stall_timeout: float | None = None,
    ) -> None:
        self._workers, self._signals = workers, signals
        self._heartbeat_timeout = heartbeat_timeout
        self._stall_timeout = math.inf if stall_timeout is None else stall_timeout
        self._last_steps: list[tuple[int | None, int]] = []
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
        pause_time = time.monotonic() + pause_after
        first_steps: dict[int, int] = {}  # by rank
        while True:
            statuses = self._read_statuses()
            if all(status.exit_code == 0 for status in statuses):
                return None
            # A signal sent directly to one worker makes all of them stop.
            has_stopped = any(status.exit_code in STOPPED_CODES for status in statuses)
            if has_stopped or self._signals:
                self._wait_for_exit()
                return self._find_exit_cause()
            # Pause only once every worker has taken a step, or a run that compiles
            # slowly would never make progress.
            steps = {s.rank: s.step for s in statuses if s.step is not None}
            first_steps = steps | first_steps
            num_advanced = sum(steps[rank] > first_steps[rank] for rank in steps)
            if num_advanced == len(statuses) and time.monotonic() >= pause_time:
                return self._pause(timeout=max(self._heartbeat_timeout, pause_after))
            if cause := find_cause(statuses, self._heartbeat_timeout):
                # A secondary failure can show up just before its cause, so look again.
                time.sleep(POLL_SECONDS)
                cause = find_cause(self._read_statuses(), self._heartbeat_timeout)
            if cause := cause or self._find_stall(statuses):
                return cause
            time.sleep(POLL_SECONDS)

    def _pause(self, timeout: float) -> Cause | None:
        """Stops the workers. The cause is `PAUSED` unless something else intervenes."""
        # Explain first, or the workers' SIGTERM messages would be a surprise.
        report.print_note("saving and stopping, to try the lost hosts again")
        self._is_pausing = True
        self._signal_workers(signal.SIGTERM)
        cause = self._wait_for_exit(timeout) or self._find_exit_cause()
        if cause and cause.code in STOPPED_CODES and not self._signals:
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
        while self._num_forwarded_signals < len(self._signals):
            if self._is_pausing and self._num_forwarded_signals == 0:
                # The pause has already sent a signal. A second one would make workers
                # exit without saving.
                report.print_note(
                    "already saving and stopping; repeat the signal to exit immediately"
                )
            else:
                self._signal_workers(self._signals[self._num_forwarded_signals])
            self._num_forwarded_signals += 1

    def _find_stall(self, statuses: Sequence[WorkerStatus]) -> Cause | None:
        """Blames the slowest worker if none has finished a step for too long."""
        steps = [(status.step, status.num_start_notes) for status in statuses]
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
