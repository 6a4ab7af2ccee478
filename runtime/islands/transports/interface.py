"""The interface of what carries members and their messages.

Between a member and the table, messages arrive in the order in which they were sent.
Sending does not wait for their arrival, so their arrays must not be changed afterwards.
"""

import faulthandler
import queue
from typing import NamedTuple, Protocol

from diamond.runtime.islands.messages import Message


class Link(Protocol):
    """A member's connection to the table."""

    def send(self, message: Message) -> None:
        """Says something to the table."""

    def receive(self) -> Message:
        """Waits for what the table says.

        Raises:
            ConnectionError: If the coordinator is gone.
        """


class WatchdogLink(NamedTuple):
    """Ends the process of a member that works for too long on what it was told.

    Its heartbeat comes from another thread, and goes on while a device or a disk hangs.
    """

    link: Link
    seconds: float

    def send(self, message: Message) -> None:
        """See `Link`."""
        self.link.send(message)

    def receive(self) -> Message:
        """See `Link`."""
        faulthandler.cancel_dump_traceback_later()
        message = self.link.receive()
        # It needs no lock of the interpreter, and prints where the member hangs.
        faulthandler.dump_traceback_later(self.seconds, exit=True)
        return message


class Transport(Protocol):
    """Starts members, each with a number of its own, and talks to them."""

    def start(self, member: int) -> None:
        """Starts a member, which then speaks first."""

    def send(self, member: int, message: Message) -> None:
        """Says something to a member; nothing happens if it is gone."""

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """Returns who says what, or None if nobody does for so long or one is lost."""

    def lost(self) -> dict[int, str]:
        """Returns which members are gone since the last call, each with the reason.

        A member that has ended is named after all that it said was received. Nothing
        is received from a member once it has been named.
        """

    def now(self) -> float:
        """Returns the time in seconds, on the clock by which `receive` waits."""


class Inbox:
    """What threads hear of members. A loss is queued too, so that it overtakes nothing.

    Example:
        >>> inbox = Inbox()
        >>> inbox.put(3, Message({}))
        >>> inbox.put(3, "has ended")
        >>> inbox.lost(), inbox.receive(0), inbox.receive(0), inbox.lost()
        ({}, (3, Message(header={}, arrays=())), None, {3: 'has ended'})
    """

    def __init__(self) -> None:
        self._heard: queue.Queue[tuple[int, Message | str]] = queue.Queue()
        self._gone: dict[int, str] = {}

    def put(self, member: int, content: Message | str) -> None:
        """Adds a member's message or, last of all, the reason of its loss."""
        self._heard.put((member, content))

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """See `Transport`."""
        try:
            member, content = self._heard.get(timeout=max(seconds, 0.0))
        except queue.Empty:
            return None
        if isinstance(content, Message):
            return member, content
        self._gone[member] = content
        return None

    def lost(self) -> dict[int, str]:
        """See `Transport`."""
        gone, self._gone = self._gone, {}
        return gone
