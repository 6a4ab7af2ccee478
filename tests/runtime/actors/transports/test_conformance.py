"""What every transport promises."""

import os
import signal
import threading
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest

from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.actors.transports.processes import ProcessTransport
from tests.helpers.echo_member import echo
from tests.helpers.launching import is_there
from tests.helpers.threads import ThreadTransport
from tests.helpers.transports import (
    ECHO,
    TIMEOUT,
    ask,
    hear,
    start,
    wait_for_loss,
    wait_until,
)

WITH_PROCESSES = ["processes", pytest.param("ray", marks=pytest.mark.slow)]
with_processes = pytest.mark.parametrize(
    "make_transport", WITH_PROCESSES, indirect=True
)
LARGE = np.arange(2**22, dtype=np.float32)  # more than a socket holds


@pytest.fixture(params=["threads", *WITH_PROCESSES])
def make_transport(request):
    """Makes a transport of echoing members."""
    if request.param == "ray":
        return request.getfixturevalue("cluster").make_transport
    if request.param == "processes":
        return lambda heartbeat=TIMEOUT: ProcessTransport(ECHO, 1, heartbeat)
    return lambda: ThreadTransport(echo, seed=0)


def test_messages_keep_their_member_and_their_order(make_transport):
    with make_transport() as transport:
        start(transport, 3, 7)
        for index in range(30):
            for member in (3, 7):
                arrays = [LARGE] if index == member else []
                transport.send(
                    member,
                    RawMessage({"kind": "echo", "index": [member, index]}, arrays),
                )
        heard = [hear(transport) for _ in range(60)]
        before = transport.now()
        assert transport.receive(-1) is transport.receive(0.01) is None
        assert transport.now() > before
    for member in (3, 7):
        said = [message.header["index"] for who, message in heard if who == member]
        assert said == [[member, index] for index in range(30)]


def test_arrays_keep_their_bits(make_transport):
    dtypes = [bool, np.uint8, np.int64, np.float16, ml_dtypes.bfloat16, ml_dtypes.int4]
    dtypes += [ml_dtypes.float8_e4m3fn]
    matrix = np.arange(-6, 6).reshape(3, 4)
    arrays = [matrix.astype(dtype) for dtype in dtypes]
    arrays += [matrix.T, matrix[:, ::2], matrix[:0], np.array(np.nan), LARGE]
    with make_transport() as transport:
        start(transport, 0)
        transport.send(0, RawMessage({"kind": "echo"}, arrays))
        _, message = hear(transport)
    for array, sent in zip(message.arrays, arrays, strict=True):
        assert (array.dtype, array.shape) == (sent.dtype, sent.shape)
        assert array.tobytes() == sent.tobytes()
        assert array.flags.writeable


def test_last_words_come_before_the_loss(make_transport):
    with make_transport() as transport:
        start(transport, 0)
        transport.send(0, RawMessage({"kind": "end"}, [LARGE]))
        transport.send(0, RawMessage({"kind": "never read"}))
        lost, heard = wait_for_loss(transport)
    assert lost in ({0: "exited"}, {0: "ended with exit code 0"})
    assert [message.header for _, message in heard] == [{"kind": "end"}] * 2


def test_a_loss_is_told_once_and_nothing_is_left_of_the_member(make_transport):
    with make_transport() as transport:
        start(transport, 0)
        threads = set(threading.enumerate())
        [victim] = start(transport, 1)
        ask(transport, 1, kind="chatter")
        if isinstance(transport, ThreadTransport):
            transport.kill(1)
        else:
            os.kill(victim["pid"], signal.SIGKILL)
        transport.send(1, RawMessage({"kind": "echo"}, [LARGE]))
        lost, _ = wait_for_loss(transport)
        assert lost in ({1: "was killed"}, {1: "was killed by SIGKILL"})
        transport.send(1, RawMessage({"kind": "echo"}, [LARGE]))
        wait_until(lambda: set(threading.enumerate()) <= threads)
        assert ask(transport, 0, kind="here") == {"kind": "here"}
        assert transport.receive(0.1) is None


def test_members_end_with_the_block(make_transport):
    with pytest.raises(KeyError), make_transport() as transport:
        threads = set(threading.enumerate())
        [member] = start(transport, 0)
        transport.start(1)  # which has not spoken yet
        raise KeyError
    wait_until(lambda: set(threading.enumerate()) <= threads)
    wait_until(lambda: member["pid"] == os.getpid() or not is_there(member["pid"]))


@pytest.mark.slow
@with_processes
def test_a_frozen_member_is_lost_and_a_busy_one_is_not(make_transport):
    with make_transport(heartbeat=6) as transport:
        frozen, _ = start(transport, 0, 1)
        os.kill(frozen["pid"], signal.SIGSTOP)
        transport.send(0, RawMessage({"kind": "echo"}, [LARGE]))  # which must not block
        transport.send(1, RawMessage({"kind": "work", "seconds": 9}))
        lost, heard = wait_for_loss(transport)
        assert lost == {0: "did not respond for 6 s"}
        assert not is_there(frozen["pid"])
        assert [member for member, _ in heard or [hear(transport)]] == [1]


@with_processes
def test_children_neither_hide_a_loss_nor_outlive_their_member(make_transport):
    with make_transport() as transport:
        members = start(transport, 0, 1)
        children = [ask(transport, member, kind="fork")["pid"] for member in (0, 1)]
        os.kill(members[0]["pid"], signal.SIGKILL)
        assert wait_for_loss(transport)[0] == {0: "was killed by SIGKILL"}
    wait_until(lambda: not any(map(is_there, children)))


def find_listeners(pid):
    """Returns the TCP sockets at which a process listens."""
    tables = [path.read_text() for path in Path("/proc/net").glob("tcp*")]
    rows = [line.split() for table in tables for line in table.splitlines()]
    listening = {f"socket:[{row[9]}]" for row in rows if row[3] == "0A"}
    return listening & {fd.resolve().name for fd in Path(f"/proc/{pid}/fd").iterdir()}


@with_processes
def test_strangers_find_no_port_of_ours(make_transport):
    before = find_listeners(os.getpid())
    with make_transport() as transport:
        [member] = start(transport, 0)
        opened = find_listeners(os.getpid()) | find_listeners(member["pid"])
    num_of_ray = 0 if isinstance(transport, ProcessTransport) else 1
    assert len(opened - before) == num_of_ray
