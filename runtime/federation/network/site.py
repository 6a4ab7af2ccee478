"""Enrols a site with its invitation, and connects it to the coordinator.

A site dials out, and needs no open port. It keeps a key and a certificate for each
invitation in `sites/` of its run directory, and the key never leaves it.
"""

import contextlib
import hashlib
import os
import queue
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from diamond.runtime.actors.messages import Layouts, Message
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.untrusted_json import Count
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.federation.network import certificates, rpc
from diamond.runtime.federation.network.addresses import find_proxy, parse_address
from diamond.runtime.federation.network.causes import explain_failure
from diamond.runtime.federation.network.errors import (
    ClosedError,
    ForeignServerError,
    RefusedError,
    clean_text,
)
from diamond.runtime.federation.network.invitation import Invitation, read_invitation
from diamond.runtime.federation.network.rpc import grpc
from diamond.runtime.federation.network.sockets import SocketGroup
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.network.transfers import Transfers
from diamond.runtime.federation.network.uplink import Uplink

ENROLMENT_SECONDS = 20.0
MAX_PEM_BYTES = 2**14
# A broken call is replaced at once. If that fails, the next attempts are this far
# apart.
RETRY_SECONDS = 0.5
# While the coordinator is absent, the pause grows by this share of its absence, up to a
# limit. An outage thus lasts only a little longer than its cause.
RETRY_SHARE = 0.05
MAX_RETRY_SECONDS = 10.0
# gRPC closes a socket whose handshake takes 20 seconds, so a line looks for it earlier.
CONNECT_SECONDS = 10.0
# These statuses are the coordinator's last word. gRPC itself gives several others for a
# broken call, such as `INTERNAL` for damaged framing, and a new call may mend them all.
_FINAL = (
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.UNIMPLEMENTED,
)
_DISCONNECTED = grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED


@dataclass(frozen=True, slots=True)
class Identity:
    """The address, certificates and key with which a site connects.

    Attributes:
        site: The site's index. The coordinator ignores it, and goes by the certificate.
        address: The coordinator's address, as `HOST:PORT`.
        root: The root certificate, as PEM, against which the coordinator's certificate
            is verified.
        certificate: The site's own certificate, as PEM.
        key: The site's private key, as PEM.
        server: The name that the certificate at `address` must have.
        process: A random name, which tells two commands with the same key apart.
    """

    site: int
    address: str
    root: bytes = field(repr=False)
    certificate: bytes = field(repr=False)
    key: bytes = field(repr=False)
    server: str = certificates.COORDINATOR
    process: bytes = field(default_factory=secrets.token_bytes, compare=False)


class FromPeer(Message, kind="from peer"):
    """Another site's message, or the end of its stream. This itself is never sent."""

    site: Count
    stream: Stream
    content: Message | Exception


def enroll(invitation: str, directory: Path, *, renews: bool = False) -> Identity:
    """Returns the identity that an invitation gives, and keeps it below `directory`.

    Only the first successful call needs the network. Later calls reuse the stored
    certificate. That certificate becomes invalid if the invitation is then used from
    another directory. With `renews`, a later call therefore enrols again, and falls
    back on the stored certificate if it cannot reach the coordinator.

    Raises:
        UnreachableError: If the coordinator cannot be reached now.
        RefusedError: If it refuses the invitation, or has another fingerprint.
        SetupError: If the invitation is malformed, or `directory` cannot be used.
    """
    invited = read_invitation(invitation)
    try:
        root = certificates.make_root(certificates.AUTHORITY, invited.fingerprint)
    except ValueError:
        raise SetupError("this invitation has no valid fingerprint") from None
    stem = _name_key(invited)
    unusable = f"{directory / certificates.KEYS_FOLDER} cannot hold this site's key"
    with wrap_os_errors(unusable):
        folder = certificates.make_keys_folder(directory)
        key_path = folder / f"{stem}.key"
        is_new = not presence.exists(key_path)
        # The key is saved before the coordinator sees its public half. Otherwise a
        # crash could leave the invitation tied to a key that no longer exists.
        key = _load_or_generate_key(key_path)
        path = folder / f"{stem}.crt"
        pem = presence.exists(path) and files.read_regular(
            folder, path.name, MAX_PEM_BYTES
        )
    if not pem or not _is_certificate_of(key, pem):
        try:
            pem = _request_certificate(invited, root, key)
        except ForeignServerError as error:
            # Nothing has shown yet that this invitation ever led to its coordinator.
            advice = "ask for a new invitation, or exempt the address from inspection"
            raise RefusedError(f"{error}; otherwise, {advice}") from None
        except RefusedError:
            if is_new:  # No invitation is tied to this key, so it is of no use.
                key_path.unlink(missing_ok=True)
            raise
    elif renews:
        with contextlib.suppress(ConnectionError):
            pem = _request_certificate(invited, root, key)
    with wrap_os_errors(unusable):
        certificates.write_private(path, pem)
    key_pem = certificates.encode_key(key)
    return Identity(
        site=invited.site,
        address=invited.address,
        root=root,
        certificate=pem,
        key=key_pem,
    )


