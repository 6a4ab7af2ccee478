"""Stands in for gRPC, with calls whose frames can be late, held up or lost.

Streams, heartbeats, enrolment and the checks of certificates lie above this, and are
real. TCP is not modelled: a pipe has no limit, and all pipes have the same rate.
"""

import socket
import threading
from collections import defaultdict, deque
from functools import lru_cache, partial
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from diamond.runtime.federation.network import addresses, certificates, sockets
from diamond.runtime.federation.network.rpc import grpc
from tests.simulation.scheduler import get_process

CONNECT_SECONDS = 20.0
BYTES_PER_SECOND = 1e6
PEM_BYTES = 1024
PEM_LINES = 20


class Status(grpc.RpcError):
    """The end of a call."""

    def code(self):
        return self.args[0]

    def details(self):
        return self.args[1]


def _make_break(details):
    return Status(grpc.StatusCode.UNAVAILABLE, details)


class Credentials(NamedTuple):
    root: bytes
    key: bytes
    certificate: bytes


class Network:
    """The open ports and the calls of all hosts.

    Attributes:
        silent_until: For each `(sender, receiver)`, when frames get through again.
        stalled_hosts: The next call of each is accepted, and then gets no answer.
    """

    def __init__(self, scheduler, latency):
        self.scheduler = scheduler
        self.latency = latency
        self.servers = {}
        self.calls = []
        self.silent_until = defaultdict(float)
        self.stalled_hosts = set()

    def install(self, patches):
        patches.setattr(grpc, "server", partial(Server, self))
        patches.setattr(grpc, "secure_channel", partial(Channel, self))
        patches.setattr(grpc, "ssl_channel_credentials", Credentials)
        patches.setattr(
            grpc,
            "ssl_server_credentials",
            lambda pairs, roots, **_: Credentials(roots, *pairs[0]),
        )
        patches.setattr(
            grpc, "method_handlers_generic_handler", lambda _, methods: methods
        )
        patches.replace_everywhere(
            addresses, "resolve_listen_address", lambda address, *_: [address]
        )
        patches.replace_everywhere(addresses, "find_proxy", lambda address: None)
        patches.replace_everywhere(sockets, "list_sockets", list)
        patches.delattr(socket, "socket")  # No story may reach a real network.
        # A signature's length is random, and would change the counts of sent bytes.
        sign = certificates.sign
        patches.setattr(certificates, "sign", lambda *x: _pad(sign(*x)))

    def silence(self, sender, receiver, seconds):
        """Holds up all frames in one direction, which arrive afterwards."""
        until = max(self.silent_until[sender, receiver], self.scheduler.now + seconds)
        self.silent_until[sender, receiver] = until

    def break_calls(self, process, *, is_noticed):
        """Loses the frames of a process's calls, with a reset or without a word."""
        for call in self.calls:
            if process in (call.client, call.server.process):
                for pipe in (call.requests, call.answers):
                    pipe.cut(_make_break("connection reset") if is_noticed else None)

    def close_sockets(self, process):
        """Does what the kernel does when a process ends."""
        for server in list(self.servers.values()):
            if server.process is process:
                server.stop(grace=None)
        for call in self.calls:
            if call.client is process:
                call.requests.put(_make_break("socket closed"))


class Pipe:
    """One direction of a call. It yields frames, until an exception ends it."""

    def __init__(self, network, sender, receiver):
        self._network = network
        self._scheduler = network.scheduler
        self._route = sender, receiver
        self._items = deque()
        self._last_due = 0.0
        self._readers = []
        self._error = None
        self.is_open = True

    def put(self, item):
        if self.is_open:
            self.is_open = not isinstance(item, Exception)
            delay = self._network.latency * self._scheduler.random.uniform(0.5, 1.5)
            self._last_due = max(self._last_due, self._scheduler.now + delay)
            self._last_due += len(item) / BYTES_PER_SECOND if self.is_open else 0
            self._items.append((self._last_due, item))
            if len(self._items) == 1:
                self._scheduler.wake_at(self._readers, self._last_due)

    def cut(self, error):
        """Loses what is under way. The reader gets any `error` at once."""
        self.is_open = False
        self._items.clear()
        self._error = self._error or error
        self._scheduler.wake_all(self._readers)

    def __iter__(self):
        return self

    def __next__(self):
        scheduler = self._scheduler
        while True:
            scheduler.wait(self._readers, lambda: self._items or self._error)
            if self._error:
                raise self._error
            due, item = self._items[0]
            delay = max(due, self._network.silent_until[self._route]) - scheduler.now
            if delay > 0:
                scheduler.wait(self._readers, lambda: self._error, delay)
            elif isinstance(item, Exception):
                self._error = item
            else:
                self._items.popleft()
                return item


