"""A stream goes on where its link broke, and a slow link is not a dead one."""

import math
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.common.breaking_link import BreakingLink
from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.federation.network import frames, limits, server, site, stream
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.network.rpc import grpc
from diamond.runtime.federation.network.stream import Stream
from tests.helpers.site_servers import HELLO, TIMEOUT, allow, serving
from tests.helpers.transports import wait_until


@pytest.fixture
def line(tmp_path, monkeypatch):
    monkeypatch.setattr(site, "RETRY_SECONDS", 0.01)
    with (
        serving(tmp_path) as run,
        BreakingLink(run.server.port) as link,
        run.connected(run.enroll(0, link.address)) as (near, number),
    ):
        yield SimpleNamespace(run=run, link=link, near=near, number=number)


@pytest.mark.parametrize("limit", [23_456, 100_003])
def test_no_message_is_lost_or_repeated_at_a_break(line, monkeypatch, limit):
    monkeypatch.setattr(frames, "FIRST_WINDOW_BYTES", limit // 3)
    line.link.limit, rng = limit, np.random.default_rng(0)
    arrays = [rng.random(size) for size in (0, 1, 30_001, 7, 357, 9_999)]
    for array in arrays:
        line.near.send(RawMessage({"kind": "a"}, [array]))
        line.run.server.send(line.number, RawMessage({"kind": "b"}, [-array]))
    for array in arrays:
        np.testing.assert_array_equal(line.run.hear().content.arrays[0], array)
        np.testing.assert_array_equal(line.near.receive().arrays[0], -array)
    assert line.link.num_breaks >= 3
    line.link.limit = math.inf


def test_a_link_that_falls_silent_is_dialed_again_before_the_timeout(line):
    old_threads, is_over = set(threading.enumerate()), threading.Event()
    line.link.watch = lambda _: (
        threading.current_thread() in old_threads and is_over.wait()
    )
    line.near.send(HELLO)
    wait_until(lambda: line.near._stream._silence.is_listening)
    line.near._stream._count_tick(TIMEOUT / 2)
    assert line.run.hear()[:2] == (line.number, 0)
    assert line.near._stream.ending is None
    is_over.set()


@pytest.mark.parametrize("status", ["INTERNAL", "UNKNOWN", "RESOURCE_EXHAUSTED"])
def test_a_failure_of_grpc_itself_only_breaks_the_call(line, monkeypatch, status):
    def fail_once(context):
        monkeypatch.undo()
        context.abort(grpc.StatusCode[status], "out of order")

    monkeypatch.setattr(server, "_authenticate", fail_once)
    line.link.reset()
    line.run.server.send(line.number, HELLO)
    assert line.near.receive().kind == "hello"
    assert line.near._stream._num_calls == 3


def test_a_foreign_server_in_between_costs_nothing(line, tmp_path):
    notes = []
    line.near._note = notes.append
    with serving(tmp_path / "other") as other:
        line.link.port = other.server.port
        line.link.reset()
        line.near.send(HELLO)
        wait_until(lambda: line.near._stream._num_calls > 3)
        line.link.port = line.run.server.port
        assert line.run.hear().content.kind == "hello"
        assert other.server.receive(0) is None
    assert sum("invitation's fingerprint" in note for note in notes) == 1
    assert "site 0 has connected again" in line.run.notes[-1]


def test_a_site_that_was_dropped_during_a_break_hears_why(line):
    line.link.port = 0
    line.link.reset()
    line.run.server.drop(line.number, "sent nonsense")
    line.link.port = line.run.server.port
    with pytest.raises(RefusedError, match="sent nonsense"):
        line.near.receive()


def test_the_last_message_arrives_although_the_link_breaks_at_the_close(line):
    far, may_pass = line.run.server._latest[0], threading.Event()
    line.link.watch = lambda _: may_pass.wait()
    far.send(HELLO)
    far.begin_close()
    wait_until(lambda: not far.num_queued)
    line.link.reset()
    may_pass.set()
    assert line.near.receive().kind == "hello"


def test_a_site_with_unread_messages_still_sends_and_dials(line, monkeypatch):
    monkeypatch.setattr(limits, "MAX_UNREAD_MESSAGES", 1)
    monkeypatch.setattr(frames, "FIRST_WINDOW_BYTES", 10_000)
    line.run.server.send(line.number, HELLO)
    wait_until(line.near.has_message)
    line.link.reset()
    message = RawMessage({"kind": "a"}, [np.arange(10_000)])
    for _ in range(2):
        line.near.send(message)
        assert line.run.hear().content.num_bytes == 80_000
        line.run.server.send(line.number, message)
    assert line.near._stream._backlog.num_bytes < 20_000
    assert [line.near.receive().num_bytes for _ in range(3)] == [0, 80_000, 80_000]


def test_only_its_own_name_resumes_a_stream(line):
    line.near._name = b"another"
    line.link.reset()
    with pytest.raises(ConnectionError, match="started anew"):
        line.near.receive()
    line.run.server.drop(line.number, "is not awaited")


@pytest.mark.parametrize(("is_transfer", "seconds"), [(False, 10), (True, 30)])
def test_a_peer_that_does_not_return_is_lost(is_transfer, seconds):
    end = Stream(30, allow, allow)
    written = end.write_frames()
    end._hear(next(written))
    if is_transfer:
        end.transfers._listed["a"] = bytearray()
        end.hurry(0)
    end.send(RawMessage({"kind": "a"}, [np.zeros(3)]))
    while not next(written).startswith(frames.DATA):
        pass
    end._silence.is_listening, end._silence.broken_after = True, 0
    end._count_tick(seconds - 1)
    assert end.ending is None
    end._count_tick(1)
    assert isinstance(end.ending, EOFError)


@pytest.mark.parametrize("bits_per_second", [4e3, 16e3, 5e5, 2e7])
def test_frames_suit_the_rate_of_the_link(bits_per_second):
    sent = frames.SentFrames()
    cut = sent.cut(iter(lambda: memoryview(bytes(2**16)), None))
    for count in range(1, 1000):
        sent.add(frame := next(cut))
        seconds = 8 * len(frame) / bits_per_second
        assert seconds < 6
        sent.age(seconds / 30)
        sent.confirm(count)
    assert (len(frame) == frames.MAX_FRAME_BYTES) == (bits_per_second > 1e7)


@pytest.mark.parametrize("way", ["up", "down"])
def test_a_message_under_way_is_no_stall_but_heartbeats_are(line, monkeypatch, way):
    clock = SimpleNamespace(monotonic=lambda: now, sleep=allow)
    now = stream.time.monotonic() + 100
    for module in (server, stream):
        monkeypatch.setattr(module, "time", clock)
    far = line.run.server._latest[0]
    far._hear(line.near._stream._make_beat())
    assert line.run.server.is_stalled(line.number, now - 50, patience=30)
    assert not line.run.server.is_stalled(line.number, now - 20, patience=30)

    may_end = threading.Event()
    line.link.watch = lambda x: line.link.carried[x] > 200_000 and may_end.wait()
    sender = line.near if way == "up" else far
    sender.send(RawMessage({"kind": "a"}, [np.zeros(400_000, np.uint8)]))
    try:
        wait_until(lambda: not line.run.server.is_stalled(line.number, now - 50, 30))
    finally:
        monkeypatch.undo()
        may_end.set()
