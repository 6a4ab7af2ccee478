"""Opens the coordinator's one port, and keeps a stream for each admitted site.

gRPC serves each call on a thread of its own. Those threads put the sites' messages and
the losses of their connections into one queue, which the coordinator reads with
`SiteServer.receive`. A site is known by its certificate, and is dropped when that is
revoked.
"""

import contextlib
import functools
import itertools
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Protocol, Self

from diamond.runtime.actors.messages import Layouts, Message
from diamond.runtime.base.storage.packet_loss import PacketLoss
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.failures import PortInUseError, SetupError
from diamond.runtime.federation.network import limits, rpc
from diamond.runtime.federation.network.addresses import (
    parse_address,
    resolve_listen_address,
)
from diamond.runtime.federation.network.errors import (
    AbsentError,
    ClosedError,
    RefusedError,
    TransferError,
    clean_text,
)
from diamond.runtime.federation.network.frames import Windows
from diamond.runtime.federation.network.release import RELEASE
from diamond.runtime.federation.network.rpc import grpc
from diamond.runtime.federation.network.sockets import SocketGroup
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.network.transfers import Transfers
from diamond.runtime.federation.network.uplink import Uplink

# A check takes the connection, its site, and a message's header and layouts.
CheckFn = Callable[[int, int, dict[str, Any], Layouts], None]

REVOCATION_SECONDS = 1.0  # The list of sites is read again after this time.
# A connection is closed if its TLS handshake takes this long, or if it has no gRPC call
# for this long.
HANDSHAKE_SECONDS = 30
SPARE_CALLS = 16
# A closing server gives a site that was just dropped this long to receive the reason.
GRACE_SECONDS = 1.0
CLOSED = "closed its connection"  # This is the reason if a site has left in order.
_IS_TAKEN = "another `join` with this site's key is still in contact with it"


class Event(NamedTuple):
    """A message from a site, or the loss of its connection.

    Attributes:
        connection: A number that no other connection of this server has.
        site: The index that the site's certificate stands for.
        content: A message or, as the connection's last event, the reason for its loss.
            A reason begins with a verb, so that "site 2" can be put before it.
    """

    connection: int
    site: int
    content: Message | str


@dataclass(slots=True)
class _Connection:
    site: int
    certificate: bytes
    stream: Stream
    is_muted: bool = False  # whether its unread messages are to be discarded


class _StreamProof(NamedTuple):
    """What a site must show to resume its stream on a new call."""

    name: bytes | None
    certificate: bytes


class Admission(Protocol):
    """Decides who may connect: a run's `Authority`, or a site's `PeerStreams`."""

    @property
    def num_sites(self) -> int:
        """The number of sites in the run."""

    def make_server_credentials(self) -> tuple[bytes, bytes, bytes]:
        """Returns the server's key, its certificate, and the roots that it trusts."""

    def record_port(self, port: int) -> None:
        """Takes note of the port that the server has opened."""

    def enroll(self, secret: bytes, request: bytes, /) -> tuple[int, bytes]:
        """Returns an invitation's site and a certificate, or raises `RefusedError`."""

    def identify(self, certificate: bytes) -> int:
        """Returns the site that has a certificate, or raises `RefusedError`."""

    def list_admitted(self) -> dict[bytes, int]:
        """Returns the valid certificates, each with its site."""

    def label(self, site: int, /) -> str:
        """Returns a site's number, with its name if that is known."""


