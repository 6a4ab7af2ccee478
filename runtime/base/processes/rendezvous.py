"""A TCP handshake that gathers all processes before `jax.distributed` starts.

On its own, `jax.distributed` aborts silently after minutes if a host is missing,
crashes if the port is taken, and lets processes of different runs join each other. This
handshake turns those cases into clear errors, then frees the port for JAX.

Messages are JSON lines. Each client sends `{"run", "number", "rank"}` to rank 0, where
`number` is the process count. Rank 0 may reply with a progress `{"note"}`, and finishes
with its `Meeting` once everyone is present, or with `{"refusal"}`: an error message,
plus `"is_late"` if the error is a timeout.
"""

import contextlib
import errno
import json
import selectors
import socket
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from diamond.runtime.base.processes.addresses import (
    LISTENING_ADVICE,
    get_host,
    is_loopback,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.failures import PeerLostError, PortInUseError, SetupError

# Time before a process tells the user, once, that it is still waiting.
NOTICE_DELAY_SECONDS = 5.0
# Time allowed for connecting, and for a new connection's first message.
HELLO_TIMEOUT_SECONDS = 5.0
# Time between two attempts to connect.
RETRY_SECONDS = 0.5
# Longest valid message. Anything longer comes from an unrelated program.
MAX_LINE_BYTES = 4096
MAX_LISTED_RANKS = 8


@dataclass(frozen=True, slots=True)
class Participant:
    """One process's view of the run that it wants to join.

    Attributes:
        address: `HOST:PORT` of rank 0.
        num_processes: Expected total number of processes.
        rank: Index of this process.
        run_id: Identifier that must be equal across the processes.
        listening_ip: The address on which rank 0 listens.
    """

    address: str
    num_processes: int
    rank: int
    run_id: str
    listening_ip: str = "127.0.0.1"

    @property
    def port(self) -> int:
        """The port on which rank 0 listens."""
        return int(self.address.rpartition(":")[2])


class Meeting(NamedTuple):
    """What the connections of the rendezvous reveal about the network.

    Attributes:
        own_ip: An address at which the other machines reach this one. It is loopback
            if there are none.
        coordinator_ip: On rank 0's machine, the one address at which all other machines
            reached it. None if they used several, and on those machines.
    """

    own_ip: str
    coordinator_ip: str | None


def wait_for_processes(
    local: Participant, start_timeout: float, note: NoteFn
) -> Meeting:
    """Blocks until every process of the run has connected to rank 0.

    Args:
        local: Description of the calling process.
        start_timeout: Seconds to wait for the other processes.
        note: Receives a message if processes are missing after a few seconds.

    Raises:
        SetupError: If the port is unavailable or rank 0 rejects this process.
        PeerLostError: If a process does not connect in time.

    Example:
        >>> wait_for_processes(
        ...     Participant("127.0.0.1:29500", num_processes=1, rank=0, run_id="tiny"),
        ...     60,
        ...     print,
        ... )
        Meeting(own_ip='127.0.0.1', coordinator_ip='127.0.0.1')
    """
    if local.rank > 0:
        return _run_client(local, start_timeout, note)
    if local.num_processes == 1:
        return Meeting("127.0.0.1", "127.0.0.1")
    return _run_server(local, start_timeout, note)


def _run_server(local: Participant, start_timeout: float, note: NoteFn) -> Meeting:
    """Accepts connections on rank 0 until all other ranks are present."""
    peers: dict[int, socket.socket] = {}  # Keyed by rank.
    deadline = time.monotonic() + start_timeout
    notice_time = time.monotonic() + NOTICE_DELAY_SECONDS
    # Other hosts may resolve a name differently. Debian and Ubuntu, for example, make a
    # host's own name stand for loopback.
    advice = ""
    if get_host(local.address) not in (local.listening_ip, "localhost"):
        advice = f"; process 0 listens on {local.listening_ip}"
        advice += f": {LISTENING_ADVICE}" * is_loopback(local.listening_ip)
    with _listen(local.listening_ip, local.port) as listener:
        while len(peers) < local.num_processes - 1:
            missing = _describe_missing(peers, local.num_processes)
            now = time.monotonic()
            if now >= deadline:
                reason = (
                    f"{missing} did not connect to {local.address} within "
                    f"{start_timeout:.0f} s{advice}"
                )
                _broadcast(peers, refusal=reason, is_late=True)
                raise PeerLostError(reason)
            if now >= notice_time:
                notice_time = deadline  # Notify only once.
                text = f"waiting for {missing} at {local.address}{advice}"
                note(text)
                _broadcast(peers, note=text)
            timeout = min(notice_time, deadline) - now
            ready = _wait_readable([listener, *peers.values()], timeout)
            # Accepted processes send nothing more: a readable connection was closed.
            for rank in [rank for rank, peer in peers.items() if peer in ready]:
                peers.pop(rank).close()
            if listener in ready:
                _admit_peer(local, listener, peers, note)
    own_ips = sorted({_get_own_ip(peer) for peer in peers.values()}, key=is_loopback)
    num_outward = sum(not is_loopback(ip) for ip in own_ips)
    meeting = Meeting(own_ips[0], own_ips[0] if num_outward <= 1 else None)
    # Sent after the listener was closed, since the receivers then connect to JAX's
    # coordinator on the same port.
    _broadcast(peers, **meeting._asdict())
    return meeting


def _get_own_ip(connection: socket.socket) -> str:
    # A dual-stack listener reports IPv4 addresses in IPv6's form.
    return str(connection.getsockname()[0]).removeprefix("::ffff:")


def _describe_missing(peers: Mapping[int, socket.socket], num_processes: int) -> str:
    """Returns a phrase such as `2 of 4 processes (1, 3)`."""
    ranks = [str(i) for i in range(1, num_processes) if i not in peers]
    names = ", ".join(ranks[:MAX_LISTED_RANKS])
    if len(ranks) > MAX_LISTED_RANKS:
        names += ", ..."
    return f"{len(ranks)} of {num_processes} processes ({names})"


def _listen(ip: str, port: int) -> socket.socket:
    """Listens on `ip`, where `::` includes IPv4's addresses if the host supports it."""
    is_dual_stack = ip == "::" and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        return socket.create_server(
            (ip, port), family=family, dualstack_ipv6=is_dual_stack
        )
    except OSError as error:
        advice = "choose another port for all processes with --coordinator HOST:PORT"
        if error.errno == errno.EADDRINUSE:
            raise PortInUseError(
                f"port {port} of this host is in use: {advice}, and check that only "
                "one process has --process-id 0"
            ) from error
        raise SetupError(
            f"port {port} of this host cannot be used ({error.strerror}): {advice}"
        ) from error


def _wait_readable(sockets: Sequence[socket.socket], seconds: float) -> list[Any]:
    """Returns the sockets that become readable first, or `[]` after `seconds`."""
    # Not `select.select`, which does not support file descriptors above 1023.
    with selectors.DefaultSelector() as selector:
        for connection in sockets:
            selector.register(connection, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(max(seconds, 0))]


def _admit_peer(
    local: Participant,
    listener: socket.socket,
    peers: dict[int, socket.socket],
    note: NoteFn,
) -> None:
    """Accepts one connection, and either adds it to `peers` or rejects it."""
    # These errors mean that the peer is not a process of a run, or has disconnected.
    errors = (OSError, ValueError, KeyError, TypeError)
    with contextlib.suppress(*errors), contextlib.ExitStack() as stack:
        peer, _ = listener.accept()
        stack.enter_context(peer)
        hello = _receive(peer, HELLO_TIMEOUT_SECONDS)
        rank = check_type(int, hello["rank"])
        if hello["run"] != local.run_id:
            refusal = (
                "another run, with a different scheme or directory, uses "
                f"{local.address}: pass the same scheme and --out to all processes of "
                "a run, and give each run its own port, with --coordinator HOST:PORT"
            )
        elif hello["number"] != local.num_processes:
            refusal = (
                f"--num-processes is {hello['number']} in this process, but "
                f"{local.num_processes} in the first one at {local.address}"
            )
        elif rank in peers:
            refusal = f"there are two processes with --process-id {rank}"
        else:
            peers[rank] = peer
            stack.pop_all()  # keeps the connection open
            return
        note(f"refused a process {rank}, whose own output gives the reason")
        _send(peer, refusal=refusal)


def _run_client(local: Participant, start_timeout: float, note: NoteFn) -> Meeting:
    """Asks to join until rank 0 answers."""
    deadline = time.monotonic() + start_timeout
    notice_time = time.monotonic() + NOTICE_DELAY_SECONDS
    while time.monotonic() < deadline:
        # Retry if rank 0 is not listening yet or restarts, or another program answers.
        with contextlib.suppress(OSError, ValueError, TypeError):
            return _ask_to_join(local, start_timeout, note)
        if time.monotonic() >= notice_time:
            notice_time = deadline  # Notify only once.
            note(f"waiting for the first process at {local.address}")
        time.sleep(RETRY_SECONDS)
    raise PeerLostError(
        f"the first process did not listen at {local.address} within "
        f"{start_timeout:.0f} s"
    )


def _ask_to_join(local: Participant, start_timeout: float, note: NoteFn) -> Meeting:
    """Connects to rank 0 once, and waits for its final reply."""
    address = (get_host(local.address), local.port)
    with socket.create_connection(address, HELLO_TIMEOUT_SECONDS) as server:
        _send(server, run=local.run_id, number=local.num_processes, rank=local.rank)
        # Rank 0 is already counting down, so it times out before this read.
        while "note" in (reply := _receive(server, start_timeout)):
            note(reply["note"])
        own_ip = _get_own_ip(server)
    if reply.get("is_late"):
        raise PeerLostError(reply["refusal"])
    if "refusal" in reply:
        raise SetupError(reply["refusal"])
    # Only a process on rank 0's machine reaches it over loopback. Another release may
    # send no addresses, and must get as far as the comparison of versions.
    return Meeting(**reply) if reply and is_loopback(own_ip) else Meeting(own_ip, None)


def _send(peer: socket.socket, **message: Any) -> None:
    peer.sendall(json.dumps(message).encode() + b"\n")


def _broadcast(peers: Mapping[int, socket.socket], **message: Any) -> None:
    """Sends a message to every peer, ignoring any that have disconnected."""
    for peer in peers.values():
        with contextlib.suppress(OSError):
            _send(peer, **message)


def _receive(peer: socket.socket, timeout: float) -> dict[str, Any]:
    """Reads one JSON message, allowing `timeout` seconds for the entire line.

    Raises:
        OSError: On a timeout.
        ValueError: If the line is too long or malformed, or the connection closes.
        TypeError: If the message is not a JSON object.
    """
    line = b""
    deadline = time.monotonic() + timeout
    while not line.endswith(b"\n"):
        # A timeout of zero would switch the socket to non-blocking mode.
        peer.settimeout(max(deadline - time.monotonic(), 0.001))
        byte = peer.recv(1)  # A larger read could consume part of the next message.
        if not byte or len(line) == MAX_LINE_BYTES:
            raise ValueError("no line")
        line += byte
    return check_type(dict, parse_json(line))
