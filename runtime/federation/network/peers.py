"""Manages a site's direct, authenticated streams to neighboring pipeline stages.

The coordinator tells a site of each neighbor with a `PeerInfo`. A site that has offered
an address runs a server, which admits exactly the certificates of its neighbors. A
site's own certificate is only a client's, so the coordinator signs a server's for the
same key. That has a random name, which the neighbors get in their `PeerInfo` and demand
when they dial. The name is new for each connection to the coordinator, so a site that
has been revoked cannot use its old certificate, and no stream joins the sites of two
coordinators.
"""

import contextlib
import math
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from diamond.runtime.actors.messages import Layouts, Message
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network import addresses
from diamond.runtime.federation.network.errors import ClosedError, RefusedError
from diamond.runtime.federation.network.peer_info import PeerInfo
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.network.site import Connection, FromPeer, Identity
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.network.uplink import Uplink

# The pause between two attempts doubles from the first of these to the second. It never
# shrinks again, since each failure of a link can hold up a step for a whole timeout.
MIN_PAUSE_SECONDS = 0.25
MAX_PAUSE_SECONDS = 300.0


class Port(NamedTuple):
    """The `HOST:PORT` on which a site listens, and the one that its neighbors dial."""

    listen: str
    address: str


def choose_port(listen: str, address: str | None) -> Port:
    """Returns the port for the options of `join`, or raises `SetupError`."""
    local, public = map(addresses.parse_address, (listen, address or listen))
    if public.is_wildcard and not address:
        public = public._replace(host=addresses.name_this_host())
    if not (local.port and public.port):
        raise SetupError("no site can connect to port 0: choose one, such as 8444")
    if public.is_wildcard:
        raise SetupError(
            f"no site can connect to {public}: give --address the name or the address "
            "by which other sites reach this machine"
        )
    addresses.resolve_listen_address(local, "join")
    return Port(str(local), str(public))


def has_answered(stream: Stream) -> bool:
    """Returns whether a frame has ever come on a stream."""
    return stream.hold.contact[0] > -math.inf