class Server:
    """Has the methods of a `grpc.Server`."""

    def __init__(self, network, pool, handlers, **options):
        self._network = network
        [self.methods] = handlers
        self.process = get_process()

    def add_secure_port(self, address, credentials):
        if address in self._network.servers:
            raise RuntimeError("the port is in use")
        self._address = address
        self.credentials = credentials
        return addresses.parse_address(address).port

    def start(self):
        self._network.servers[self._address] = self

    def stop(self, grace):
        self._network.servers.pop(self._address, None)
        if grace:
            self._network.scheduler.sleep(self._network.latency)
        for call in self._network.calls:
            if call.server is self:
                call.cancel()
        stopped = threading.Event()
        stopped.set()
        return stopped


class Channel:
    """Has the methods of a `grpc.Channel`, for a single call."""

    def __init__(self, network, target, credentials, options):
        self._network = network
        self._address = target.removeprefix("dns:///")
        self._credentials = credentials
        self._server_name = dict(options)["grpc.ssl_target_name_override"]
        own_host = get_process().host
        other_host = addresses.parse_address(self._address).host
        self._routes = [(own_host, other_host), (other_host, own_host)]
        self._requests = Pipe(network, own_host, other_host)
        self._answers = Pipe(network, other_host, own_host)

    def stream_stream(self, path):
        def start(frames, timeout, metadata):
            method = path.rpartition("/")[2]
            self._network.scheduler.spawn(partial(self._send, method, frames, metadata))
            if timeout:
                expired = Status(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline exceeded")
                threading.Timer(timeout, self._answers.cut, [expired]).start()
            return self._answers

        return start

    def close(self):
        self._answers.cut(Status(grpc.StatusCode.CANCELLED, "channel closed"))
        self._requests.put(_make_break("socket closed"))

    def _send(self, method, frames, metadata):
        try:
            server = self._connect()
        except Status as status:
            self._answers.cut(status)
            return
        if (host := get_process().host) in self._network.stalled_hosts:
            self._network.stalled_hosts.remove(host)
            self._answers.cut(None)
        call = Call(
            server=server,
            requests=self._requests,
            answers=self._answers,
            metadata=metadata,
            certificate=self._credentials.certificate,
        )
        self._network.calls.append(call)
        self._network.scheduler.spawn(partial(call.serve, method), server.process)
        for frame in frames:
            self._requests.put(frame)
        self._requests.put(StopIteration())

    def _connect(self):
        """Returns the server after the handshakes of TCP and TLS."""
        network = self._network
        scheduler = network.scheduler
        silent_until = max(network.silent_until[route] for route in self._routes)
        seconds = max(silent_until - scheduler.now, 0) + 3 * network.latency
        scheduler.sleep(min(seconds, CONNECT_SECONDS))
        if seconds > CONNECT_SECONDS or not self._requests.is_open:
            raise _make_break("timed out")
        server = network.servers.get(self._address)
        if server is None:
            raise _make_break("connection refused")
        if server.process.suspended_until > scheduler.now:
            raise _make_break("no route to host")
        _verify(
            server.credentials.certificate, self._credentials.root, self._server_name
        )
        return server


@lru_cache
def _pad(pem):
    """Also fixes the number of line breaks, each of which takes two bytes in JSON."""
    return (pem + b"\n" * (PEM_LINES - pem.count(b"\n"))).ljust(PEM_BYTES)


def _verify(certificate_pem, root_pem, server_name):
    certificate = x509.load_pem_x509_certificate(certificate_pem)
    try:
        certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(root_pem))
    except InvalidSignature:
        raise _make_break("certificate_verify_failed") from None
    if certificate.subject.rfc4514_string() != f"CN={server_name}":
        raise _make_break("hostname verification failed")


class Call:
    """Runs a server's handler, and has the methods of its `grpc.ServicerContext`."""

    def __init__(self, *, server, requests, answers, metadata, certificate):
        self.client = get_process()
        self.server = server
        self.requests = requests
        self.answers = answers
        self._metadata = metadata
        self._certificate = certificate
        self._code = None
        self._details = ""
        self._callbacks = []

    def serve(self, method):
        try:
            for frame in self.server.methods[method].stream_stream(self.requests, self):
                self.answers.put(frame)
        except Status as status:
            self.answers.put(status)
        else:
            ending = (
                Status(self._code, self._details) if self._code else StopIteration()
            )
            self.answers.put(ending)
        self.requests.cut(StopIteration())
        for callback in self._callbacks:
            callback()

    def cancel(self):
        self.requests.cut(_make_break("cancelled"))
        self.answers.put(_make_break("socket closed"))

    def abort(self, code, details):
        raise Status(code, details)

    def set_code(self, code):
        self._code = code

    def set_details(self, details):
        self._details = details

    def add_callback(self, callback):
        self._callbacks.append(callback)

    def invocation_metadata(self):
        return self._metadata

    def auth_context(self):
        return {"x509_pem_cert": [self._certificate]}

    def peer(self):
        return f"ipv4:{self.client.host}:1"
