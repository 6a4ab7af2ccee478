"""Sorts the messages that reach a member, which may come in no fixed order.

A stage hears from both neighbors, from its replicas and from the coordinator over one
link. It takes each kind of message when it is ready for it, and the others wait.

The coordinator can interrupt a member that is blocked in the middle of a step. Such
messages are raised as exceptions, which unwind to the point where work resumes.
"""

from collections.abc import Callable, Sequence
from typing import Any

from diamond.compiler.actors.collectives import Contribution
from diamond.runtime.actors.messages import Array, Message, to_typed
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.transports.interface import Link


class GroupChangedError(Exception):
    """The group has changed, so the current step's collectives must be repeated."""


class RollbackError(Exception):
    """The run is rolling back to its latest checkpoint."""


class Inbox:
    """A member's messages from one start of training until the next rollback.

    From then on, every method that waits for a message raises `RollbackError`.

    Args:
        link: The connection to the coordinator.
        has_mail: Says whether `link` has a message that it can return at once.

    Attributes:
        instruction: The latest instruction that the member has taken.
        generation: The generation of its team, as `stages/mailbox.py` explains.
        handlers: Each gets the messages of one kind as soon as they come.
    """

    def __init__(self, link: Link, has_mail: Callable[[], bool]) -> None:
        self.link = link
        self.instruction = protocol.Instruction()
        self.generation = 0
        self.handlers: dict[str, Callable[[Any], None]] = {}
        self._has_mail = has_mail
        self._unread: list[Message] = []
        self._interruption: type[Exception] | None = None

    def take(self, *kinds: type[Message]) -> Message:
        """Waits for the oldest unread message of one of these kinds."""
        while not any(fits := [isinstance(x, kinds) for x in self._unread]):
            self.wait()
        message = self._unread.pop(fits.index(True))
        if isinstance(message, protocol.Instruct):
            self.instruction = message.instruction
        if isinstance(message, protocol.Train):
            self.generation = message.generation or 0
        return message

    def collect(self) -> None:
        """Sorts in the messages that have come, without waiting for more."""
        while self._has_mail():
            self.wait()

    def wait(self) -> None:
        """Blocks until one more message has come, of any kind."""
        # Code that handles the error may try to tell its peers, and must not wait.
        self.check_interruption()
        try:
            message = to_typed(self.link.receive(), protocol.TO_MEMBER)
            if isinstance(message, protocol.Rollback):
                raise RollbackError
        except (RollbackError, ConnectionError) as error:
            self._interruption = type(error)
            raise
        self.handlers.get(message.kind, self._unread.append)(message)

    def check_interruption(self) -> None:
        """Raises again if a rollback, or the coordinator's end, has been met."""
        if self._interruption is not None:
            raise self._interruption

    def communicate(
        self,
        is_last: bool,
        contributions: Sequence[Contribution],
        meanwhile: Callable[[], None] = lambda: None,
    ) -> Sequence[Array]:
        """Performs a batch of collectives, or raises `GroupChangedError`."""
        attempt = self.instruction.attempt
        self.link.send(protocol.encode_contributions(contributions, attempt, is_last))
        meanwhile()
        reply = self.take(protocol.Results, protocol.Regroup)
        if isinstance(reply, protocol.Regroup):
            raise GroupChangedError
        return reply.arrays