@dataclass
class PeerStreams:
    """Dials and admits the site's neighbors, until it is closed.

    It is also the `Admission` of the site's server.

    Attributes:
        identity: The site's key and certificates.
        num_sites: The number of sites in the run.
        timeout: Seconds of silence after which a stream ends.
        check: Like that of a `Connection`, but first gets the neighbor's number.
        deliver: Gets each message and the end of each stream, and must not block.
        note: Receives lines for the user, on any thread.
        uplink: Is shared with the site's connection to the coordinator.
        peer_infos: The present neighbors, by site.
        streams: Each stream's site, until the owner has dealt with the stream's end.
        problems: Why each site could not be dialed, or its latest stream has ended.
    """

    identity: Identity
    num_sites: int
    timeout: float
    check: Callable[[int, dict[str, Any], Layouts], None]
    deliver: Callable[[FromPeer], None]
    note: Callable[[str], None]
    uplink: Uplink
    peer_infos: Mapping[int, PeerInfo] = field(default_factory=dict)
    streams: dict[Stream, int] = field(default_factory=dict)
    problems: dict[int, str] = field(default_factory=dict)
    _certificate: str = ""
    _stack: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    _changed: threading.Condition = field(default_factory=threading.Condition)

    def listen(self, address: str, certificate: str) -> None:
        """Opens the port with a server's certificate, or raises `SetupError`."""
        if not self._certificate:
            self._certificate = certificate
            self._stack.enter_context(_PeerServer(self, address))

    def update(self, peer_infos: Mapping[int, PeerInfo]) -> None:
        """Shuts out each site whose entry is gone or changed, and dials new ones."""
        with self._changed:
            former = self.peer_infos
            self.peer_infos = peer_infos
            for stream, site in self.streams.copy().items():
                if peer_infos.get(site) != former.get(site):
                    stream.end(ClosedError())
            self._changed.notify_all()
        for site, peer in peer_infos.items():
            if peer.address and peer != former.get(site):
                thread = threading.Thread(target=self._dial, args=(site, peer))
                thread.daemon = True
                thread.start()
                self._stack.callback(thread.join)

    def close(self) -> None:
        """Ends all streams, and closes any port."""
        self.update({})
        self._stack.close()

    def find(self, site: int) -> Stream | None:
        """Returns the oldest open stream on which a site has answered, if any."""
        own = (x for x, y in self.streams.copy().items() if y == site and not x.ending)
        return next(filter(has_answered, own), None)

    def add(self, stream: Stream, site: int, proof: str) -> None:
        """Takes a stream, and ends it if the site's entry no longer has `proof`."""
        with self._changed:
            if not stream.ending:
                self.streams[stream] = site
            if proof not in self.peer_infos.get(site, ()):
                stream.end(ClosedError())

    def _dial(self, site: int, peer: PeerInfo) -> None:
        """Dials a site whenever it has no stream, for as long as its entry is valid."""
        pause = MIN_PAUSE_SECONDS
        # If both listen, the earlier site gets a head start, since one stream will do.
        wait = 4 * pause if self._certificate and site < self.identity.site else 0.0
        while True:
            with self._changed:
                if self._changed.wait_for(
                    lambda: self.peer_infos.get(site) != peer, wait
                ):
                    return
            try:
                if not self.find(site):
                    _PeerConnection(self, site, peer)
            except (ConnectionError, SetupError) as error:
                # The advice that follows the cause is about reaching a coordinator.
                cause = str(error).partition(";")[0]
                self.problems[site] = cause.replace("the coordinator", "it")
            if stream := self.find(site):
                stream.wait_for_end()
            wait = pause
            pause = min(2 * pause, MAX_PAUSE_SECONDS)

    def identify(self, certificate: bytes) -> int:
        """Returns the neighbor that has a certificate, or raises `RefusedError`."""
        if (site := self.list_admitted().get(certificate)) is None:
            raise RefusedError("the caller is no present neighbor in this run")
        return site

    def list_admitted(self) -> dict[bytes, int]:
        """Returns the neighbors' certificates, each with its site."""
        return {
            peer.certificate.encode(): site for site, peer in self.peer_infos.items()
        }

    def make_server_credentials(self) -> tuple[bytes, bytes, bytes]:
        """Returns the site's key, its certificate as a server, and the run's root."""
        return self.identity.key, self._certificate.encode(), self.identity.root

    def enroll(self, secret: bytes, request: bytes) -> tuple[int, bytes]:
        """Refuses, since only a coordinator takes invitations."""
        raise RefusedError("this is a site, and takes no invitations")

    def label(self, site: int) -> str:
        """Returns a site's number, since sites do not learn each other's names."""
        return str(site)

    def record_port(self, port: int) -> None:
        """Tells the user that the port is open."""
        self.note(f"port {port} is open to this site's neighbors")


class _PeerServer(SiteServer):
    """A server that hands its streams and their messages to `PeerStreams`."""

    def __init__(self, peers: PeerStreams, listen: str) -> None:
        def check(_: int, site: int, header: dict[str, Any], layouts: Layouts) -> None:
            peers.check(site, header, layouts)

        super().__init__(
            peers,
            listen,
            check=check,
            timeout=peers.timeout,
            note=peers.note,
            uplink=peers.uplink,
        )
        self._peers = peers

    def _admit(self, site: int, certificate: bytes) -> None:
        super()._admit(site, certificate)
        self._peers.add(self._latest[site], site, certificate.decode())

    def _deliver(self, number: int, site: int, content: Message | Exception) -> None:
        self._peers.deliver(FromPeer(site, self._connections[number].stream, content))
        if isinstance(content, Exception):
            del self._connections[number]


class _PeerConnection(Connection):
    """A connection that hands its stream and its messages to `PeerStreams`."""

    def __init__(self, peers: PeerStreams, site: int, peer: PeerInfo) -> None:
        self._peers = peers
        self._site = site
        identity = replace(peers.identity, address=peer.address, server=peer.name)
        super().__init__(
            identity, peers.timeout, partial(peers.check, site), uplink=peers.uplink
        )

    def _dial(self, key: str) -> Any:
        line = super()._dial(key)
        # The stream is added before it has an answer, so that closing can end the wait.
        self._peers.add(self._stream, self._site, self._identity.server)
        return line

    def _deliver(self, content: Message | Exception) -> None:
        self._peers.deliver(FromPeer(self._site, self._stream, content))
