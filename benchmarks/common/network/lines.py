"""What the internet does to a link: delay, loss, outages, a firewall, and a listener.

    host --eth0 ===== port-- this process --line ===== plug-- bridge

A thread passes the frames on, because many kernels lack netem and netfilter. The rate
and the counters stay with the link's queues.
"""

import collections
import contextlib
import math
import os
import random
import select
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.network.links import Host, NetworkError, bypass_gap, open_gap

NAMESPACES = Path("/run/netns")
# From Linux's headers, since Python names none of them.
SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 263, 15, 23
SO_SNDBUFFORCE, SO_RCVBUFFORCE = 32, 33
BUFFER_BYTES, LARGEST_FRAME = 64 << 20, 1 << 17
# Offsets in what a socket reads: a header about offloads, Ethernet's, and then IP's.
ETHERNET, ETHER_TYPE, IP = 10, 22, 24
ARP, SYN, ACK = b"\x08\x06", 0x02, 0x10
PAUSE = 0.1


@dataclass(slots=True)
class Line:
    """The way between a host and all others. Its fields may be set at any time.

    Attributes:
        round_trip: Seconds that it adds, half in each direction.
        is_cut: Whether packets vanish. Neither side is told.
        allowance: Bytes that the host may still send. Once they are used up, the line
            is as good as cut, which places a cut by traffic and not by time.
        drops_inbound: Whether the host is reached only by TCP connections of its own.
        capture: If it is a list, it receives every frame, of both directions.
        loss: The share of the host's own frames that vanish at random.
        max_inbound_bytes: Larger packets to the host vanish, as in a bad tunnel. This
            and `loss` need senders that `Host.imitate_home` has set up.
    """

    round_trip: float = 0.0
    is_cut: bool = False
    allowance: float = math.inf
    drops_inbound: bool = False
    capture: list[bytes] | None = None
    loss: float = 0.0
    max_inbound_bytes: float = math.inf

    def passes(self, frame: bytes, is_inbound: bool) -> bool:
        """Returns whether a frame gets through."""
        if frame[ETHER_TYPE:IP] == ARP:
            return True  # or the host would learn of a cut: "no route to host"
        if self.is_cut or self.allowance <= 0:
            return False
        if is_inbound and len(frame) - IP > self.max_inbound_bytes:
            return False
        if not is_inbound:
            if random.random() < self.loss:
                return False
            self.allowance -= len(frame) - ETHERNET
        if not (is_inbound and self.drops_inbound):
            return True
        if frame[IP + 9] != socket.IPPROTO_TCP:
            return False
        flags = frame[IP + 4 * (frame[IP] & 0xF) + 13]
        return flags & (SYN | ACK) != SYN


@contextlib.contextmanager
def relayed(host: Host, line: Line) -> Iterator[Line]:
    """Leads a host's link through a line. After the block, the link leads nowhere.

    Example:
        with opened(hosts=2) as network, relayed(network.hosts[1], Line(0.1)) as line:
            line.is_cut = True
    """
    with _forwarding(host, open_gap(host), line, carries_outbound=True):
        yield line


@contextlib.contextmanager
def delayed(host: Host, seconds: float) -> Iterator[None]:
    """Delays all that a host receives. After the block, the link leads nowhere.

    With all hosts delayed, a frame passes one thread, where lines would cost it two.
    The threads take their processor time from the hosts that are being timed.
    """
    devices = open_gap(host)
    bypass_gap(host, *devices)
    with _forwarding(host, devices, Line(2 * seconds), carries_outbound=False):
        yield


@contextlib.contextmanager
def _forwarding(
    host: Host, devices: tuple[str, str], line: Line, *, carries_outbound: bool
) -> Iterator[None]:
    # A thread that has entered a namespace is of no further use.
    with ThreadPoolExecutor(1) as visitor:
        opening = visitor.submit(_open_sockets, host, devices, carries_outbound)
    (near, far), ended = opening.result(), threading.Event()
    with near, far, ThreadPoolExecutor(2) as threads:
        directions = [threads.submit(_forward, far, near, line, True, ended)]
        if carries_outbound:
            directions.append(threads.submit(_forward, near, far, line, False, ended))
        try:
            yield
        finally:
            ended.set()
            for direction in directions:
                direction.result()


def _open_sockets(
    host: Host, devices: tuple[str, str], carries_outbound: bool
) -> list[socket.socket]:
    """Moves this thread into the switch, and opens both sides of a gap in a link."""
    with (NAMESPACES / host.port[0]).open() as space:
        try:
            os.setns(space, os.CLONE_NEWNET)
        except OSError as error:
            message = f"cannot enter {host.port[0]}: {error.strerror}"
            raise NetworkError(message) from error
    sockets = []
    for device, listens in zip(devices, (carries_outbound, True), strict=True):
        end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        # A veth leaves segments uncut and checksums open, and this header says so.
        end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        # It would otherwise also read what bypasses it.
        end.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
            end.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        end.bind((device, socket.ETH_P_ALL if listens else 0))
        sockets.append(end)
    return sockets


def _forward(
    source: socket.socket,
    target: socket.socket,
    line: Line,
    is_inbound: bool,
    ended: threading.Event,
) -> None:
    """Passes frames on in one direction, each when it is due."""
    in_flight = collections.deque[tuple[float, bytes]]()
    buffer = memoryview(bytearray(LARGEST_FRAME))
    while not ended.is_set():
        wait = in_flight[0][0] - time.monotonic() if in_flight else PAUSE
        if wait <= 0:
            with contextlib.suppress(OSError):  # the link's queue is full
                target.send(in_flight.popleft()[1])
        elif select.select([source], [], [], wait)[0]:
            frame = bytes(buffer[: source.recv_into(buffer)])
            if line.capture is not None:
                line.capture.append(frame[ETHERNET:])
            if line.passes(frame, is_inbound):
                in_flight.append((time.monotonic() + line.round_trip / 2, frame))
