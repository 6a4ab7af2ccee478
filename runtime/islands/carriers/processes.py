"""Members as processes of this machine, which connect to a port on loopback.

The port is open to programs of this machine alone, and a member proves that it belongs
to the run by a key, which it has from its environment.
"""

import contextlib
import itertools
import os
import queue
import secrets
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence

from diamond.runtime.devices import LOCAL_DEVICES
from diamond.runtime.islands import frames
from diamond.runtime.islands.frames import Message
from diamond.runtime.supervisor.blame import describe_exit
from diamond.runtime.supervisor.workers import kill_process, start_process

ADDRESS, KEY = "DIAMOND_TABLE", "DIAMOND_TABLE_KEY"
HELLO_TIMEOUT = 10.0  # seconds
ALIVE = Message({"do": "live"})


class SocketLink:
    """A member's connection. While it is open, it says that the member lives."""

    def __init__(self, connection: socket.socket, heartbeat: float) -> None:
        self._connection, self._lock = connection, threading.Lock()
        threading.Thread(target=self._live, args=(heartbeat / 4,), daemon=True).start()

    def send(self, message: Message) -> None:
        """See `Link`."""
        with self._lock:
            frames.send(self._connection, message)

    def receive(self) -> Message:
        """See `Link`."""
        return frames.receive(self._connection)

    def _live(self, pause: float) -> None:
        with contextlib.suppress(OSError):
            while True:
                time.sleep(pause)
                self.send(ALIVE)


def connect_to_table(environment: Mapping[str, str]) -> SocketLink:
    """Connects a member to the table that has started it."""
    host, _, port = environment[ADDRESS].rpartition(":")
    connection = socket.create_connection((host, int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    frames.send(connection, Message({"key": environment[KEY], "process": os.getpid()}))
    return SocketLink(connection, frames.receive(connection).head["heartbeat"])


class ProcessCarrier:
    """Starts members as processes, and ends them with the `with` block.

    Args:
        command: What a member runs.
        devices_each: Devices of each member; of its host's GPUs it uses the next ones
            that no other member has.
        heartbeat: Seconds of silence after which a member counts as lost.
    """

    def __init__(
        self,
        command: Sequence[str],
        devices_each: int,
        heartbeat: float,
    ) -> None:
        self._command, self._devices_each = command, devices_each
        self._slots: dict[int, int] = {}  # which devices a member has
        self._heartbeat = heartbeat
        self._key = secrets.token_hex()
        self._processes: dict[int, subprocess.Popen[str]] = {}
        self._outboxes: dict[int, queue.Queue[Message]] = {}
        self._heard: dict[int, float] = {}
        self._listeners: dict[int, threading.Thread] = {}
        self._num_unread: Counter[int] = Counter()  # messages of each member
        self._said: queue.Queue[tuple[int, Message]] = queue.Queue()

    def __enter__(self) -> "ProcessCarrier":
        self._server = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        for process in self._processes.values():
            kill_process(process)
        for process in self._processes.values():
            process.wait()
        self._server.close()

    def start(self, member: int) -> None:
        """See `Carrier`."""
        host, port = self._server.getsockname()
        slot = next(n for n in itertools.count() if n not in self._slots.values())
        self._slots[member] = slot
        first = slot * self._devices_each
        devices = ",".join(map(str, range(first, first + self._devices_each)))
        table = {ADDRESS: f"{host}:{port}", KEY: self._key}
        environment = {**os.environ, LOCAL_DEVICES: devices, **table}
        self._processes[member] = start_process(self._command, environment, str(member))

    def send(self, member: int, message: Message) -> None:
        """See `Carrier`."""
        # A thread sends it: a member that does not read must not stop the others.
        self._outboxes[member].put(message)

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """See `Carrier`."""
        try:
            member, message = self._said.get(timeout=max(seconds, 0.0))
        except queue.Empty:
            return None
        self._num_unread[member] -= 1
        return member, message

    def lost(self) -> dict[int, str]:
        """See `Carrier`."""
        gone, now = {}, time.monotonic()
        for member, process in list(self._processes.items()):
            code, heard = process.poll(), self._heard.get(member, now)
            if code is None and now - heard < self._heartbeat:
                continue
            # What it has said comes first.
            listener = self._listeners.get(member)
            is_heard = listener is None or not listener.is_alive()
            if code is not None and (not is_heard or self._num_unread[member] > 0):
                continue
            silence = f"was silent for {self._heartbeat:.0f} s"
            gone[member] = silence if code is None else describe_exit(code)
            kill_process(process)
            process.wait()
            del self._processes[member], self._slots[member]
        return gone

    def now(self) -> float:
        """See `Carrier`."""
        return time.monotonic()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the server is closed at the end
            while True:
                connection, _ = self._server.accept()
                threading.Thread(
                    target=self._listen, args=(connection,), daemon=True
                ).start()

    def _listen(self, connection: socket.socket) -> None:
        """Passes on what a member says, until it is gone."""
        with connection, contextlib.suppress(OSError):
            connection.settimeout(HELLO_TIMEOUT)
            hello = frames.receive(connection, has_arrays=False).head
            if not secrets.compare_digest(str(hello.get("key")), self._key):
                return
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            [member] = [
                m for m, p in self._processes.items() if p.pid == hello["process"]
            ]
            self._listeners[member] = threading.current_thread()
            outbox = self._outboxes[member] = queue.Queue()
            outbox.put(Message({"heartbeat": self._heartbeat}))
            threading.Thread(
                target=_send_all, args=(connection, outbox), daemon=True
            ).start()

            def note_time() -> None:
                self._heard[member] = time.monotonic()

            while True:
                message = frames.receive(connection, note_time)
                if message.head != ALIVE.head:
                    self._num_unread[member] += 1
                    self._said.put((member, message))


def _send_all(connection: socket.socket, outbox: "queue.Queue[Message]") -> None:
    with contextlib.suppress(OSError):
        while True:
            frames.send(connection, outbox.get())