def find_key(invited: Invitation, directories: Sequence[Path]) -> Path | None:
    """Returns the first run directory that has an invitation's key, if any does.

    A key with a certificate is preferred. One without is of use only if the
    coordinator's answer was lost.
    """
    stem = _name_key(invited)
    for suffixes in ((".key", ".crt"), (".key",)):
        for directory in directories:
            folder = directory / certificates.KEYS_FOLDER
            with contextlib.suppress(OSError):
                for suffix in suffixes:
                    files.read_regular(folder, stem + suffix, MAX_PEM_BYTES)
                return directory
    return None


def copy_key(invited: Invitation, source: Path, target: Path) -> None:
    """Copies an invitation's key from one run directory into another."""
    name = f"{_name_key(invited)}.key"
    folder = source / certificates.KEYS_FOLDER
    target_folder = certificates.make_keys_folder(target)
    key = files.read_regular(folder, name, MAX_PEM_BYTES)
    certificates.write_private(target_folder / name, key)
    # Without its certificate, the key would be taken for a useless one.
    with contextlib.suppress(FileNotFoundError):
        name = f"{_name_key(invited)}.crt"
        certificate = files.read_regular(folder, name, MAX_PEM_BYTES)
        certificates.write_private(target_folder / name, certificate)


def _name_key(invited: Invitation) -> str:
    return hashlib.sha256(invited.fingerprint + invited.secret).hexdigest()[:16]


def _load_or_generate_key(path: Path) -> certificates.PrivateKey:
    with files.lock_directory(path.parent):
        if not presence.exists(path):
            pem = certificates.encode_key(certificates.generate_key())
            certificates.write_private(path, pem)
    try:
        pem = files.read_regular(path.parent, path.name, MAX_PEM_BYTES)
        return certificates.decode_key(pem)
    except ValueError, TypeError:
        raise SetupError(
            f"{path} is damaged: restore it, or ask for a new invitation, and use that "
            "with the same --out"
        ) from None


def _is_certificate_of(key: certificates.PrivateKey, pem: bytes) -> bool:
    try:
        return certificates.read_public_key(pem) == key.public_key()
    except ValueError:
        return False


def _request_certificate(
    invited: Invitation, root: bytes, key: certificates.PrivateKey
) -> bytes:
    """Shows the invitation's secret, and returns the certificate for `key`."""
    signer = certificates.derive_key(invited.enrolment_seed)
    request = certificates.sign("new", key.public_key(), certificates.ENROLMENT, signer)
    key_pem = certificates.encode_key(key)
    applicant = Identity(
        site=invited.site,
        address=invited.address,
        root=root,
        certificate=request,
        key=key_pem,
    )
    line = _Line(applicant, ENROLMENT_SECONDS)
    secret = (rpc.SECRET_KEY, invited.secret)
    try:
        pem = next(
            line.call(rpc.ENROLL, iter(()), secret, limit=ENROLMENT_SECONDS), b""
        )
    except grpc.RpcError as error:
        raise line.explain(error.code(), error.details()) from None
    finally:
        line.close()
    if len(pem) > MAX_PEM_BYTES or not _is_certificate_of(key, pem):
        raise RefusedError(
            f"the coordinator at {invited.address} sent no certificate for this site"
        )
    return bytes(pem)


