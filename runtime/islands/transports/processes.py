"""Members as processes of this machine.

Each inherits one end of a pair of sockets. So no port is open, and there is no address
at which another program could pose as a member.
"""

import contextlib
import itertools
import os
import queue
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Self

from diamond.runtime.devices import LOCAL_DEVICES
from diamond.runtime.islands import messages
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.transports.interface import Inbox
from diamond.runtime.supervisor.blame import describe_exit
from diamond.runtime.supervisor.workers import kill_process, start_process

SOCKET_ENV, HEARTBEAT_ENV = (
    "DIAMOND_COORDINATOR_SOCKET",
    "DIAMOND_COORDINATOR_HEARTBEAT",
)
ALIVE = Message({"kind": "heartbeat"})
# Seconds.
START_TIMEOUT = 120.0  # for Python to start, before which there is no heartbeat
EXIT_TIMEOUT = 5.0
POLL_INTERVAL = 0.25


class SocketLink:
    """One end of a connection. A thread sends, so nobody waits for the other end.

    Args:
        connection: The socket.
        pause: Seconds without a message after which it says that it lives, if ever.
    """

    def __init__(self, connection: socket.socket, pause: float | None = None) -> None:
        self._connection, self._pause = connection, pause
        self._outbox: queue.Queue[list[memoryview] | None] = queue.Queue()
        self._sender = threading.Thread(target=self._send_all, daemon=True)
        self._sender.start()

    def send(self, message: Message) -> None:
        """See `Link`."""
        # Encoded here, so that a head which is no JSON fails where it was made.
        self._outbox.put(messages.encode(message))

    def receive(self) -> Message:
        """See `Link`."""
        return messages.receive(self._connection)

    def close(self) -> None:
        """Waits until all is sent or the other end is gone, and closes this one."""
        self._outbox.put(None)
        self._sender.join()
        self._connection.close()

    def _send_all(self) -> None:
        with contextlib.suppress(OSError):  # whoever receives learns of it
            while True:
                try:
                    parts = self._outbox.get(timeout=self._pause)
                except queue.Empty:
                    parts = messages.encode(ALIVE)
                if parts is None:
                    return
                while parts:  # frees each array once it is sent
                    self._connection.sendall(parts.pop(0))


def connect_to_coordinator(
    environment: Mapping[str, str],
) -> contextlib.closing[SocketLink]:
    """Returns a member's link for a `with` block, by whose end all has been sent."""
    connection = socket.socket(fileno=int(environment[SOCKET_ENV]))
    connection.set_inheritable(False)
    link = SocketLink(connection, float(environment[HEARTBEAT_ENV]) / 4)
    link.send(ALIVE)
    return contextlib.closing(link)


class _Member(threading.Thread):
    """A member's process, and the thread that listens to it until it is gone."""

    def __init__(
        self,
        number: int,
        command: Sequence[str],
        environment: Mapping[str, str],
        heartbeat: float,
        inbox: Inbox,
    ) -> None:
        super().__init__(daemon=True, name=f"member {number}")
        self._number, self._heartbeat, self._inbox = number, heartbeat, inbox
        self._patience = max(heartbeat, START_TIMEOUT)
        self._connection, theirs = socket.socketpair()
        with theirs:
            table = {SOCKET_ENV: str(theirs.fileno()), HEARTBEAT_ENV: str(heartbeat)}
            self.process = start_process(
                command, {**environment, **table}, str(number), [theirs.fileno()]
            )
        self._readable = select.poll()
        self._readable.register(self._connection, select.POLLIN)
        self.link = SocketLink(self._connection)

    def run(self) -> None:
        reason = "has lost its connection"
        try:
            while True:
                message = messages.receive(self._connection, self._wait_for_bytes)
                if message.header != ALIVE.header:
                    self._inbox.put(self._number, message)
        except TimeoutError:
            reason = f"was silent for {self._patience:g} s"
        except OSError:
            with contextlib.suppress(subprocess.TimeoutExpired):
                reason = describe_exit(self.process.wait(EXIT_TIMEOUT))
        finally:
            kill_process(self.process)
            # Its successor needs its devices, but a driver may never let it go.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(EXIT_TIMEOUT)
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)  # ends a blocked send
            self.link.close()
            self._inbox.put(self._number, reason)

    def _wait_for_bytes(self) -> None:
        # Polls are counted, and no clock is read: the time for which this process was
        # suspended is no silence of the member.
        for _ in range(round(self._patience / POLL_INTERVAL)):
            has_ended = self.process.poll() is not None
            if self._readable.poll(1000 * POLL_INTERVAL):
                self._patience = self._heartbeat
                return
            if has_ended:
                raise ConnectionError("only a child of the member has its socket")
        raise TimeoutError


class ProcessTransport:
    """Starts members as processes, and ends them with the `with` block.

    They have the environment that this process has when the transport is made.

    Args:
        arguments: Those of Python, which make it run a member.
        devices_each: Devices of each member; of its host's GPUs it uses the next ones
            that no other member has.
        heartbeat: Seconds of silence after which a member counts as lost.
    """

    def __init__(
        self, arguments: Sequence[str], devices_per_member: int, heartbeat: float
    ) -> None:
        self._command = [sys.executable, *arguments]
        self._environment = dict(os.environ)
        self._devices_per_member, self._heartbeat = devices_per_member, heartbeat
        self._members: dict[int, _Member] = {}
        self._slots: dict[int, int] = {}  # which devices a member has
        self._inbox = Inbox()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for member in self._members.values():
            kill_process(member.process)
        for member in self._members.values():
            member.join()

    def start(self, member: int) -> None:
        """See `Transport`."""
        slot = next(n for n in itertools.count() if n not in self._slots.values())
        self._slots[member] = slot
        first = slot * self._devices_per_member
        devices = ",".join(map(str, range(first, first + self._devices_per_member)))
        environment = {**self._environment, LOCAL_DEVICES: devices}
        self._members[member] = _Member(
            member, self._command, environment, self._heartbeat, self._inbox
        )
        self._members[member].start()

    def send(self, member: int, message: Message) -> None:
        """See `Transport`."""
        if recipient := self._members.get(member):
            recipient.link.send(message)

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """See `Transport`."""
        return self._inbox.receive(seconds)

    def lost(self) -> dict[int, str]:
        """See `Transport`."""
        gone = self._inbox.lost()
        for member in gone:
            del self._members[member], self._slots[member]
        return gone

    def now(self) -> float:
        """See `Transport`."""
        return time.monotonic()
