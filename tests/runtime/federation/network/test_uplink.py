"""A machine asks for BBR, reports its lost packets, and keeps to its upload's limit."""

import socket
import sys
from importlib import metadata
from types import SimpleNamespace

import numpy as np
import pytest

from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.base.storage.packet_loss import PacketLoss
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.network import frames, sockets, traffic, uplink
from diamond.runtime.federation.network.sockets import PacketCounts, Socket
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.network.uplink import LossMeter, Uplink
from tests.helpers.site_servers import allow, serving

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@needs_linux
def test_both_ends_ask_for_bbr_on_their_own_sockets_only(tmp_path, monkeypatch):
    asked = []

    def record(self, level, option, value):
        if (level, option, value) == (socket.SOL_TCP, socket.TCP_CONGESTION, b"bbr"):
            asked.append((self.getsockname(), self.getpeername()))

    monkeypatch.setattr(socket.socket, "setsockopt", record)
    with (
        serving(tmp_path) as run,
        socket.create_connection(("127.0.0.1", run.server.port)) as foreign,
        run.connected(run.enroll(0)),
    ):
        [(site_end, server_end)] = [
            pair for pair in asked if pair[1][1] == run.server.port
        ]
        assert site_end[1] != foreign.getsockname()[1]
        assert (server_end, site_end) in asked


@needs_linux
def test_a_socket_counts_packets_and_is_not_mistaken_for_its_successor():
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as first:
            [found] = [
                x for x in sockets.list_sockets() if x.descriptor == first.fileno()
            ]
            assert found.count_packets() == (0, 0)
            first.send(b"a")
            assert found.count_packets() == PacketCounts(sent=1, repeated=0)
        with socket.create_connection(server.getsockname()) as second:
            stale = Socket(second.fileno(), found.inode)
            stale.shut_down()
            assert stale.count_packets() is None
            assert second.send(b"a") == 1


@pytest.mark.parametrize(
    ("repeats", "has_bbr", "share"),
    [
        ([18, 22], False, 0.01),
        ([18, 22], True, None),
        ([60, 60], True, 0.03),
        ([400], False, None),
        ([400, 1], False, None),
        ([20, 20, 0], False, None),
    ],
)
def test_only_a_lasting_and_harmful_loss_counts(repeats, has_bbr, share):
    meter = LossMeter(SimpleNamespace(ask_for_bbr=lambda: has_bbr))
    sent = 2**32 - 3000  # The kernel's count is about to wrap around.
    meter.update(PacketCounts(sent, 0))
    for total in np.cumsum(repeats).tolist():
        sent = (sent + 2000) % 2**32
        meter.update(PacketCounts(sent, total))
    assert meter.loss == (share and PacketLoss(pytest.approx(share), has_bbr))


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(uplink, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.mark.parametrize("limit", [1e5, 16e6])
def test_streams_share_the_limit_and_a_pause_earns_no_burst(clock, limit):
    def sleep(seconds):
        clock.now += seconds

    shared = Uplink(limit)
    writers = []
    for _ in range(3):
        stream = Stream(1e6, allow, allow, uplink=shared)
        stream._has_ended.wait = sleep
        stream._sent._recent_bytes = 1e9  # This calls for the largest frames.
        writers.append(stream.write_frames())
        stream._hear(next(writers[-1]))
        stream.send(RawMessage({"kind": "a"}, [np.zeros(500_001, np.uint8)]))
    clock.now = 100.0
    sizes = [len(next(writer)) for _ in range(7) for writer in writers]
    bits = 8 * sum(map(traffic.estimate_frame_bytes, sizes[:-1]))
    assert clock.now - 100 == pytest.approx(bits / limit - uplink.BURST_SECONDS)
    assert max(sizes) == max(limit / 800, frames.MIN_FRAME_BYTES)


def test_a_fast_download_slows_the_upload_but_does_not_stop_it(clock):
    shared = Uplink(1e6)
    stream = Stream(1e6, allow, allow, uplink=shared)
    for _ in range(1000):
        stream._hear(frames.DATA + bytes(5000))
    assert 0.04 < shared.reserve(1) < 0.06


def test_an_upgrade_does_not_change_the_version_of_a_running_site(monkeypatch):
    running = metadata.version("diamondc")
    monkeypatch.setattr(metadata, "version", lambda _: "99.0")
    assert protocol.read_version() == running
