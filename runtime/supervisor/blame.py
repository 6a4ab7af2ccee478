"""Finds the process that caused the end of a run.

When a process is lost, the others fail too: their collectives raise, or JAX aborts them
when the heartbeats of the lost one stop. So the cause is the process whose end is not a
consequence of another one's.
"""

import signal
from collections.abc import Sequence
from dataclasses import dataclass

from diamond.runtime.failures import STOP_SIGNALS, PeerLostError, SetupError

# Exit codes of a process with an invalid scheme or call.
REFUSED = (1, 2)
# Exit codes of a process with invalid numbers or data.
FAILED = (3,)
# Exit codes of a process that saved and stopped after a signal.
STOPPED = tuple(128 + number for number in STOP_SIGNALS)
# The kind of a cause if all have saved and stopped, to continue with other hosts.
PAUSED = "paused"
# Maximum seconds from the start of a process to its first heartbeat.
FIRST_HEARTBEAT = 120.0


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """The state of a process.

    Attributes:
        rank: Its number.
        exit_code: Its exit code, negative for a signal; None while it runs.
        seconds_silent: Seconds since its last heartbeat, or since its start.
        step: The last step that it reported, or None.
        has_begun: Whether it has written a heartbeat.
        reason: Its own reason for its end, or None.
    """

    rank: int
    exit_code: int | None
    seconds_silent: float
    step: int | None
    has_begun: bool = True
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class Cause:
    """The reason why a run has to end.

    Attributes:
        rank: The process that caused it.
        step: The last step that it reported, or None.
        kind: `exit`, `signal`, `frozen` or `stuck`; or `paused`, which is not a
            failure.
        code: The exit code or the signal's number; None if the process still ran.
        text: What happened to the process, such as `was killed by SIGKILL`.
        reason: The process's own reason, or None.
        after_change: Whether the same call ran before on other hosts. An unsuitable
            environment is then the fault of a host, such as one that returned without
            its GPU.
    """

    rank: int
    step: int | None
    kind: str
    code: int | None
    text: str
    reason: str | None = None
    after_change: bool = False

    @property
    def is_final(self) -> bool:
        """Whether a restart would end the same way."""
        is_known = self.kind == "exit" and self.code in REFUSED + FAILED + STOPPED
        return is_known and not self._is_fault_of_host

    @property
    def is_crash(self) -> bool:
        """Whether the run crashed, and was not refused or stopped."""
        is_refused = self.kind == "exit" and self.code in REFUSED + STOPPED
        return not is_refused or self._is_fault_of_host

    @property
    def _is_fault_of_host(self) -> bool:
        return self.after_change and self.code == SetupError.exit_code


def find_cause(statuses: Sequence[WorkerStatus], heartbeat: float) -> Cause | None:
    """Returns why the run has to end, or None if there is no problem.

    Args:
        statuses: The state of each process.
        heartbeat: Seconds of silence after which a process counts as frozen.

    Example:
        >>> running = WorkerStatus(0, None, 0.3, 12)
        >>> find_cause([running, WorkerStatus(1, -9, 0.7, 11)], 30).text
        'was killed by SIGKILL'
    """
    ended = [status for status in statuses if status.exit_code]
    # JAX detects a frozen process after the same time, and may abort the others just
    # before this function does. So half of the time is enough after some have ended.
    limit = heartbeat / 2 if ended else heartbeat
    first_limit = max(limit, FIRST_HEARTBEAT)
    frozen = [
        status
        for status in statuses
        if status.exit_code is None
        and status.seconds_silent > (limit if status.has_begun else first_limit)
    ]
    if ended and not (frozen and all(map(_may_follow, ended))):
        return _blame_ended(min(ended, key=_blame_order))
    if frozen:
        status = max(frozen, key=lambda status: status.seconds_silent)
        text = f"had no heartbeat for {status.seconds_silent:.0f} s"
        return Cause(status.rank, status.step, "frozen", None, text, status.reason)
    return None


def blame_stuck(statuses: Sequence[WorkerStatus], text: str) -> Cause:
    """Returns the cause if a run makes no progress, or does not stop.

    It is the process with the lowest step, which the others wait for.

    Args:
        statuses: The states of the processes that run.
        text: What the process did or failed to do.
    """
    status = min(statuses, key=lambda s: -1 if s.step is None else s.step)
    return Cause(status.rank, status.step, "stuck", None, text, status.reason)


def _may_follow(status: WorkerStatus) -> bool:
    """Whether a process may have ended because another one was lost."""
    return status.exit_code in (-signal.SIGABRT, PeerLostError.exit_code)


def _blame_order(status: WorkerStatus) -> tuple[bool, bool, bool, int]:
    """Sorts independent ends first, and signals before exits."""
    assert status.exit_code is not None
    is_stopped, is_exit = status.exit_code in STOPPED, status.exit_code > 0
    return _may_follow(status), is_stopped, is_exit, status.rank


def describe_exit(code: int) -> str:
    """Says how a process ended, by the exit code that `subprocess` has for it.

    Example:
        >>> describe_exit(3), describe_exit(-9)
        ('ended with exit code 3', 'was killed by SIGKILL')
    """
    if code < 0:
        return f"was killed by {signal.Signals(-code).name}"
    return f"ended with exit code {code}"


def _blame_ended(status: WorkerStatus) -> Cause:
    assert status.exit_code is not None
    kind, code = "exit", status.exit_code
    text = describe_exit(code)
    if code < 0:
        kind, code = "signal", -code
    return Cause(status.rank, status.step, kind, code, text, status.reason)
