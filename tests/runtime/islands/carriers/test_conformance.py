"""What every carrier promises."""

import os
import signal
import threading
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest

from diamond.runtime.islands.carriers.processes import ProcessCarrier
from diamond.runtime.islands.carriers.threads import ThreadCarrier
from diamond.runtime.islands.frames import Message
from tests.helpers.carriers import (
    ECHO,
    TIMEOUT,
    ask,
    hear,
    start,
    wait_for_loss,
    wait_until,
)
from tests.helpers.echo_member import echo
from tests.helpers.launching import is_there

WITH_PROCESSES = ["processes", pytest.param("ray", marks=pytest.mark.slow)]
with_processes = pytest.mark.parametrize("carry", WITH_PROCESSES, indirect=True)
LARGE = np.arange(2**22, dtype=np.float32)  # more than a socket holds


@pytest.fixture(params=["threads", "seeded", *WITH_PROCESSES])
def carry(request):
    """Makes a carrier of echoing members."""
    if request.param == "ray":
        return request.getfixturevalue("cluster").carry
    if request.param == "processes":
        return lambda heartbeat=TIMEOUT: ProcessCarrier(ECHO, 1, heartbeat)
    return lambda: ThreadCarrier(echo, seed=0 if request.param == "seeded" else None)


def test_messages_keep_their_member_and_their_order(carry):
    with carry() as carrier:
        start(carrier, 3, 7)
        for index in range(30):
            for member in (3, 7):
                arrays = [LARGE] if index == member else []
                carrier.send(member, Message({"index": [member, index]}, arrays))
        heard = [hear(carrier) for _ in range(60)]
        before = carrier.now()
        assert carrier.receive(-1) is carrier.receive(0.01) is None
        assert carrier.now() > before
        assert not carrier.lost()
    for member in (3, 7):
        said = [message.head["index"] for who, message in heard if who == member]
        assert said == [[member, index] for index in range(30)]


def test_arrays_keep_their_bits(carry):
    dtypes = [bool, np.uint8, np.int64, np.float16, ml_dtypes.bfloat16, ml_dtypes.int4]
    dtypes += [ml_dtypes.float8_e4m3fn]
    matrix = np.arange(-6, 6).reshape(3, 4)
    arrays = [matrix.astype(dtype) for dtype in dtypes]
    arrays += [matrix.T, matrix[:, ::2], matrix[:0], np.array(np.nan), LARGE]
    with carry() as carrier:
        start(carrier, 0)
        carrier.send(0, Message({}, arrays))
        _, message = hear(carrier)
    for array, sent in zip(message.arrays, arrays, strict=True):
        assert (array.dtype, array.shape) == (sent.dtype, sent.shape)
        assert array.tobytes() == sent.tobytes()
        assert array.flags.writeable


def test_last_words_come_before_the_loss(carry):
    with carry() as carrier:
        start(carrier, 0)
        carrier.send(0, Message({"do": "end"}, [LARGE]))
        carrier.send(0, Message({"do": "never read"}))
        lost, heard = wait_for_loss(carrier)
    assert lost in ({0: "has ended"}, {0: "ended with exit code 0"})
    assert [message.head for _, message in heard] == [{"do": "end"}] * 2


def test_a_loss_is_told_once_and_nothing_is_left_of_the_member(carry):
    with carry() as carrier:
        start(carrier, 0)
        threads = set(threading.enumerate())
        [victim] = start(carrier, 1)
        ask(carrier, 1, do="chatter")
        if isinstance(carrier, ThreadCarrier):
            carrier.kill(1)
        else:
            os.kill(victim["pid"], signal.SIGKILL)
        carrier.send(1, Message({}, [LARGE]))
        lost, _ = wait_for_loss(carrier)
        assert lost in ({1: "was killed"}, {1: "was killed by SIGKILL"})
        carrier.send(1, Message({}, [LARGE]))
        wait_until(lambda: set(threading.enumerate()) <= threads)
        assert ask(carrier, 0, still="here") == {"still": "here"}
        assert carrier.receive(0.1) is None
        assert not carrier.lost()


def test_members_end_with_the_block(carry):
    with pytest.raises(KeyError), carry() as carrier:
        threads = set(threading.enumerate())
        [member] = start(carrier, 0)
        carrier.start(1)  # which has not spoken yet
        raise KeyError
    wait_until(lambda: set(threading.enumerate()) <= threads)
    wait_until(lambda: member["pid"] == os.getpid() or not is_there(member["pid"]))


@pytest.mark.slow
@with_processes
def test_a_frozen_member_is_lost_and_a_busy_one_is_not(carry):
    with carry(heartbeat=6) as carrier:
        frozen, _ = start(carrier, 0, 1)
        os.kill(frozen["pid"], signal.SIGSTOP)
        carrier.send(0, Message({}, [LARGE]))  # which must not block
        carrier.send(1, Message({"do": "work", "seconds": 9}))
        lost, heard = wait_for_loss(carrier)
        assert lost == {0: "was silent for 6 s"}
        assert not is_there(frozen["pid"])
        assert [member for member, _ in heard or [hear(carrier)]] == [1]


@with_processes
def test_children_neither_hide_a_loss_nor_outlive_their_member(carry):
    with carry() as carrier:
        members = start(carrier, 0, 1)
        children = [ask(carrier, member, do="fork")["pid"] for member in (0, 1)]
        os.kill(members[0]["pid"], signal.SIGKILL)
        assert wait_for_loss(carrier)[0] == {0: "was killed by SIGKILL"}
    wait_until(lambda: not any(map(is_there, children)))


def find_listeners(pid):
    """Returns the TCP sockets at which a process listens."""
    tables = [path.read_text() for path in Path("/proc/net").glob("tcp*")]
    rows = [line.split() for table in tables for line in table.splitlines()]
    listening = {f"socket:[{row[9]}]" for row in rows if row[3] == "0A"}
    return listening & {fd.resolve().name for fd in Path(f"/proc/{pid}/fd").iterdir()}


@with_processes
def test_strangers_find_no_port_of_ours(carry):
    before = find_listeners(os.getpid())
    with carry() as carrier:
        [member] = start(carrier, 0)
        opened = find_listeners(os.getpid()) | find_listeners(member["pid"])
    num_of_ray = 0 if isinstance(carrier, ProcessCarrier) else 1
    assert len(opened - before) == num_of_ray
