"""The launcher's event loop, which connects a coordinator to its members.

A *member* is a process that trains one model replica, identified by an id that is never
reused. The *coordinator* decides what each member does next, and the *transport* starts
members and carries their messages. The loop feeds messages, timeouts and failures to
the coordinator, sends its replies, and replaces lost members.

Every coordinator input is logged, so `replay` can reproduce a run exactly.
"""

import heapq
import itertools
from collections.abc import Callable
from typing import NamedTuple, Protocol

from diamond.runtime.failures import ChildExitError, RunError
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.transports.interface import Transport

POLL_INTERVAL = 0.05  # seconds between checks for stop requests and pending starts
# Seconds from the first ready member until a run may start with some ranks unfilled.
STARTUP_GRACE = 60.0
MIN_BACKOFF, MAX_BACKOFF = 1.0, 60.0  # seconds before a failed start is retried
# Messages that are only logged, and not passed to the coordinator.
STATUS_KINDS = ("running", "measured", "saved")
# Coordinator inputs that are not messages.
LOST, TICK, STOP = "lost", "tick", "stop"

Replies = list[tuple[int, Message]]  # (recipient, message) pairs
# Called as `log_event(name, **fields)`. See `journal` for the on-disk event names.
LogEventFn = Callable[..., None]


class Coordinator(Protocol):
    """A deterministic state machine that assigns work to members.

    A coordinator never reads a clock or the network. The current time is passed in as
    `now`, in seconds on the transport's clock, and outgoing messages are returned.
    """

    @property
    def step(self) -> int:
        """Training progress, in global batches."""

    @property
    def deadline(self) -> float:
        """Time at which `tick` must be called, or infinity if no timeout is pending."""

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Handles a message from `member`."""

    def remove_member(self, member: int, now: float) -> Replies:
        """Handles the permanent loss of `member`."""

    def tick(self, now: float) -> Replies:
        """Handles an expired `deadline` by proceeding without the missing members."""

    def stop(self) -> None:
        """Requests that the run save and end as soon as no work would be lost."""


class CoordinatorInput(NamedTuple):
    """A logged input of a coordinator. The field names are keys in `events.jsonl`.

    Attributes:
        now: Time in seconds on the transport's clock.
        kind: A message kind, or one of `LOST`, `TICK` and `STOP`.
        member: Id of the sender or of the lost member. -1 for `TICK` and `STOP`.
        num_bytes: Total size of the message's arrays.
    """

    now: float
    kind: str
    member: int = -1
    num_bytes: int = 0


def deliver(
    coordinator: Coordinator,
    transport: Transport,
    entry: CoordinatorInput,
    message: Message | None,
) -> None:
    """Passes one input to the coordinator and sends the resulting replies.

    `message` is None for `LOST`, `TICK` and `STOP`.
    """
    if entry.kind == STOP:
        coordinator.stop()
    if message is not None:
        replies = coordinator.receive(entry.member, message, entry.now)
    elif entry.kind == LOST:
        replies = coordinator.remove_member(entry.member, entry.now)
    else:
        replies = coordinator.tick(entry.now)
    for member, reply in replies:
        transport.send(member, reply)


def run_event_loop(
    coordinator: Coordinator,
    transport: Transport,
    num_members: int,
    log_event: LogEventFn,
    *,
    should_stop: Callable[[], bool] = lambda: False,
    max_restarts: int = 3,
) -> None:
    """Starts members and serves them until one reports the end of the run.

    Args:
        coordinator: A `RoundCoordinator` or a `ServerCoordinator`.
        transport: An open transport that has not started any member.
        num_members: Number of members to keep alive, including spares.
        log_event: Receives coordinator inputs, status reports and member losses.
        should_stop: Polled on every iteration. Return true to save and stop, or raise
            to abort immediately.
        max_restarts: How many times all members may be lost without any progress.

    Raises:
        ChildExitError: If a member reports an error during training, or during startup
            while the run has made no progress.
        RunError: If `max_restarts` is exceeded.
    """

    def dispatch(kind: str, member: int = -1, message: Message | None = None) -> None:
        """Logs a coordinator input and delivers it."""
        num_bytes = sum(array.nbytes for array in message.arrays) if message else 0
        entry = CoordinatorInput(transport.now(), kind, member, num_bytes)
        log_event("heard", **entry._asdict())
        deliver(coordinator, transport, entry, message)

    member_ids = itertools.count()
    start_times = [transport.now()] * num_members  # min-heap of pending starts
    ready: set[int] = set()  # live members that have finished compiling
    highest_step = coordinator.step
    num_failures = 0
    backoff = 0.0
    has_trained = is_stopping = False
    while True:
        while start_times and start_times[0] <= transport.now():
            heapq.heappop(start_times)
            transport.start(next(member_ids))
        if should_stop() and not is_stopping:
            is_stopping = True
            dispatch(STOP)

        timeout = min(coordinator.deadline - transport.now(), POLL_INTERVAL)
        if received := transport.receive(timeout):
            member, message = received
            fields = dict(message.header)
            kind = fields.pop("kind")
            if kind == "end":
                log_event("ended", member=member)
                return
            if kind in STATUS_KINDS:
                log_event(kind, member=member, **fields)
            elif kind == "fail":
                # A startup error after others have trained is not fatal. It points to
                # a bad host, and is handled below once the member has exited.
                if member in ready or not has_trained:
                    raise ChildExitError(fields["reason"], fields["code"])
            else:
                if member not in ready:
                    ready.add(member)
                    backoff = 0.0
                dispatch(kind, member, message)
        if transport.now() >= coordinator.deadline:
            dispatch(TICK)
        # Steps that are repeated after a rollback do not count as progress.
        if coordinator.step > highest_step:
            highest_step = coordinator.step
            num_failures = 0
            has_trained = True

        for member, reason in transport.pop_lost().items():
            if member in ready:
                ready.remove(member)
                heapq.heappush(start_times, transport.now())
                num_failures += 1
            else:
                # The member died during startup, so back off exponentially. A run that
                # has never trained retries quickly instead, in order to fail fast.
                heapq.heappush(start_times, transport.now() + backoff)
                limit = MAX_BACKOFF if has_trained else MIN_BACKOFF
                backoff = min(max(2 * backoff, MIN_BACKOFF), limit)
                # One bad host must not use up the restarts while others are training.
                if not (ready and has_trained):
                    num_failures += 1
            # One machine can take down all members, which counts as a single restart.
            if num_failures > max_restarts * num_members:
                raise RunError(
                    f"member {member} {reason}; giving up after {num_failures} members "
                    "were lost without progress (see --restarts)"
                )
            log_event("gone", member=member, reason=reason)
            dispatch(LOST, member)
