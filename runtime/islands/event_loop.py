"""Runs a table or a server: hears the members, and starts others for the lost."""

import heapq
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from diamond.runtime.failures import ChildExitError, RunError
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.transports.interface import Transport

POLL_INTERVAL = 0.05  # seconds between two looks for lost members
# Seconds after which a run begins without members that do not come, if it may.
STARTUP_GRACE = 60.0
MAX_PAUSE = 60.0  # seconds before a member is started, if others have failed to start
REPORTS = ("running", "measured", "saved")
LOST, TICK, STOP = "lost", "tick", "stop"

Replies = list[tuple[int, Message]]
LogEventFn = Callable[[dict[str, Any]], None]


class Coordinator(Protocol):
    """Decides who does what. It has no clock: all it does follows from its inputs."""

    @property
    def step(self) -> int:
        """The step of the run, by the examples that are trained."""

    @property
    def deadline(self) -> float:
        """When `tick` is due, if nothing happens before."""

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Takes what a member says, and returns the replies that are due."""

    def remove_member(self, member: int, now: float) -> Replies:
        """Goes on without a member that is gone."""

    def tick(self, now: float) -> Replies:
        """Goes on without those that were waited for long enough."""

    def stop(self) -> None:
        """Lets the run end, and be saved, as soon as that loses nothing."""


class CoordinatorInput(NamedTuple):
    """What a coordinator is told.

    Attributes:
        now: When, on the transport's clock.
        kind: The kind of message, or `LOST`, `TICK` or `STOP`.
        member: Who speaks, or is lost.
        num_bytes: Those of the message's arrays.
    """

    now: float
    kind: str
    member: int = -1
    num_bytes: int = 0


def deliver(
    coordinator: Coordinator,
    transport: Transport,
    told: CoordinatorInput,
    message: Message | None,
) -> None:
    """Tells a coordinator something, and sends its replies."""
    if told.kind == STOP:
        coordinator.stop()
    if message is not None:
        replies = coordinator.receive(told.member, message, told.now)
    elif told.kind == LOST:
        replies = coordinator.remove_member(told.member, told.now)
    else:
        replies = coordinator.tick(told.now)
    for member, reply in replies:
        transport.send(member, reply)


def run_event_loop(
    coordinator: Coordinator,
    transport: Transport,
    num_members: int,
    note: LogEventFn,
    *,
    should_stop: Callable[[], bool] = lambda: False,
    max_restarts: int = 3,
) -> None:
    """Runs members until all steps are taken, saved and evaluated.

    Args:
        coordinator: The table or the server.
        transport: What starts members, and brings their messages.
        num_members: Members to keep alive, with those that wait for a place.
        note: Is told what members report, why they are lost, and each `Input`, by which
            a run is replayed.
        should_stop: Is asked again and again; it may raise to end the run at once.
        max_restarts: How often all members may be lost without progress.

    Raises:
        ChildExitError: If a member has failed in training, or before any progress.
        RunError: If no member stays.
    """

    def tell(kind: str, member: int = -1, message: Message | None = None) -> None:
        num_bytes = sum(array.nbytes for array in message.arrays) if message else 0
        told = CoordinatorInput(transport.now(), kind, member, num_bytes)
        note({"event": "heard", **told._asdict()})
        deliver(coordinator, transport, told, message)

    numbers, starts = itertools.count(), [transport.now()] * num_members
    ready: set[int] = set()  # have compiled, and live
    farthest, num_failed, pause, is_stopping = coordinator.step, 0, 0.0, False
    has_trained = False
    while True:
        while starts and starts[0] <= transport.now():
            heapq.heappop(starts)
            transport.start(next(numbers))
        if should_stop() and not is_stopping:
            is_stopping = True
            tell(STOP)
        if heard := transport.receive(
            min(coordinator.deadline - transport.now(), POLL_INTERVAL)
        ):
            member, message = heard
            details = dict(message.header)
            said = details.pop("kind")
            if said == "end":
                note({"event": "ended", "member": member})
                return
            if said in REPORTS:
                note({"event": said, "member": member, **details})
            elif said != "fail":
                pause = pause if member in ready else 0.0
                ready.add(member)
                tell(said, member, message)
            elif member in ready or not has_trained:
                # Else its host is at fault, since others have started: it is only lost.
                raise ChildExitError(details["reason"], details["code"])
        if transport.now() >= coordinator.deadline:
            tell(TICK)
        # Steps that are taken again from a checkpoint are no progress.
        if coordinator.step > farthest:
            farthest, num_failed, has_trained = coordinator.step, 0, True
        for member, reason in transport.lost().items():
            heapq.heappush(
                starts, transport.now() + (0.0 if member in ready else pause)
            )
            if member not in ready:
                pause = min(max(2 * pause, 1.0), MAX_PAUSE if has_trained else 1.0)
            # A host that cannot start a member does not end those that train.
            num_failed += member in ready or not (ready and has_trained)
            ready.discard(member)
            # A machine takes many members with it, which is one failure and not many.
            if num_failed > max_restarts * num_members:
                raise RunError(
                    f"member {member} {reason}, and no restart is left: {num_failed} "
                    "were lost without progress; see --restarts"
                )
            note({"event": "gone", "member": member, "reason": reason})
            tell(LOST, member)
