"""What is the process transport's own: sockets, starts that fail, and devices."""

import contextlib
import socket

import numpy as np
import pytest

from diamond.runtime.actors.messages import RawMessage, receive_message
from diamond.runtime.actors.transports import processes
from diamond.runtime.actors.transports.processes import ProcessTransport, SocketLink
from diamond.runtime.gpus import GPU_SHARE_ENV, LOCAL_DEVICES_ENV
from tests.helpers.gpus import pretend_gpus
from tests.helpers.transports import ECHO, TIMEOUT, ask, start, wait_for_loss


def test_a_large_state_is_sent_without_waiting_for_its_reader():
    ours, theirs = socket.socketpair()
    ours.settimeout(TIMEOUT)
    with contextlib.closing(SocketLink(ours)) as link, theirs:
        link.send(RawMessage({"kind": "echo"}, [np.ones(2**22)]))
        assert receive_message(theirs).arrays[0].sum() == 2**22


@pytest.mark.parametrize(
    "header", [b"{", b"7", b'[{}, [["object", [1]]]]', b'[{}, [["int8", [-1]]]]']
)
def test_what_is_no_message_is_refused(header):
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(ConnectionError, match="malformed message"):
        theirs.sendall(len(header).to_bytes(4) + header + bytes(8))
        receive_message(ours)


def test_a_member_that_never_connects_is_lost(monkeypatch):
    monkeypatch.setattr(processes, "START_TIMEOUT_SECONDS", 0.5)
    with ProcessTransport(
        ["-c", "import signal; signal.pause()"], 1, 0.25
    ) as transport:
        transport.start(0)
        assert wait_for_loss(transport) == ({0: "did not respond for 0.5 s"}, [])


def test_a_successor_has_the_devices_that_became_free():
    with ProcessTransport(ECHO, 2, TIMEOUT) as transport:
        start(transport, 0, 1)
        transport.send(0, RawMessage({"kind": "end"}))
        wait_for_loss(transport)
        start(transport, 2)
        said = [
            ask(transport, m, kind="look up", name=LOCAL_DEVICES_ENV) for m in (1, 2)
        ]
    assert [each["value"] for each in said] == ["2,3", "0,1"]


def test_members_divide_a_single_gpu(monkeypatch):
    pretend_gpus(monkeypatch, 1)
    with ProcessTransport(ECHO, 1, TIMEOUT, max_members=2) as transport:
        start(transport, 0, 1)
        for name, value in (LOCAL_DEVICES_ENV, "0"), (GPU_SHARE_ENV, "0.4500"):
            for member in 0, 1:
                assert (
                    ask(transport, member, kind="look up", name=name)["value"] == value
                )
