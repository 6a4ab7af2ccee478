"""A coordinator's server on loopback, and sites that connect to it."""

import contextlib
import socket
import socketserver
import threading
from dataclasses import dataclass
from pathlib import Path

from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.network.site import Connection, enroll

TIMEOUT = 60.0  # Only a failing test waits for it.
HELLO = RawMessage({"kind": "hello"})


def allow(*_):
    pass


@dataclass
class Served:
    folder: Path
    authority: Authority
    server: SiteServer
    notes: list

    def enroll(self, site, address=None):
        return enroll(self.authority.invite(site, address), self.folder / f"site{site}")

    def hear(self):
        event = self.server.receive(TIMEOUT)
        assert event is not None
        return event

    @property
    def address(self):
        """Where a server that listens on the default address is found."""
        return f"127.0.0.1:{self.server.port}"

    @contextlib.contextmanager
    def connected(self, identity, timeout=TIMEOUT, check=allow):
        """Yields both ends of a connection: the site's link and the server's number."""
        with Connection(identity, timeout=timeout, check=check) as link:
            link.send(HELLO)
            while isinstance((event := self.hear()).content, str):
                pass
            yield link, event.connection


@contextlib.contextmanager
def serving(folder, listen="127.0.0.1:0", *, check=allow, timeout=TIMEOUT, sites=3):
    authority = Authority.create(
        folder / "run", name="study", num_sites=sites, address=listen
    )
    notes = []
    with SiteServer(
        authority, listen, check=check, timeout=timeout, note=notes.append
    ) as server:
        yield Served(folder, authority, server, notes)


@contextlib.contextmanager
def listening(handle):
    """Calls `handle(socket)` for each connection to the address that it yields."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError):
                handle(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def forward(client, port, passes=lambda data: True):
    """Joins a socket to a port on loopback, for the data that `passes`."""

    def pump(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(2**16):
                if passes(data):
                    target.sendall(data)
            if passes(b""):
                target.shutdown(socket.SHUT_WR)

    with socket.create_connection(("127.0.0.1", port)) as server:
        back = threading.Thread(target=pump, args=[server, client], daemon=True)
        back.start()
        pump(client, server)
        back.join()


def find_closed_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