class SiteServer:
    """Listens for sites. Leaving the `with` block first delivers what is queued.

    Args:
        authority: Decides who is admitted, also while the server runs.
        listen: `HOST:PORT`. A wildcard stands for all addresses of IPv4 and IPv6.
        check: Called on a connection's own thread before a message's arrays are
            allocated. To drop the site, it raises `ValueError` with such a reason as
            "sent `x` out of turn".
        timeout: Seconds of silence after which a connection is lost.
        note: Gets a line for the user about an enrolment or a refusal, on any thread.
            It also gets the progress of long transfers.
        spool: Keeps large messages while they arrive. Without one, they take memory.
        uplink: At a site, is shared with its other connections, and limits their rate.

    Attributes:
        port: The port, which the system has chosen if `listen` has 0.

    Raises:
        SetupError: If the address cannot be listened on.
    """

    def __init__(
        self,
        authority: Admission,
        listen: str,
        *,
        check: CheckFn,
        timeout: float,
        note: Callable[[str], None],
        spool: Spool | None = None,
        uplink: Uplink | None = None,
    ) -> None:
        self._spool = spool
        self._uplink = uplink or Uplink()
        self._sockets = SocketGroup(timeout)
        self._windows = Windows(authority.num_sites)
        self._authority = authority
        self._check = check
        self._timeout = timeout
        self._note = note
        # A `SimpleQueue` is avoided, because its `get` can block for ever if a signal
        # handler runs just as its timeout expires.
        self._inbox: queue.Queue[Event | None] = queue.Queue()
        self._lock = threading.Lock()
        # A connection stays here until `receive` has returned its loss.
        self._connections: dict[int, _Connection] = {}
        self._latest: dict[int, Stream] = {}  # by site
        self._proofs: dict[int, _StreamProof] = {}  # of each site's latest stream
        self._processes: dict[int, bytes | None] = {}  # These have opened the streams.
        self._replaced: dict[int, Stream] = {}
        self._numbers = itertools.count()
        self._is_closing = False
        num_sites = authority.num_sites
        self._enrolments = limits.RateLimit(
            limits.ENROLMENTS_PER_SECOND, num_sites + SPARE_CALLS
        )
        self._refusal_notes = limits.RateLimit(per_second=0.1, burst=10)
        self._break_notes = limits.RateLimit(per_second=0.1, burst=10)
        # Each call occupies a thread. A site has at most two calls: its current one,
        # and its previous one, which may still be closing.
        max_calls = 2 * num_sites + SPARE_CALLS
        max_sockets = 2 * num_sites + limits.SPARE_SOCKETS
        self._pool = ThreadPoolExecutor(max_calls, "server")
        handlers = {
            rpc.ENROLL: grpc.stream_stream_rpc_method_handler(self._enroll),
            rpc.STREAM: grpc.stream_stream_rpc_method_handler(self._serve),
        }
        self._grpc_server = grpc.server(
            self._pool,
            [grpc.method_handlers_generic_handler(rpc.SERVICE, handlers)],
            options=[
                *rpc.list_options(self._sockets),
                # Otherwise two coordinators could share a port.
                ("grpc.so_reuseport", 0),
                ("grpc.max_concurrent_streams", 1),
                ("grpc.max_allowed_incoming_connections", max_sockets),
                ("grpc.server_handshake_timeout_ms", 1000 * HANDSHAKE_SECONDS),
                ("grpc.max_connection_idle_ms", 1000 * HANDSHAKE_SECONDS),
            ],
            maximum_concurrent_rpcs=max_calls,
        )
        self.port = self._bind(listen)
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._authority.record_port(self.port)
        self._grpc_server.start()
        # A background thread rereads the list of sites, and drops those that were
        # revoked. It ignores a list that cannot be read, so the connected sites then
        # stay, although new connections are refused.
        self._stack.enter_context(
            repeat_in_background(
                self._drop_revoked, REVOCATION_SECONDS, ignore=SetupError
            )
        )
        return self

    def __exit__(self, *exception: object) -> None:
        with self._lock:
            self._is_closing = True
            streams = [*self._latest.values(), *self._replaced.values()]
        try:
            for stream in streams:
                stream.begin_close()
            for stream in streams:
                stream.wait_for_end()
        finally:
            for stream in streams:
                stream.end(ClosedError())
            self._stack.close()
            has_stopped = self._grpc_server.stop(grace=GRACE_SECONDS)
            if not has_stopped.wait(GRACE_SECONDS):
                # gRPC waits for every pending write, even on a path that is silent.
                for socket in self._sockets.list_connected():
                    socket.shut_down()
            has_stopped.wait()
            self._pool.shutdown()

    def receive(self, timeout: float) -> Event | None:
        """Returns the next event of any connection, or None after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while True:
            seconds = min(max(deadline - time.monotonic(), 0), threading.TIMEOUT_MAX)
            try:
                event = self._inbox.get(timeout=seconds)
            except queue.Empty:
                return None
            if event is None:
                return None
            with self._lock:
                if isinstance(event.content, str):
                    del self._connections[event.connection]
                    return event
                connection = self._connections[event.connection]
            connection.stream.mark_read()
            if not connection.is_muted:
                return event

    def wake(self) -> None:
        """Has `receive` return None before its timeout. Any thread may call this."""
        self._inbox.put(None)

    def list_sites(self) -> set[int]:
        """Returns the sites that have a key, and have not been revoked."""
        return set(self._authority.list_admitted().values())

    def send(self, connection: int, message: Message) -> None:
        """Queues a message without blocking, or drops it if the connection is gone."""
        if found := self._connections.get(connection):
            found.stream.send(message)

    def expect(self, connection: int, kind: str, name: str) -> None:
        """Has a site's next message of a kind complete the spool's file `name`."""
        if found := self._connections.get(connection):
            found.stream.expect(kind, name)

    def hold(self, connection: int) -> None:
        """Keeps a connection through any outage, as `hold.py` describes.

        It still ends if its site connects anew, or is dropped or revoked.
        """
        if found := self._connections.get(connection):
            label = self._authority.label(found.site)
            found.stream.hold.begin(f"site {label}", self._note)

    def end_holds(self) -> None:
        """Has the timeout apply to all connections again, so absent sites are lost."""
        for stream in list(self._latest.values()):
            stream.hold.is_active = False

    def get_absence(self, connection: int) -> float:
        """Returns the seconds since a held connection would have been lost, or 0."""
        found = self._connections.get(connection)
        return found.stream.hold.absence if found else 0.0

    def measure_rate(self, connection: int) -> float | None:
        """Returns the bits a second of a site's upload while it is busy, if known."""
        found = self._connections.get(connection)
        return found.stream.arrivals.measure_rate() if found else None

    def watching_loss(self, run_dir: Path) -> contextlib.AbstractContextManager[None]:
        """Tells the user and `status` of packets that the server or its sites lose."""

        def list_reported() -> list[PacketLoss]:
            streams = self._latest.copy().values()
            return [x.peer_loss for x in streams if x.peer_loss and not x.ending]

        return self._uplink.watching(run_dir, self._note, list_reported)

    def is_stalled(self, connection: int, since: float, patience: float) -> bool:
        """Returns whether no message has made progress for `patience` seconds.

        Both directions count. The wait begins no earlier than the monotonic `since`.
        On a held connection, it begins anew after each outage.
        """
        found = self._connections.get(connection)
        moved_at = found.stream.moved_at if found else since
        seconds = time.monotonic() - max(since, moved_at)
        # Only a site's heartbeats tell how its download goes, and they may be too rare.
        if found and seconds > patience / 2:
            found.stream.hurry(math.inf)
        if found and found.stream.hold.is_active:
            first, latest = found.stream.hold.contact
            seconds = latest - max(since, moved_at, first)
        return seconds > patience

    def abandon_transfers(self) -> None:
        """Ends the connections whose transfers would hold up the server's closing."""
        for stream in list(self._latest.values()):
            stream.abandon_transfer()

    def abandon_connections(self) -> None:
        """Ends all connections, since even closing waits for a site that is frozen."""
        for stream in list(self._latest.values()):
            stream.end(TransferError("the other end was stopped"))

    def count_queued(self, connection: int) -> int:
        """Returns how many messages for a connection have not been sent yet."""
        found = self._connections.get(connection)
        return found.stream.num_queued if found else 0

    def drop(self, connection: int, reason: str) -> None:
        """Ends a connection, and discards its unsent and unread messages.

        Args:
            connection: The connection's number. Its next event is its loss.
            reason: Why the site is dropped, as a phrase that can follow "site 2". It is
                sent to the site, which raises `RefusedError` with it and does not dial
                again. Only an absent site gets a `ConnectionError`, and connects anew.
        """
        if found := self._connections.get(connection):
            found.is_muted = True
            error = AbsentError if found.stream.hold.absence else RefusedError
            found.stream.end(error(reason))

    def hurry(self, connection: int, patience: float) -> None:
        """Asks a site for a heartbeat, and ends its connection early if none comes.

        The connection ends early only after at least `patience` seconds of silence. The
        usual timeout still applies, even if `patience` is longer, and it alone applies
        during a transfer. A site that is lost in this way dials again.
        """
        if found := self._connections.get(connection):
            found.stream.hurry(patience)

    def _bind(self, listen: str) -> int:
        """Listens on every local address of `listen`, and returns the port."""
        address = parse_address(listen)
        key, certificate, roots = self._authority.make_server_credentials()
        credentials = grpc.ssl_server_credentials(
            [(key, certificate)], roots, require_client_auth=True
        )
        port = address.port
        locals_ = resolve_listen_address(address)
        for local in locals_:
            target = str(local._replace(port=port))
            try:
                port = self._grpc_server.add_secure_port(target, credentials)
            except RuntimeError:
                raise PortInUseError(
                    f"cannot listen on {target}: choose another port"
                ) from None
        if not address.is_loopback and all(local.is_loopback for local in locals_):
            self._note(
                f"`{address.host}` stands for {locals_[0].host} here, which no other "
                f"machine can reach; to admit them, listen on 0.0.0.0:{port}"
            )
        return port

    def _enroll(self, _: Iterator[bytes], context: Any) -> Iterator[bytes]:
        """Answers an invitation's secret with a certificate for the caller's key."""
        if not self._enrolments.allows():
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many enrolments")
        # The secret comes in the call's metadata, which has arrived already. If it came
        # as a message, a caller could block this thread by never sending it.
        secret = dict(context.invocation_metadata()).get(rpc.SECRET_KEY, b"")
        with self._refusing(context):
            site, certificate = self._authority.enroll(secret, _authenticate(context))
        self._note(f"site {self._authority.label(site)} has accepted its invitation")
        yield certificate

    def _serve(self, frames: Iterator[bytes], context: Any) -> Iterator[bytes]:
        """Carries a site's stream for one call, and tells the site why it has ended."""
        names = dict(context.invocation_metadata())
        with self._refusing(context):
            certificate = _authenticate(context)
            site = self._authority.identify(certificate)
            with self._lock:
                if rpc.RESUMES_KEY not in names:
                    process = names.get(rpc.PROCESS_KEY)
                    if self._has_other_process(site, certificate, process):
                        context.abort(grpc.StatusCode.ABORTED, _IS_TAKEN)
                    self._admit(site, certificate)
                    self._processes[site] = process
                    self._proofs[site] = _StreamProof(
                        names.get(rpc.OPENS_KEY), certificate
                    )
                elif self._proofs.get(site) != (names[rpc.RESUMES_KEY], certificate):
                    context.abort(grpc.StatusCode.ABORTED, "it has started anew")
                stream = self._latest[site]
                # The return of an absent site is announced by its hold.
                is_news = rpc.RESUMES_KEY in names and not stream.hold.absence
                answers = stream.write_frames()
                stream.attach(_read_until_break(frames), context.cancel)
        self._uplink.adopt(self._sockets)
        if is_news and not stream.ending and self._break_notes.allows():
            label = self._authority.label(site)
            self._note(f"site {label} has connected again, and goes on where it was")
        yield from answers
        if stream.ending is None:  # A newer call has taken over.
            context.set_code(grpc.StatusCode.UNAVAILABLE)
            return
        context.add_callback(stream.release)
        reason, is_refusal = self._describe(stream.ending)
        code = grpc.StatusCode.ABORTED
        context.set_code(grpc.StatusCode.PERMISSION_DENIED if is_refusal else code)
        context.set_details(f"site {site} {reason}")

    def _has_other_process(
        self, site: int, certificate: bytes, process: bytes | None
    ) -> bool:
        """Returns whether another command with the same key is in contact.

        The caller may run in a copy of the site's directory, and must not end the
        command that trains. But it may also follow one whose machine has crashed just
        now, so it is only told to dial again.
        """
        former = self._latest.get(site)
        if former is None or former.ending or former.is_broken or former.hold.absence:
            return False
        former_certificate = self._proofs[site].certificate
        return certificate == former_certificate and process != self._processes[site]

    def _admit(self, site: int, certificate: bytes) -> None:
        """Registers a connection in place of its site's former one, under the lock."""
        if self._is_closing:
            raise ClosedError
        if oldest := self._replaced.pop(site, None):
            oldest.release()
        if former := self._latest.get(site):
            replaced = RefusedError("was replaced by a newer connection")
            former.end(EOFError() if former.is_broken else replaced)
            self._replaced[site] = former
        number = next(self._numbers)
        stream = self._latest[site] = Stream(
            self._timeout,
            functools.partial(self._check_message, number, site),
            functools.partial(self._deliver, number, site),
            Transfers(self._spool, f"site {site}", self._note),
            windows=self._windows,
            peer=site,
            uplink=self._uplink,
        )
        self._connections[number] = _Connection(site, certificate, stream)

    def _check_message(
        self, number: int, site: int, header: dict[str, Any], layouts: Layouts
    ) -> None:
        """Calls the server's `check`, and makes any error a reason to drop the site."""
        try:
            self._check(number, site, header, layouts)
        except ValueError:
            raise
        except SetupError as error:
            # This machine's disk has failed, which is no reason to refuse the site. The
            # error's text has the coordinator's paths, so the site does not get it.
            if self._refusal_notes.allows():
                self._note(str(error))
            raise TransferError("the coordinator cannot use its disk") from None
        except Exception as error:  # A header can have any keys, of any type.
            kind = type(error).__name__
            raise ValueError(f"sent a message that cannot be checked: {kind}") from None

    def _deliver(self, number: int, site: int, content: Message | Exception) -> None:
        if isinstance(content, Exception):
            self._inbox.put(Event(number, site, self._describe(content)[0]))
        else:
            self._inbox.put(Event(number, site, content))

    def _describe(self, ending: Exception) -> tuple[str, bool]:
        """Returns the reason for a loss, and whether the site must not dial again."""
        match ending:
            case RefusedError() | ValueError():
                return clean_text(str(ending)), True
            case AbsentError():
                return clean_text(str(ending)), False
            case MemoryError():
                return "sent a message that does not fit in memory", True
            case TransferError():
                return f"has to connect again, since {ending}", False
            case TimeoutError():
                return f"did not respond for {round(ending.args[0], 1):g} s", False
            case ClosedError():
                return CLOSED, False
        return "lost its connection", False

    @contextlib.contextmanager
    def _refusing(self, context: Any) -> Iterator[None]:
        """Turns an error of the block into the call's status."""

        def abort(code: Any, details: str, note: str = "") -> NoReturn:
            if note and self._refusal_notes.allows():
                host = context.peer().partition(":")[2].rpartition(":")[0]
                host = host.replace("%5B", "").replace("%5D", "")
                self._note(f"refused a connection from {host}: {note}")
            context.abort(code, details)
            raise AssertionError  # `abort` raises.

        try:
            yield
        except RefusedError as error:
            reason = str(error)
            abort(grpc.StatusCode.PERMISSION_DENIED, reason, reason.partition(";")[0])
        except SetupError as error:
            # The error's text has the coordinator's paths, so the site does not get it.
            abort(grpc.StatusCode.ABORTED, "its list of sites is unusable", str(error))
        except ClosedError:
            abort(grpc.StatusCode.ABORTED, "it is shutting down")

    def _drop_revoked(self) -> None:
        # The connections are copied before the list is read. In the other order, a site
        # could enrol and connect between the two, and would seem to be revoked because
        # the list as read lacks it.
        with self._lock:
            connections = dict(self._connections)
        admitted = self._authority.list_admitted()
        for number, connection in connections.items():
            if connection.certificate not in admitted:
                is_replaced = connection.site in admitted.values()
                reason = "was replaced through a newer invitation"
                self.drop(number, reason if is_replaced else "was revoked")


def _read_until_break(frames: Iterator[bytes]) -> Iterator[bytes]:
    with contextlib.suppress(grpc.RpcError):
        yield from frames


def _authenticate(context: Any) -> bytes:
    """Returns the caller's PEM certificate, if the caller speaks our protocol."""
    version = dict(context.invocation_metadata()).get(rpc.VERSION_KEY, "")
    if version != str(rpc.PROTOCOL_VERSION):
        raise RefusedError(
            f"the site has protocol version {clean_text(version[:10]) or 'none'}, and "
            f"the coordinator {rpc.PROTOCOL_VERSION}; install Diamond {RELEASE} at "
            "the site, and repeat the command"
        )
    certificate: bytes = context.auth_context()["x509_pem_cert"][0]
    return certificate
