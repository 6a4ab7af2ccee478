"""Runs a table or a server: hears the members, and starts others for the lost."""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from diamond.runtime.failures import EndedWith, RunFailed
from diamond.runtime.islands.carriers.carrier import Carrier
from diamond.runtime.islands.frames import Message

POLL = 0.05  # seconds between two looks for lost members
# Seconds after which a run begins without members that do not come, if it may.
BEGIN_PATIENCE = 60.0
REPORTS = ("measured", "saved")
LOST, TICK, STOP = "lost", "tick", "stop"

Replies = list[tuple[int, Message]]
Note = Callable[[dict[str, Any]], None]


class Coordinator(Protocol):
    """Decides who does what. It has no clock: what it does follows from its inputs.

    Attributes:
        num_meetings: How often the work of members went into the model.
    """

    num_meetings: int

    @property
    def deadline(self) -> float:
        """When `tick` is due, if nothing happens before."""

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Takes what a member says, and returns the replies that are due."""

    def lose(self, member: int, now: float) -> Replies:
        """Goes on without a member that is gone."""

    def tick(self, now: float) -> Replies:
        """Goes on without those that were waited for long enough."""

    def stop(self) -> None:
        """Lets the run end, and be saved, as soon as that loses nothing."""


class Input(NamedTuple):
    """What a coordinator is told.

    Attributes:
        now: When, on the carrier's clock.
        kind: The kind of message, or `LOST`, `TICK` or `STOP`.
        member: Who speaks, or is lost.
        num_bytes: Those of the message's arrays.
    """

    now: float
    kind: str
    member: int = -1
    num_bytes: int = 0


def deliver(
    coordinator: Coordinator, carrier: Carrier, told: Input, message: Message | None
) -> None:
    """Tells a coordinator something, and sends its replies."""
    if told.kind == STOP:
        coordinator.stop()
    if message is not None:
        replies = coordinator.receive(told.member, message, told.now)
    elif told.kind == LOST:
        replies = coordinator.lose(told.member, told.now)
    else:
        replies = coordinator.tick(told.now)
    for member, reply in replies:
        carrier.send(member, reply)


def drive(
    coordinator: Coordinator,
    carrier: Carrier,
    num_members: int,
    note: Note,
    *,
    should_stop: Callable[[], bool] = lambda: False,
    max_restarts: int = 3,
) -> None:
    """Runs members until all steps are taken, saved and evaluated.

    Args:
        coordinator: The table or the server.
        carrier: What starts members, and brings their messages.
        num_members: Members to keep alive, with those that wait for a place.
        note: Is told what members report, why they are lost, and each `Input`, by which
            a run is replayed.
        should_stop: Is asked again and again; it may raise to end the run at once.
        max_restarts: How often all members may be lost without a meeting between.

    Raises:
        EndedWith: If a member has failed as all others would.
        RunFailed: If no member stays.
    """

    def tell(kind: str, member: int = -1, message: Message | None = None) -> None:
        num_bytes = sum(array.nbytes for array in message.arrays) if message else 0
        told = Input(carrier.now(), kind, member, num_bytes)
        note({"event": "heard", **told._asdict()})
        deliver(coordinator, carrier, told, message)

    for member in range(num_members):
        carrier.start(member)
    num_started, num_failed, num_meetings, is_stopping = num_members, 0, 0, False
    while True:
        if should_stop() and not is_stopping:
            is_stopping = True
            tell(STOP)
        heard = carrier.receive(min(coordinator.deadline - carrier.now(), POLL))
        if heard is not None:
            member, message = heard
            details = dict(message.head)
            said = details.pop("do")
            if said == "fail":
                raise EndedWith(details["reason"], details["code"])
            if said == "end":
                note({"event": "ended", "member": member})
                return
            if said in REPORTS:
                note({"event": said, **details})
            else:
                tell(said, member, message)
        if carrier.now() >= coordinator.deadline:
            tell(TICK)
        for member, reason in carrier.lost().items():
            if coordinator.num_meetings > num_meetings:
                num_failed, num_meetings = 0, coordinator.num_meetings
            num_failed += 1
            # A machine takes many members with it, which is one failure and not many.
            if num_failed > max_restarts * num_members:
                raise RunFailed(
                    f"member {member} {reason}, and no restart is left: {num_failed} "
                    "were lost without a meeting between; see --restarts"
                )
            note({"event": "gone", "member": member, "reason": reason})
            tell(LOST, member)
            carrier.start(num_started)
            num_started += 1
