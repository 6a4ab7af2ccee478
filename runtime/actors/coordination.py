"""The interface of a coordinator, which decides what each member does next.

`event_loop` drives a coordinator with live inputs, and `replay` with logged ones. The
implementations are in `rounds/` and `server/`.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from diamond.runtime.actors.messages import Message

# Time from the first ready member until a run may start with some ranks unfilled.
STARTUP_GRACE_SECONDS = 60.0
# Coordinator inputs that are not messages.
LOST = "lost"
TICK = "tick"
STOP = "stop"
SAVE = "save"
NO_MEMBER = -1  # what the log stores as the member of a `TICK`, `STOP` or `SAVE`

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

    def request_save(self) -> None:
        """Requests a checkpoint at the next step that can have one."""


class CoordinatorInput(NamedTuple):
    """A logged input of a coordinator. The field names are keys in `events.jsonl`.

    Attributes:
        now: Time in seconds on the transport's clock.
        kind: A message kind, or one of `LOST`, `TICK`, `STOP` and `SAVE`.
        member: Id of the sender or of the lost member, if any.
        num_bytes: Total size of the message's arrays.
    """

    now: float
    kind: str
    member: int
    num_bytes: int


def deliver_input(
    coordinator: Coordinator,
    send: Callable[[int, Message], None],
    event: CoordinatorInput,
    message: Message | None,
) -> None:
    """Passes one input to the coordinator and sends the resulting replies.

    `message` is None for `LOST`, `TICK`, `STOP` and `SAVE`.
    """
    if event.kind == SAVE:
        coordinator.request_save()
        return
    if event.kind == STOP:
        coordinator.stop()
    if message is not None:
        replies = coordinator.receive(event.member, message, event.now)
    elif event.kind == LOST:
        replies = coordinator.remove_member(event.member, event.now)
    else:
        replies = coordinator.tick(event.now)
    for member, reply in replies:
        send(member, reply)
