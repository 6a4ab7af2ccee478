"""The launcher's event loop, which connects a coordinator to its members.

The coordinator decides what each member does next, and the *transport* starts members
and carries their messages. The loop feeds messages, timeouts and failures to the
coordinator, sends its replies, and replaces lost members.

Every input that decides something is logged, so `replay` can reproduce a run exactly.
"""

import heapq
import itertools
import math
from collections.abc import Callable

from diamond.runtime.actors import protocol
from diamond.runtime.actors.coordination import (
    LOST,
    NO_MEMBER,
    SAVE,
    STOP,
    TICK,
    Coordinator,
    CoordinatorInput,
    LogEventFn,
    deliver_input,
)
from diamond.runtime.actors.messages import Message, to_typed
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.server import protocol as server
from diamond.runtime.actors.transports.interface import Transport
from diamond.runtime.failures import ChildExitError, RunError

POLL_SECONDS = 0.05  # between checks for stop requests and pending starts
# These bound the wait before a failed start is retried.
MIN_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 60.0
_FROM_MEMBER = protocol.REPORTS | rounds.FROM_MEMBER | server.FROM_MEMBER


def run_event_loop(
    coordinator: Coordinator,
    transport: Transport,
    num_members: int,
    log_event: LogEventFn,
    *,
    should_stop: Callable[[], bool] = lambda: False,
    max_restarts: int = 3,
    save_seconds: float | None = None,
) -> None:
    """Starts members and serves them until one reports the end of the run.

    Args:
        coordinator: That of rounds, or of a parameter server.
        transport: An open transport that has not started any member.
        num_members: Number of members to keep alive, including spares.
        log_event: Receives coordinator inputs, status reports and member losses.
        should_stop: Polled on every iteration. Return true to save and stop, or raise
            to abort immediately.
        max_restarts: How many times all members may be lost without any progress.
        save_seconds: The interval of checkpoints by the clock, or None for none.

    Raises:
        ChildExitError: If a member reports an error during training, or during startup
            while the run has made no progress.
        RunError: If `max_restarts` is exceeded.
    """

    def dispatch(
        kind: str, member: int = NO_MEMBER, message: Message | None = None
    ) -> None:
        """Logs a coordinator input and delivers it."""
        num_bytes = message.num_bytes if message else 0
        event = CoordinatorInput(transport.now(), kind, member, num_bytes)
        if message is None or message.is_logged:
            log_event("heard", **event._asdict())
        deliver_input(coordinator, transport.send, event, message)

    pool = _MemberPool(transport, num_members, max_restarts, coordinator.step)
    is_stopping = False
    interval = save_seconds or math.inf
    save_at = transport.now() + interval
    while True:
        pool.start_due_members()
        if should_stop() and not is_stopping:
            is_stopping = True
            dispatch(STOP)
        if transport.now() >= save_at:
            save_at = transport.now() + interval
            dispatch(SAVE)

        timeout = min(coordinator.deadline - transport.now(), POLL_SECONDS)
        member, content = transport.receive(timeout) or (NO_MEMBER, None)
        if isinstance(content, Message):
            content = to_typed(content, _FROM_MEMBER)
        match content:
            case protocol.End():
                log_event("ended", member=member)
                return
            case protocol.Failed(reason, code):
                pool.raise_if_fatal(member, ChildExitError(reason, code))
            case protocol.Running() | protocol.Saved() | protocol.Measured():
                log_event(content.kind, member=member, **content.export_fields())
                if isinstance(content, protocol.Measured):  # It may end the run.
                    dispatch(content.kind, member, content)
            case Message():
                if isinstance(content, protocol.Ready):
                    pool.mark_ready(member)
                dispatch(content.kind, member, content)
            case str(reason):
                pool.replace_member(member, reason)
                log_event("gone", member=member, reason=reason)
                dispatch(LOST, member)
        if transport.now() >= coordinator.deadline:
            dispatch(TICK)
        pool.record_step(coordinator.step)


class _MemberPool:
    """Keeps `num_members` members alive, until too many are lost without progress."""

    def __init__(
        self, transport: Transport, num_members: int, max_restarts: int, step: int
    ) -> None:
        self._transport = transport
        self._member_ids = itertools.count()
        self._start_times = [transport.now()] * num_members  # min-heap
        self._ready: set[int] = set()  # live members that have finished compiling
        # One machine can take down all members, which counts as a single restart.
        self._max_failures = max_restarts * num_members
        self._num_failures = 0
        self._backoff_seconds = 0.0
        self._highest_step = step
        self._has_trained = False

    def start_due_members(self) -> None:
        while self._start_times and self._start_times[0] <= self._transport.now():
            heapq.heappop(self._start_times)
            self._transport.start(next(self._member_ids))

    def mark_ready(self, member: int) -> None:
        if member not in self._ready:
            self._ready.add(member)
            self._backoff_seconds = 0.0

    def record_step(self, step: int) -> None:
        # Steps that are repeated after a rollback do not count as progress.
        if step > self._highest_step:
            self._highest_step = step
            self._num_failures = 0
            self._has_trained = True

    def raise_if_fatal(self, member: int, error: ChildExitError) -> None:
        # A startup error after others have trained is not fatal. It points to a bad
        # host, and `replace_member` handles it once the member has exited.
        if member in self._ready or not self._has_trained:
            raise error

    def replace_member(self, member: int, reason: str) -> None:
        """Schedules the start of a lost member's successor, or raises `RunError`."""
        now = self._transport.now()
        if member in self._ready:
            self._ready.remove(member)
            heapq.heappush(self._start_times, now)
            self._num_failures += 1
        else:
            # The member died during startup, so back off exponentially. A run that has
            # never trained retries quickly instead, in order to fail fast.
            heapq.heappush(self._start_times, now + self._backoff_seconds)
            limit = MAX_BACKOFF_SECONDS if self._has_trained else MIN_BACKOFF_SECONDS
            doubled = max(2 * self._backoff_seconds, MIN_BACKOFF_SECONDS)
            self._backoff_seconds = min(doubled, limit)
            # One bad host must not use up the restarts while others are training.
            if not (self._ready and self._has_trained):
                self._num_failures += 1
        if self._num_failures > self._max_failures:
            raise RunError(
                f"worker {member} {reason}; giving up after {self._num_failures} "
                "workers were lost without progress (see --restarts)"
            )
