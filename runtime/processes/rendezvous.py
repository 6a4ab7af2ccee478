"""Connects all processes to the first one, before they start JAX's service.

With `jax.distributed` alone, a missing host causes an abort after minutes without a
message; a port that is in use crashes the process; and processes of two runs can join
each other. Here each process first connects to the first one and sends a line of JSON
with its rank and its run. The first one answers when all are present, or why a process
cannot join. Then it frees the port for JAX's coordinator.
"""

import contextlib
import errno
import json
import selectors
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from diamond.runtime import files
from diamond.runtime.failures import PeerLostError, PortInUseError, SetupError

# Seconds after which a process reports, once, which others it waits for.
SILENCE = 5.0
# Seconds within which a new connection must send its line.
HELLO_TIMEOUT = 5.0
# Seconds between two attempts to connect.
RETRY_DELAY = 0.5
# Maximum bytes of a line. Whoever sends more is not a process of a run.
MAX_LINE = 4096

Note = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Participant:
    """One of the processes that connect.

    Attributes:
        address: `HOST:PORT` of the first process.
        num_processes: The number of processes.
        rank: The number of this process, from 0.
        run: Identifies the run; equal in all of its processes.
    """

    address: str
    num_processes: int
    rank: int
    run: str

    @property
    def port(self) -> int:
        """The port at which the first process listens."""
        return int(self.address.rpartition(":")[2])


def wait_for_processes(me: Participant, start_timeout: float, note: Note) -> None:
    """Waits until all processes are present.

    Args:
        me: This process, and the common address.
        start_timeout: Seconds to wait for the others.
        note: Called with a message about missing processes, after `SILENCE`.

    Raises:
        SetupError: If the port is in use, or this process does not belong to
            the run.
        PeerLostError: If a process does not connect in time.

    Example:
        >>> wait_for_processes(
        ...     Participant("127.0.0.1:29500", num_processes=1, rank=0, run="tiny"),
        ...     60,
        ...     print,
        ... )
    """
    if me.num_processes == 1:
        return
    deadline = time.monotonic() + start_timeout
    if me.rank == 0:
        _wait_for_others(me, deadline, start_timeout, note)
    else:
        _wait_for_first(me, deadline, start_timeout, note)


def _wait_for_others(
    me: Participant, deadline: float, start_timeout: float, note: Note
) -> None:
    """Accepts the others, in the first process, until all are present."""
    peers: dict[int, socket.socket] = {}  # connections by rank
    note_at = time.monotonic() + SILENCE
    with _listen(me.port) as listener:
        while len(peers) < me.num_processes - 1:
            ranks = [str(i) for i in range(1, me.num_processes) if i not in peers]
            names = ", ".join(ranks[:8]) + (", ..." if len(ranks) > 8 else "")
            missing = f"{len(ranks)} of {me.num_processes} processes ({names})"
            now = time.monotonic()
            if now >= deadline:
                reason = (
                    f"{missing} did not connect to {me.address} within "
                    f"{start_timeout:.0f} s"
                )
                _send_all(peers, refusal=reason, is_late=True)
                raise PeerLostError(reason)
            if now >= note_at:
                note_at = deadline
                text = f"waiting for {missing} at {me.address}"
                note(text)
                _send_all(peers, note=text)
            timeout = min(note_at, deadline) - now
            ready = _readable([listener, *peers.values()], timeout)
            # Accepted processes send nothing more: a readable connection was closed.
            for rank in [rank for rank, peer in peers.items() if peer in ready]:
                peers.pop(rank).close()
            if listener in ready:
                _admit(me, listener, peers)
    # Sent after the listener was closed, since the receivers then connect to JAX's
    # coordinator on the same port.
    _send_all(peers)