class _Line:
    """A gRPC channel for one call. The caller decides when to try again."""

    def __init__(self, identity: Identity, timeout: float) -> None:
        self._address = parse_address(identity.address)
        self._proxy = proxy = find_proxy(self._address)
        self.sockets = SocketGroup(timeout)
        self._has_connected = self._is_overdue = False
        self._is_closed = threading.Event()
        options: rpc.Options = [
            *rpc.list_options(self.sockets),
            ("grpc.ssl_target_name_override", identity.server),
            ("grpc.use_local_subchannel_pool", 1),
            # gRPC's retries are off, since they would keep a copy of all that was sent.
            ("grpc.enable_retries", 0),
            ("grpc.service_config_disable_resolution", 1),
            ("grpc.enable_http_proxy", int(proxy is not None)),
        ]
        if proxy:
            # `find_proxy` has already decided to use the proxy, and gRPC must not
            # overrule that. gRPC bypasses a proxy for the hosts in the variable
            # `no_grpc_proxy`, and reads `no_proxy` only if that variable is unset.
            # Setting it to an empty text turns both off.
            os.environ["no_grpc_proxy"] = ""  # noqa: SIM112
            options.append(("grpc.http_proxy", f"http://{proxy.address}"))
        if proxy and proxy.authorization:
            header = f"Proxy-Authorization:{proxy.authorization}"
            options.append(("grpc.http_connect_headers", header))
        credentials = grpc.ssl_channel_credentials(
            identity.root, identity.key, identity.certificate
        )
        # The prefix `dns:` keeps gRPC from taking a host named `unix` for a socket
        # file.
        target = f"dns:///{self._address}"
        self._channel = grpc.secure_channel(target, credentials, options)
        run_in_background(self._close_when_told)

    @property
    def is_closed(self) -> bool:
        """Whether this end has given up the call."""
        return self._is_closed.is_set()

    def call(
        self,
        method: str,
        frames: Iterator[bytes],
        *metadata: tuple[str, bytes],
        limit: float | None = None,
    ) -> Any:
        """Starts a call of at most `limit` seconds, and returns what it receives."""
        version = (rpc.VERSION_KEY, str(rpc.PROTOCOL_VERSION))
        start = self._channel.stream_stream(f"/{rpc.SERVICE}/{method}")
        return start(frames, timeout=limit, metadata=(version, *metadata))

    def explain(self, code: object, details: str | None) -> Exception:
        """Returns the error for a call that got no answer but this status."""
        # gRPC does not always say that it has ended a handshake for taking too long.
        if self._is_overdue and code == grpc.StatusCode.UNAVAILABLE:
            details = f"timed out: {details}"
        self._look_for_socket()
        return explain_failure(
            code,
            details or "",
            self._address,
            self._proxy,
            has_connected=self._has_connected,
        )

    def close(self) -> None:
        """Aborts the call, and closes the socket, without waiting for either."""
        self._is_closed.set()

    def _look_for_socket(self) -> None:
        if self.sockets.list_connected():
            self._has_connected = True

    def _close_when_told(self) -> None:
        if not self._is_closed.wait(CONNECT_SECONDS):
            self._is_overdue = True
            self._look_for_socket()
        self._is_closed.wait()
        # Closing waits for the call's pending write. If the path is silent and the send
        # buffer full, that lasts until the socket is shut down or TCP gives up.
        for socket in self.sockets.list_connected():
            self._has_connected = True
            socket.shut_down()
        self._channel.close()


