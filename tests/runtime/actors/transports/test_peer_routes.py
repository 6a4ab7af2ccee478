"""Launched members send to each other without the launcher, unless they cannot."""

import contextlib
import os
import queue
import secrets
import signal
import socket
from dataclasses import replace

import numpy as np
import pytest

from diamond.runtime.actors.messages import RawMessage, encode_message
from diamond.runtime.actors.transports.peer_routes import LocalSockets
from diamond.runtime.actors.transports.processes import ProcessTransport
from tests.helpers.launching import is_there
from tests.helpers.transports import (
    ECHO,
    TIMEOUT,
    ask,
    hear,
    start,
    wait_for_loss,
    wait_until,
)

LARGE = 2**23  # bytes, which is more than a socket holds


@pytest.fixture(params=["processes", pytest.param("ray", marks=pytest.mark.slow)])
def transport(request):
    if request.param == "ray":
        return request.getfixturevalue("cluster").make_transport()
    return ProcessTransport(ECHO, 1, TIMEOUT)


def write(transport, sender, to, sizes):
    """Has a member send a letter of each size, whose arrival the recipients report."""
    members = {str(member): member for member in to}
    order = {"kind": "write", "members": members, "sizes": sizes}
    transport.send(sender, RawMessage(order))


def test_large_letters_cross_and_a_hung_or_killed_member_holds_up_nobody(transport):
    with transport:
        *_, victim = start(transport, 0, 1, 5)
        for member in (0, 1, 5):
            ask(transport, member, kind="open routes")
        os.kill(victim["pid"], signal.SIGSTOP)
        # Neither reads before it has sent everything, to the hung member first.
        sizes = [LARGE, 0, LARGE + 1, 3]
        write(transport, 0, [5, 1], sizes)
        write(transport, 1, [5, 0], sizes)
        heard = [hear(transport) for _ in range(2 * len(sizes))]
        for member in (0, 1):
            assert [x.header["sum"] for who, x in heard if who == member] == sizes
        assert not any(message.num_bytes for _, message in heard)

        os.kill(victim["pid"], signal.SIGKILL)
        assert wait_for_loss(transport)[0].keys() == {5}
        if victim["parent"] != os.getpid():  # Its Ray actor ends a little later.
            wait_until(lambda: not is_there(victim["parent"]))
        # What cannot be delivered goes to the launcher, after any such earlier letters.
        write(transport, 0, [5], [7])
        while (letter := hear(transport)[1]).num_bytes != 7:
            assert letter.kind == "letter"


@pytest.fixture
def sockets():
    """Yields the sockets of a run whose member 0 listens, and what that receives."""
    sockets, arrived = LocalSockets(secrets.token_hex()), queue.Queue()
    sockets.listen(0, arrived.put)
    yield sockets, arrived
    for connection in (sockets._listener, *sockets._connections.values()):
        with connection, contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("stranger", ["another run", "another user"])
def test_a_stranger_is_refused(sockets, stranger, monkeypatch):
    sockets, arrived = sockets
    key = sockets._key if stranger == "another user" else secrets.token_hex().encode()
    forged = b"".join(encode_message(RawMessage({"kind": "forged"})))
    with monkeypatch.context() as patch, socket.socket(socket.AF_UNIX) as connection:
        if stranger == "another user":
            patch.setattr(os, "geteuid", lambda: -1)
        connection.connect(sockets._make_address(0))
        with contextlib.suppress(ConnectionError):
            connection.sendall(key + forged)
            connection.shutdown(socket.SHUT_WR)
            assert connection.recv(1) == b""
    assert arrived.empty()
    assert sockets.deliver(0, RawMessage({"kind": "letter"}, [np.ones(3)]))
    assert arrived.get(timeout=TIMEOUT).num_bytes == 24


def test_nothing_is_sent_to_the_socket_of_another_user(sockets, monkeypatch):
    sockets, _ = sockets
    with socket.socket(socket.AF_UNIX) as squatter:
        squatter.bind(sockets._make_address(1))
        squatter.listen()
        monkeypatch.setattr(os, "geteuid", lambda: -1)
        assert not sockets.deliver(1, RawMessage({"kind": "letter"}))
        with squatter.accept()[0] as connection, pytest.raises(BlockingIOError):
            connection.recv(1, socket.MSG_DONTWAIT)


@pytest.mark.slow
def test_a_route_to_a_silent_actor_is_given_up_aloud(cluster, capsys):
    from diamond.runtime.actors.transports.ray_node import MemberActor

    with cluster.make_transport() as transport:
        [member] = start(transport, 0)
        sender = MemberActor(1, replace(transport._spec, timeout=0.1))
        sender._peers[0] = transport._listeners[0]._actor
        os.kill(member["parent"], signal.SIGSTOP)
        is_delivered = sender._deliver(0, RawMessage({"kind": "echo"}))
        os.kill(member["parent"], signal.SIGCONT)
    assert not is_delivered
    assert "worker 1 cannot reach worker 0" in capsys.readouterr().err