def _listen(port: int) -> socket.socket:
    has_both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_both else socket.AF_INET
    try:
        return socket.create_server(("", port), family=family, dualstack_ipv6=has_both)
    except OSError as error:
        is_taken = error.errno == errno.EADDRINUSE
        reason = "is in use" if is_taken else f"cannot be used ({error.strerror})"
        raise (PortInUseError if is_taken else SetupError)(
            f"port {port} of this host {reason}: give all processes another one, with "
            "--coordinator HOST:PORT"
        ) from error


def _readable(sockets: Sequence[socket.socket], seconds: float) -> list[Any]:
    """Waits until sockets are readable, and returns them; none after a timeout."""
    # Not `select.select`, which does not support file descriptors above 1023.
    with selectors.DefaultSelector() as selector:
        for connection in sockets:
            selector.register(connection, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(max(seconds, 0))]


def _admit(
    me: Participant, listener: socket.socket, peers: dict[int, socket.socket]
) -> None:
    """Accepts a connection, and adds it to `peers` or answers with a refusal."""
    # These errors mean that the peer is not a process of a run, or has disconnected.
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        peer, _ = listener.accept()
        with contextlib.ExitStack() as stack:
            stack.enter_context(peer)
            hello = _read(peer, HELLO_TIMEOUT)
            rank = files.check_type(int, hello["rank"])
            refusal = None
            if hello["run"] != me.run:
                refusal = (
                    "another run, with a different scheme or folder, uses "
                    f"{me.address}: give each run its own port, with --coordinator "
                    "HOST:PORT"
                )
            elif hello["number"] != me.num_processes:
                refusal = (
                    f"--num-processes is {hello['number']} in this process, but "
                    f"{me.num_processes} in the first one at {me.address}"
                )
            elif rank in peers:
                refusal = f"there are two processes with --process-id {rank}"
            if refusal is None:
                peers[rank] = peer
                stack.pop_all()  # keeps the connection open
            else:
                _send(peer, refusal=refusal)


def _wait_for_first(
    me: Participant, deadline: float, start_timeout: float, note: Note
) -> None:
    """Connects to the first process, and waits until all are present."""
    host = me.address.rpartition(":")[0].strip("[]")
    note_at = time.monotonic() + SILENCE
    while time.monotonic() < deadline:
        # Tries again if nobody listens yet, if another program does, or if the first
        # process is restarted.
        with contextlib.suppress(OSError, ValueError):
            with socket.create_connection((host, me.port), HELLO_TIMEOUT) as first:
                _send(first, run=me.run, number=me.num_processes, rank=me.rank)
                # The first process has waited longer, so it times out earlier.
                while text := (answer := _read(first, start_timeout)).get("note"):
                    note(text)
            if answer.get("is_late"):
                raise PeerLostError(answer["refusal"])
            if "refusal" in answer:
                raise SetupError(answer["refusal"])
            return
        if time.monotonic() >= note_at:
            note_at = deadline
            note(f"waiting for the first process at {me.address}")
        time.sleep(RETRY_DELAY)
    raise PeerLostError(
        f"the first process did not listen at {me.address} within {start_timeout:.0f} s"
    )


def _send(peer: socket.socket, **message: Any) -> None:
    peer.sendall(json.dumps(message).encode() + b"\n")


def _send_all(peers: Mapping[int, socket.socket], **message: Any) -> None:
    for peer in peers.values():
        with contextlib.suppress(OSError):
            _send(peer, **message)


def _read(peer: socket.socket, timeout: float) -> dict[str, Any]:
    """Reads a message, which is a line of JSON.

    Args:
        peer: The connection.
        timeout: Seconds within which the whole line must arrive.

    Raises:
        OSError: If it does not arrive in time.
        ValueError: If it is not JSON, or the connection was closed.
        TypeError: If it is not a JSON object.
    """
    line, deadline = b"", time.monotonic() + timeout
    while not line.endswith(b"\n"):
        peer.settimeout(max(deadline - time.monotonic(), 0.001))
        byte = peer.recv(1)  # not more, since that may belong to the next message
        if not byte or len(line) == MAX_LINE:
            raise ValueError("no line")
        line += byte
    return files.check_type(dict, files.parse_json(line))
