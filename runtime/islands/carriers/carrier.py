"""The interface of what carries members and their messages.

Between a member and the table, messages arrive in the order in which they were sent.
Sending does not wait for their arrival, so their arrays must not be changed afterwards.
"""

from typing import Protocol

from diamond.runtime.islands.frames import Message


class Link(Protocol):
    """A member's connection to the table."""

    def send(self, message: Message) -> None:
        """Says something to the table."""

    def receive(self) -> Message:
        """Waits for what the table says.

        Raises:
            ConnectionError: If the table is gone.
        """


class Carrier(Protocol):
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
