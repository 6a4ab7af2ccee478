"""Members as threads of this process, for tests."""

import contextlib
import queue
import threading
from collections.abc import Callable

from diamond.runtime.islands.carriers.carrier import Link
from diamond.runtime.islands.frames import Message


class ThreadLink:
    """A member's end of two queues."""

    def __init__(
        self, member: int, said: "queue.Queue[tuple[int, Message | None]]"
    ) -> None:
        self._member, self._said = member, said
        self.inbox: queue.Queue[Message | None] = queue.Queue()
        self.is_cut = False

    def send(self, message: Message) -> None:
        """See `Link`."""
        if self.is_cut:
            raise ConnectionError("the table is gone")
        self._said.put((self._member, message))

    def receive(self) -> Message:
        """See `Link`."""
        message = self.inbox.get()
        if message is None or self.is_cut:
            raise ConnectionError("the table is gone")
        return message


class ThreadCarrier:
    """Runs members as threads.

    Args:
        run: What a member does, given its number and its link.
    """

    def __init__(self, run: Callable[[int, Link], None]) -> None:
        self._run = run
        self._said: queue.Queue[tuple[int, Message | None]] = queue.Queue()
        self._links: dict[int, ThreadLink] = {}
        self._gone: dict[int, str] = {}
        self.threads: list[threading.Thread] = []

    def start(self, member: int) -> None:
        """See `Carrier`."""
        link = self._links[member] = ThreadLink(member, self._said)

        def run() -> None:
            try:
                with contextlib.suppress(ConnectionError):
                    self._run(member, link)
            finally:
                if not link.is_cut:
                    self._said.put((member, None))  # after all that it has said

        thread = threading.Thread(target=run, daemon=True, name=f"member {member}")
        self.threads.append(thread)
        thread.start()

    def send(self, member: int, message: Message) -> None:
        """See `Carrier`."""
        self._links[member].inbox.put(message)

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """See `Carrier`."""
        try:
            member, message = self._said.get(timeout=max(seconds, 0.0))
        except queue.Empty:
            return None
        if message is None:
            self._gone[member] = "has ended"
            return None
        is_cut = self._links[member].is_cut
        return None if is_cut else (member, message)

    def lost(self) -> dict[int, str]:
        """See `Carrier`."""
        gone, self._gone = self._gone, {}
        return gone

    def kill(self, member: int) -> None:
        """Cuts a member off: it ends when it next speaks or listens."""
        link = self._links[member]
        link.is_cut = True
        link.inbox.put(None)
        self._gone[member] = "was killed"