class Connection:
    """A `Link` to the coordinator. Leaving the `with` block delivers what is queued.

    Args:
        identity: What `enroll` returns.
        timeout: Seconds of silence after which the connection is lost.
        check: Called on the connection's own thread before a message's arrays are
            allocated. To end the connection, it raises `ValueError` with a text that
            begins with a verb. The user sees that text after the words "the
            coordinator".
        spool: Keeps large messages while they arrive. Without one, they take memory.
        note: Receives the progress of long transfers, and the reason why a broken call
            cannot be replaced yet, on any thread.
        uplink: Is shared with the site's other connections, and limits their rate.

    Raises:
        UnreachableError: If the coordinator cannot be reached now.
        RefusedError: If it refuses this site.
    """

    def __init__(
        self,
        identity: Identity,
        timeout: float,
        check: Callable[[dict[str, Any], Layouts], None],
        spool: Spool | None = None,
        note: Callable[[str], None] = lambda _: None,
        uplink: Uplink | None = None,
    ) -> None:
        self._identity = identity
        self._timeout = timeout
        self._note = note
        self._uplink = uplink or Uplink()
        self._last_cause = ""
        self._name = secrets.token_bytes(16)
        self._inbox: queue.SimpleQueue[Message | Exception] = queue.SimpleQueue()
        self._take: Callable[[Message], bool] = lambda message: False
        transfers = Transfers(spool, "the coordinator", note)
        self._stream = stream = Stream(
            timeout,
            check,
            self._deliver,
            transfers,
            redial=lambda: self._dial(rpc.RESUMES_KEY),
            uplink=self._uplink,
        )
        # The coordinator keeps an ended call open for a moment, to send the reason. A
        # site sends no reason, so its call may be aborted as soon as the stream ends.
        stream.release()
        line = self._dial(rpc.OPENS_KEY)
        try:
            if stream.wait_for_answer():
                return
        except BaseException:
            stream.end(ClosedError())
            raise
        stream.join()
        ending: Any = stream.ending
        if isinstance(ending, grpc.RpcError):
            raise line.explain(ending.code(), ending.details())
        is_silent = isinstance(ending, TimeoutError)
        raise line.explain(None, "timed out" if is_silent else "socket closed")

    def _dial(self, key: str) -> _Line:
        """Gives the stream a call that opens or resumes it, as `key` says."""
        line = _Line(self._identity, self._timeout)
        frames = line.call(
            rpc.STREAM,
            self._stream.write_frames(),
            (key, self._name),
            (rpc.PROCESS_KEY, self._identity.process),
        )
        self._stream.attach(
            self._read_call(line, frames, key == rpc.OPENS_KEY), line.close
        )
        return line

    def _read_call(
        self, line: _Line, frames: Iterator[bytes], is_first: bool
    ) -> Iterator[bytes]:
        """Yields a call's frames, and returns if another call can take its place."""
        has_answered = may_recur = False
        try:
            for frame in frames:
                if not has_answered:
                    self._uplink.adopt(line.sockets)
                has_answered = True
                self._last_cause = ""
                yield frame
        except grpc.RpcError as error:
            if error.code() in _FINAL or (is_first and not has_answered):
                raise
            # A failure of gRPC itself may recur, and must not do so in a silent loop.
            may_recur = error.code() not in _DISCONNECTED
            if (may_recur or not has_answered) and not self._stream.ending:
                # A site closes a line itself if its call has been silent for too long.
                details = "timed out" if line.is_closed else error.details()
                cause = line.explain(error.code(), details)
                # A proxy that rejects the login may lock the account if it is repeated.
                if isinstance(cause, RefusedError):
                    raise
                if str(cause) != self._last_cause:
                    self._last_cause = str(cause)
                    self._note(f"{cause}; trying again")
        if may_recur or not has_answered:
            pause = RETRY_SECONDS + RETRY_SHARE * self._stream.hold.absence
            self._stream.wait_for_end(min(pause, MAX_RETRY_SECONDS))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            self._stream.begin_close()
            self._stream.wait_for_end()
        finally:
            self._stream.end(ClosedError())
        self._stream.join()

    @property
    def num_sent_bytes(self) -> int:
        """An estimate of the bytes that have left this machine on this connection.

        It includes the handshake, heartbeats, acknowledgements and all headers, but
        not the messages that are still queued.
        """
        return self._stream.num_sent_bytes

    @property
    def is_transferring(self) -> bool:
        """Whether a large message has begun to cross, and has not done so in full."""
        return self._stream.transfers.is_under_way

    def send(self, message: Message, prelude: Iterable[None] = ()) -> None:
        """Queues a message without blocking, or drops it if the connection is lost.

        `prelude` runs as `Stream.send` describes, and `receive` raises its error.
        """
        self._stream.send(message, prelude)

    def estimate_sent_bytes(self, message: Message) -> int:
        """Returns the most that sending a message once adds to `num_sent_bytes`."""
        return self._stream.transfers.estimate_sent_bytes(message)

    def expect(self, kind: str, name: str) -> None:
        """Has the next message of a kind complete the spool's file `name`."""
        self._stream.expect(kind, name)

    def hold(self) -> None:
        """Keeps the connection through any outage, as `hold.py` describes.

        It still ends once a coordinator answers that does not have it any more.
        """
        self._stream.hold.begin("the coordinator", self._note)

    def end_hold(self) -> None:
        """Has the timeout apply again."""
        self._stream.hold.is_active = False

    def abandon_transfer(self) -> None:
        """Ends the connection at once if closing it would wait for a transfer."""
        self._stream.abandon_transfer()

    def measure_rate(self) -> float | None:
        """Returns the bits a second of the download while it is busy, if known."""
        return self._stream.arrivals.measure_rate()

    def divert(self, take: Callable[[Message], bool]) -> None:
        """Shows each message to `take`, and keeps it from `receive` if that says so.

        It is called on the connection's own thread, and must neither block nor send.
        """
        self._take = take

    def _deliver(self, content: Message | Exception) -> None:
        if isinstance(content, Message) and self._take(content):
            self._stream.mark_read()
        else:
            self._inbox.put(content)

    def put(self, arrival: FromPeer) -> None:
        """Has `receive` return what has come from another site, from any thread."""
        self._inbox.put(arrival)

    def has_message(self) -> bool:
        """Returns whether `receive` would return, or raise, without waiting."""
        return not self._inbox.empty()

    def receive(self) -> Message:
        """Blocks until the coordinator's next message arrives.

        Raises:
            ConnectionError: If the connection is lost or closed.
            RefusedError: If the coordinator has dropped this site, or has sent what is
                malformed or makes `check` raise `ValueError`. Any other error of
                `check` is raised as it is.
        """
        content = self._inbox.get()
        if isinstance(content, Message):
            if not isinstance(content, FromPeer):
                self._stream.mark_read()
            return content
        self._inbox.put(content)  # The next call has to fail in the same way.
        raise self._explain(content)

    def find_refusal(self) -> RefusedError | None:
        """Returns the `RefusedError` that `receive` is going to raise, if any."""
        error = self._explain(self._stream.ending)
        return error if isinstance(error, RefusedError) else None

    def _explain(self, ending: Any) -> Exception:
        """Returns the error that the user sees for the cause of a stream's end."""
        coordinator = f"the coordinator at {self._identity.address}"
        reason = "it has stopped, or the network has failed"
        if isinstance(ending, grpc.RpcError):
            details = clean_text(ending.details() or "")
            if ending.code() == grpc.StatusCode.PERMISSION_DENIED:
                return RefusedError(f"{coordinator} ended the connection: {details}")
            if ending.code() == grpc.StatusCode.ABORTED:
                reason = details
        elif isinstance(ending, ClosedError):
            return ConnectionError(f"{coordinator} has closed the connection")
        elif isinstance(ending, TimeoutError):
            reason = f"it did not respond for {self._timeout:g} s"
        elif isinstance(ending, ValueError):
            return RefusedError(f"{coordinator} {clean_text(str(ending))}")
        elif not isinstance(ending, EOFError):
            error: Exception = ending
            return error
        return ConnectionError(f"lost {coordinator}: {reason}")
