"""A transport that runs members as child processes on this machine.

The launcher uses `ProcessTransport`, and each member (a process that trains one model
replica) calls `connect_to_coordinator`. A member inherits one end of a socket pair, so
there is no open port through which another program could impersonate it. A member
counts as lost when it exits, closes its socket, or stops sending heartbeats.
"""

import contextlib
import itertools
import os
import queue
import secrets
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence

from diamond.runtime.actors.messages import Message, encode_message, receive_message
from diamond.runtime.actors.transports.interface import Inbox, ListenerTransport
from diamond.runtime.actors.transports.peer_routes import PEERS_ENV
from diamond.runtime.base.supervisor.blame import describe_exit
from diamond.runtime.base.supervisor.workers import kill_process, start_process
from diamond.runtime.gpus import assign_gpus

# Environment variables that pass a member its socket descriptor and heartbeat timeout.
SOCKET_ENV = "DIAMOND_COORDINATOR_SOCKET"
TIMEOUT_ENV = "DIAMOND_COORDINATOR_HEARTBEAT"
BEATS_PER_TIMEOUT = 4  # several, so that one delayed heartbeat is harmless
START_TIMEOUT_SECONDS = 120.0  # until a new process sends its first heartbeat
EXIT_TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 0.25


class Heartbeat(Message, kind="heartbeat"):
    """An idle member shows that its process is alive. Only its listener sees this."""


class SocketLink:
    """A `Link` over a socket. A background thread sends, so `send` never blocks.

    Args:
        connection: A connected stream socket, which the link takes ownership of.
        keepalive_seconds: Idle time after which a heartbeat is sent. None sends none.
    """

    def __init__(
        self, connection: socket.socket, keepalive_seconds: float | None = None
    ) -> None:
        self._connection = connection
        self._keepalive_seconds = keepalive_seconds
        self._outbox: queue.Queue[list[memoryview] | None] = queue.Queue()
        self._sender = threading.Thread(target=self._drain_outbox, daemon=True)
        self._sender.start()

    def send(self, message: Message) -> None:
        """Queues a message for the sender thread."""
        # Encode in the calling thread, so that serialization errors reach the caller.
        self._outbox.put(encode_message(message))

    def receive(self) -> Message:
        """Blocks until the peer's next message arrives."""
        return receive_message(self._connection)

    def close(self) -> None:
        """Flushes the queue, unless the peer is gone, and closes the socket."""
        self._outbox.put(None)
        self._sender.join()
        self._connection.close()

    def _drain_outbox(self) -> None:
        """Sends queued messages, or heartbeats while idle, until the link closes."""
        with contextlib.suppress(OSError):  # `receive` reports a broken connection
            while True:
                try:
                    buffers = self._outbox.get(timeout=self._keepalive_seconds)
                except queue.Empty:
                    buffers = encode_message(Heartbeat())
                if buffers is None:  # sentinel from `close`
                    return
                while buffers:  # frees each array once it is sent
                    self._connection.sendall(buffers.pop(0))


def connect_to_coordinator(
    environment: Mapping[str, str],
) -> contextlib.closing[SocketLink]:
    """Opens a member's link over the socket inherited from `ProcessTransport`.

    Args:
        environment: The member's environment variables, normally `os.environ`.

    Returns:
        A context manager that yields the link, and flushes and closes it on exit.
    """
    connection = socket.socket(fileno=int(environment[SOCKET_ENV]))
    connection.set_inheritable(False)
    link = SocketLink(connection, float(environment[TIMEOUT_ENV]) / BEATS_PER_TIMEOUT)
    link.send(Heartbeat())
    return contextlib.closing(link)


class _ProcessListener(threading.Thread):
    """Spawns a member's process, and forwards its messages until it is lost."""

    def __init__(
        self,
        member: int,
        command: Sequence[str],
        environment: Mapping[str, str],
        timeout: float,
        inbox: Inbox,
    ) -> None:
        super().__init__(daemon=True, name=f"member {member}")
        self._member = member
        self._timeout = timeout
        self._inbox = inbox
        self._current_timeout = max(timeout, START_TIMEOUT_SECONDS)
        self._connection, child_end = socket.socketpair()
        with child_end:
            fd = child_end.fileno()
            env = {**environment, SOCKET_ENV: str(fd), TIMEOUT_ENV: str(timeout)}
            self._process = start_process(command, env, str(member), [fd])
        self._poller = select.poll()
        self._poller.register(self._connection, select.POLLIN)
        self._link = SocketLink(self._connection)

    def send(self, message: Message) -> None:
        self._link.send(message)

    def terminate(self) -> None:
        kill_process(self._process)

    def run(self) -> None:
        """Forwards messages until the member is lost, then cleans up and reports it."""
        reason = "lost its connection"
        try:
            while True:
                message = receive_message(self._connection, self._wait_for_bytes)
                if message.kind != Heartbeat.kind:
                    self._inbox.put((self._member, message))
        except TimeoutError:
            reason = f"did not respond for {self._current_timeout:g} s"
        except OSError:
            with contextlib.suppress(subprocess.TimeoutExpired):
                reason = describe_exit(self._process.wait(EXIT_TIMEOUT_SECONDS))
        finally:
            kill_process(self._process)
            # The replacement needs these devices, so wait for the exit. The wait is
            # bounded, because a process stuck in a driver may never exit.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(EXIT_TIMEOUT_SECONDS)
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)  # ends a blocked send
            self._link.close()
            self._inbox.put((self._member, reason))

    def _wait_for_bytes(self) -> None:
        """Blocks until the socket is readable, or raises if the member is lost."""
        # Count polls instead of reading a clock, so that time during which the launcher
        # was suspended does not count against the member.
        for _ in range(round(self._current_timeout / POLL_SECONDS)):
            # Check for an exit first, so that the member's last bytes are still read.
            has_exited = self._process.poll() is not None
            if self._poller.poll(1000 * POLL_SECONDS):
                self._current_timeout = self._timeout  # startup is over
                return
            if has_exited:
                raise ConnectionError(
                    "worker exited, but a child still holds its socket"
                )
        raise TimeoutError


class ProcessTransport(ListenerTransport):
    """A `Transport` whose members are child processes. Use it as a context manager.

    Members inherit the environment as it was when the transport was constructed.

    Args:
        arguments: Arguments to the Python interpreter that run a member.
        devices_per_member: Number of local devices reserved for each member.
        timeout: Seconds of silence after which a member counts as lost.
        max_members: The most that live at once, and so may have to share a GPU.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        devices_per_member: int,
        timeout: float,
        max_members: int = 1,
    ) -> None:
        super().__init__()
        self._command = [sys.executable, *arguments]
        self._environment = dict(os.environ)
        self._devices_per_member = devices_per_member
        self._timeout = timeout
        self._max_members = max_members
        self._slots: dict[int, int] = {}  # member -> index of its device range
        self._key = secrets.token_hex()  # With it, the members know each other.

    def start(self, member: int) -> None:
        """Spawns a member in the lowest slot for devices that no live member has."""
        in_use = {self._slots[live_member] for live_member in self._listeners}
        slot = next(i for i in itertools.count() if i not in in_use)
        gpus = assign_gpus(slot, self._devices_per_member, self._max_members)
        environment = self._environment | gpus
        # A Ray actor has already set this, since the others are on other nodes.
        environment.setdefault(PEERS_ENV, f"{member} {self._key}")
        listener = _ProcessListener(
            member=member,
            command=self._command,
            environment=environment,
            timeout=self._timeout,
            inbox=self._inbox,
        )
        self._listeners[member] = listener
        self._slots[member] = slot
        listener.start()
