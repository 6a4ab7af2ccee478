"""A relay on loopback that stands for a link which breaks again and again."""

import contextlib
import math
import socket
import threading
from collections.abc import Callable
from typing import Self


class BreakingLink:
    """Forwards connections to a port, and breaks each after `limit` bytes one way.

    Attributes:
        address: Where the link listens.
        carried: The bytes that have gone "up" to the port and "down" from it.
        num_breaks: How many connections have reached the limit.
        watch: Is called with a direction before more bytes pass. It may block them.
    """

    def __init__(self, port: int, limit: float = math.inf) -> None:
        self.port, self.limit = port, limit
        self.carried = {"up": 0, "down": 0}
        self.num_breaks = 0
        self.watch: Callable[[str], object] = lambda way: None
        self._sockets: set[socket.socket] = set()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        _shut_down(self._server, *self._sockets)
        self._server.close()

    def reset(self) -> None:
        """Breaks all open connections."""
        _shut_down(*self._sockets)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._server.accept()
                threading.Thread(target=self._join, args=[near], daemon=True).start()

    def _join(self, near: socket.socket) -> None:
        with near, socket.socket() as far:
            if far.connect_ex(("127.0.0.1", self.port)):
                return
            self._sockets |= {near, far}
            back = threading.Thread(target=self._pump, args=[far, near, "down"])
            back.start()
            self._pump(near, far, "up")
            back.join()
            self._sockets -= {near, far}

    def _pump(self, source: socket.socket, sink: socket.socket, way: str) -> None:
        count = 0
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(int(min(2**16, max(self.limit - count, 0)))):
                self.watch(way)
                count += len(data)
                self.carried[way] += len(data)
                sink.sendall(data)
        self.num_breaks += count >= self.limit
        _shut_down(source, sink)


def _shut_down(*sockets: socket.socket) -> None:
    for each in sockets:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
