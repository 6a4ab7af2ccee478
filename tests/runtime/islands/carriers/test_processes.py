"""What is the process carrier's own: sockets, starts that fail, and devices."""

import contextlib
import socket

import numpy as np
import pytest

from diamond.runtime.devices import LOCAL_DEVICES
from diamond.runtime.islands import frames
from diamond.runtime.islands.carriers import processes
from diamond.runtime.islands.carriers.processes import ProcessCarrier, SocketLink
from diamond.runtime.islands.frames import Message
from tests.helpers.carriers import ECHO, TIMEOUT, ask, start, wait_for_loss


def test_a_large_state_is_sent_without_waiting_for_its_reader():
    ours, theirs = socket.socketpair()
    ours.settimeout(TIMEOUT)
    with contextlib.closing(SocketLink(ours)) as link, theirs:
        link.send(Message({}, [np.ones(2**22)]))
        assert frames.receive(theirs).arrays[0].sum() == 2**22


@pytest.mark.parametrize(
    "head", [b"{", b"7", b'[{}, [["object", [1]]]]', b'[{}, [["int8", [-1]]]]']
)
def test_what_is_no_message_is_refused(head):
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(ConnectionError, match="no message"):
        theirs.sendall(len(head).to_bytes(4) + head + bytes(8))
        frames.receive(ours)


def test_a_member_that_never_connects_is_lost(monkeypatch):
    monkeypatch.setattr(processes, "START_TIMEOUT", 0.5)
    with ProcessCarrier(["-c", "import signal; signal.pause()"], 1, 0.25) as carrier:
        carrier.start(0)
        assert wait_for_loss(carrier) == ({0: "was silent for 0.5 s"}, [])


def test_a_successor_has_the_devices_that_became_free():
    with ProcessCarrier(ECHO, 2, TIMEOUT) as carrier:
        start(carrier, 0, 1)
        carrier.send(0, Message({"do": "end"}))
        wait_for_loss(carrier)
        start(carrier, 2)
        said = [ask(carrier, m, do="look up", name=LOCAL_DEVICES) for m in (1, 2)]
    assert said == [{"value": "2,3"}, {"value": "0,1"}]
