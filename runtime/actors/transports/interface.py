"""The two ends of the connection between the coordinator and its members.

A member trains one model replica, as a thread, a local process or a process on a Ray
node. The launcher starts members and talks to all of them through a `Transport`. Each
member talks back through a `Link`.

Messages to or from one member arrive in the order in which they were sent. Sending is
asynchronous and avoids copies, so arrays must not be modified after they are sent.
"""

import dataclasses
import faulthandler
import queue
import threading
import time
from typing import Protocol, Self

from diamond.runtime.actors.messages import Message

LossReason = str  # a phrase to follow "worker N", such as "was killed by SIGKILL"
# Messages and losses take the same path, so that a loss cannot overtake the member's
# last messages. Each comes with the member's id.
Delivery = tuple[int, Message | LossReason]
Inbox = queue.Queue[Delivery]


class Link(Protocol):
    """A member's connection to the coordinator."""

    def send(self, message: Message) -> None:
        """Queues a message for the coordinator without blocking."""

    def receive(self) -> Message:
        """Blocks until the coordinator's next message arrives.

        Raises:
            ConnectionError: If the coordinator is gone.
        """


@dataclasses.dataclass
class WatchdogLink:
    """A `Link` that exits the process if handling one message takes too long.

    Heartbeats cannot detect a hung device or disk, because a separate thread sends
    them.

    Attributes:
        link: The wrapped connection.
        timeout: Seconds allowed between one `receive` returning and the next call.
    """

    link: Link
    timeout: float
    _is_armed: bool = False
    _lock: threading.Lock = dataclasses.field(default_factory=threading.Lock)

    def send(self, message: Message) -> None:
        """Forwards a message, leaving the watchdog running."""
        self.link.send(message)

    def receive(self) -> Message:
        """Waits for a message with the watchdog disarmed, and then restarts it."""
        with self._lock:
            self._is_armed = False
            faulthandler.cancel_dump_traceback_later()
        message = self.link.receive()
        self._is_armed = True
        self.restart()
        return message

    def restart(self) -> None:
        """Gives a running watchdog its whole time again. Any thread may call this."""
        with self._lock:
            if self._is_armed:
                # `faulthandler` needs no GIL, and prints where the member is stuck.
                faulthandler.dump_traceback_later(self.timeout, exit=True)


class ReadAheadLink:
    """A `Link` that receives on a thread, so that messages arrive while a member works.

    A socket's buffer holds too little for that, and would stall the sender.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        self.send = link.send
        self._inbox = queue.Queue[Message | Exception]()
        threading.Thread(target=self._read, daemon=True, name="read ahead").start()

    def put(self, message: Message | Exception) -> None:
        """Adds a message, or an error, from another source. Any thread may call it."""
        self._inbox.put(message)

    def has_message(self) -> bool:
        """Returns whether `receive` would return, or raise, without waiting."""
        return not self._inbox.empty()

    def receive(self) -> Message:
        """Blocks until the coordinator's next message has arrived."""
        if isinstance(content := self._inbox.get(), Exception):
            self._inbox.put(content)  # Every later call fails too.
            raise content
        return content

    def _read(self) -> None:
        try:
            while True:
                self._inbox.put(self._link.receive())
        except Exception as error:  # Otherwise the member would wait for ever.
            self._inbox.put(error)


class Transport(Protocol):
    """Starts members, carries their messages, and detects their loss."""

    def start(self, member: int) -> None:
        """Starts a member with an unused id. The member sends the first message."""

    def send(self, member: int, message: Message) -> None:
        """Queues a message for `member`, or drops it if the member is lost."""

    def receive(self, timeout: float) -> Delivery | None:
        """Returns the next message or loss of any member, or None on a timeout.

        A member that exits is reported only after all its messages have been received.
        No message from a member is delivered after its loss has been reported.
        """

    def now(self) -> float:
        """Returns the time in seconds, on the clock used for timeouts."""


class Listener(Protocol):
    """A thread that forwards one member's messages to an `Inbox`."""

    def send(self, message: Message) -> None:
        """Queues a message for the member."""

    def terminate(self) -> None:
        """Starts shutting the member down, without blocking."""

    def join(self) -> None:
        """Waits until the member has been shut down."""


class ListenerTransport:
    """Base of the transports that run one `Listener` thread per member.

    Subclasses implement `Transport.start` by adding a listener to `_listeners`. Leaving
    the `with` block terminates all members.
    """

    def __init__(self) -> None:
        self._listeners: dict[int, Listener] = {}
        self._inbox: Inbox = queue.Queue()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        # Copy, because in a Ray actor `receive` may be running in another thread.
        listeners = list(self._listeners.values())
        # Signal all members before joining any, so that they shut down in parallel.
        for listener in listeners:
            listener.terminate()
        for listener in listeners:
            listener.join()

    def send(self, member: int, message: Message) -> None:
        """Queues a message for `member`, or drops it if the member is lost."""
        if listener := self._listeners.get(member):
            listener.send(message)

    def receive(self, timeout: float) -> Delivery | None:
        """Returns the next message or loss of any member, or None on a timeout."""
        try:
            member, content = self._inbox.get(timeout=max(timeout, 0.0))
        except queue.Empty:
            return None
        if isinstance(content, LossReason):
            del self._listeners[member]
        return member, content

    def now(self) -> float:
        """Returns the monotonic time in seconds."""
        return time.monotonic()
