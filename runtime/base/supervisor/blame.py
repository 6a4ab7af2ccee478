"""Root-cause analysis for a failed multi-process run.

When one worker dies, the others soon fail too, because their collectives raise or JAX
aborts them. Given a snapshot of all workers, `find_cause` picks the one whose failure
was not a consequence of another's. The supervisor uses the resulting `Cause` to decide
whether to restart and which host to drop.
"""

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.system.stop_signals import STOP_SIGNALS
from diamond.runtime.failures import DEVICE_HAS_FAILED, PeerLostError, SetupError

# Worker exit codes, as defined in `failures.py`: an invalid configuration or setup.
REJECTED_CODES = (1, 2)
# Training failed, e.g. on a non-finite loss or unreadable data.
FAILED_CODES = (3,)
# The worker stopped on a signal.
STOPPED_CODES = tuple(128 + number for number in STOP_SIGNALS)
# The `Cause.kind` used when the supervisor stops the workers to readmit lost hosts.
PAUSED: Final = "paused"
# Maximum time from the start of a process to its first heartbeat.
STARTUP_TIMEOUT_SECONDS = 120.0

CauseKind = Literal["exit", "signal", "frozen", "stuck", "paused"]


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """A snapshot of one worker process.

    Attributes:
        rank: Index of the worker.
        exit_code: As in `subprocess`: None while running, `-N` if killed by signal N.
        seconds_silent: Time since the last heartbeat, or since launch if there is none.
        step: Last reported training step, or None before training starts.
        has_heartbeat: Whether the worker has written its first heartbeat.
        reason: The worker's own explanation of its exit, if any.
        num_start_notes: Notes before the first step, which show that the start goes on.
    """

    rank: int
    exit_code: int | None
    seconds_silent: float
    step: int | None
    has_heartbeat: bool = True
    reason: str | None = None
    num_start_notes: int = 0


@dataclass(frozen=True, slots=True)
class Cause:
    """The event that ended one attempt at a run.

    Attributes:
        rank: Index of the responsible worker.
        step: That worker's last reported step, if any.
        kind: `"exit"`, `"signal"`, `"frozen"` (no heartbeat), `"stuck"` (no progress)
            or `PAUSED`, which is not a failure.
        code: Exit code for `"exit"`, signal number for `"signal"`, otherwise None.
        text: A phrase to follow "rank N", e.g. `"was killed by SIGKILL"`.
        reason: The worker's own explanation, if any.
        follows_host_change: Whether an earlier attempt ran on different hosts.
    """

    rank: int
    step: int | None
    kind: CauseKind
    code: int | None
    text: str
    reason: str | None = None
    follows_host_change: bool = False

    @property
    def is_final(self) -> bool:
        """Whether the worker exited deliberately, so that restarting is pointless."""
        codes = REJECTED_CODES + FAILED_CODES + STOPPED_CODES
        return self.kind == "exit" and self.code in codes and not self._is_host_fault

    @property
    def is_crash(self) -> bool:
        """Whether this merits a crash report, unlike a usage error or a stop signal."""
        is_orderly = self.kind == "exit" and self.code in REJECTED_CODES + STOPPED_CODES
        return not is_orderly or self._is_host_fault

    @property
    def _is_host_fault(self) -> bool:
        # The same command has started before, so a setup error must be due to the host,
        # e.g. one that came back without its GPU.
        return self.follows_host_change and self.code == SetupError.exit_code


def find_cause(
    statuses: Sequence[WorkerStatus], heartbeat_timeout: float
) -> Cause | None:
    """Returns the root cause if any worker has failed or frozen, otherwise None.

    Args:
        statuses: A snapshot of each worker.
        heartbeat_timeout: Seconds of silence after which a worker counts as frozen.

    Example:
        >>> running = WorkerStatus(0, None, 0.3, 12)
        >>> find_cause([running, WorkerStatus(1, -9, 0.7, 11)], 30).text
        'was killed by SIGKILL'
    """
    failures = [_blame_exit(s, s.exit_code) for s in statuses if s.exit_code]
    # JAX uses the same timeout and may abort the healthy workers just before ours
    # expires. Halve the limit after a failure so that the frozen worker is still found.
    timeout = heartbeat_timeout / 2 if failures else heartbeat_timeout
    frozen = [status for status in statuses if _is_frozen(status, timeout)]
    # A frozen worker takes the blame only if it can explain all of the exits.
    if frozen and all(_is_secondary(cause) for cause in failures):
        status = max(frozen, key=lambda status: status.seconds_silent)
        text = f"had no heartbeat for {status.seconds_silent:.0f} s"
        return Cause(status.rank, status.step, "frozen", None, text, status.reason)
    # Blame kills first, then errors, requested stops and secondary failures.
    return min(
        failures,
        key=lambda c: (
            _is_secondary(c),
            c.code in STOPPED_CODES,
            c.kind == "exit",
            c.rank,
        ),
        default=None,
    )


def blame_stuck(statuses: Sequence[WorkerStatus], text: str) -> Cause:
    """Blames the worker with the lowest step, which the others must be waiting for.

    Args:
        statuses: Snapshots of the candidate workers. Must not be empty.
        text: The `Cause.text` to report, e.g. `"took no step for 60 s"`.
    """
    status = min(statuses, key=lambda s: -1 if s.step is None else s.step)
    return Cause(status.rank, status.step, "stuck", None, text, status.reason)


def _blame_exit(status: WorkerStatus, code: int) -> Cause:
    kind: CauseKind = "signal" if code < 0 else "exit"
    # A worker that stopped on request has already printed its reason.
    reason = None if code in STOPPED_CODES else status.reason
    return Cause(status.rank, status.step, kind, abs(code), describe_exit(code), reason)


def _is_frozen(status: WorkerStatus, timeout: float) -> bool:
    if not status.has_heartbeat:
        timeout = max(timeout, STARTUP_TIMEOUT_SECONDS)
    return status.exit_code is None and status.seconds_silent > timeout


def _is_secondary(cause: Cause) -> bool:
    """Returns whether a worker's exit looks like a reaction to a peer's failure."""
    if cause.kind == "signal":
        return cause.code == signal.SIGABRT
    if DEVICE_HAS_FAILED in (cause.reason or ""):  # It has the code of a lost peer.
        return False
    names_a_peer = SEE_ITS_OUTPUT in (cause.reason or "")
    return cause.code == PeerLostError.exit_code or names_a_peer


def describe_exit(code: int) -> str:
    """Describes a `subprocess` return code as a verb phrase.

    Example:
        >>> describe_exit(3), describe_exit(-9)
        ('ended with exit code 3', 'was killed by SIGKILL')
    """
    if code < 0:
        return f"was killed by {signal.Signals(-code).name}"
    return f"ended with exit code {code}"
