"""Messages between a server and its sites: order, limits, and every way to end."""

import contextlib
import gc
import select
import signal
import socket
import threading
import time

import ml_dtypes
import numpy as np
import pytest

from diamond.runtime.actors.messages import RawMessage, encode_message
from diamond.runtime.failures import PortInUseError, SetupError
from diamond.runtime.federation.network import frames, limits, server, silence, stream
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.network.site import Connection
from tests.helpers.site_servers import (
    HELLO,
    TIMEOUT,
    allow,
    forward,
    listening,
    serving,
)
from tests.helpers.transports import wait_until

LARGE = np.arange(2**21, dtype=np.float32)  # twice what gRPC takes in one message


def test_messages_keep_their_order_and_their_bits(tmp_path):
    empty = RawMessage({"kind": "a"}, [np.zeros(1000, np.uint8)])
    fills_a_frame = frames.MIN_FRAME_BYTES - 1 - len(encode_message(empty)[0])
    payloads = [[], [np.ones(fills_a_frame, np.uint8)], [LARGE, np.zeros((0, 3))]]
    payloads += [[np.array(1.5, ml_dtypes.bfloat16), np.eye(2, dtype=bool)]]
    with serving(tmp_path) as run, run.connected(run.enroll(2)) as (link, number):
        for arrays in payloads:
            link.send(RawMessage({"kind": "a"}, arrays))
        for _ in payloads:
            event = run.hear()
            assert event[:2] == (number, 2)
            run.server.send(number, event.content)
        for arrays in payloads:
            for got, sent in zip(link.receive().arrays, arrays, strict=True):
                assert (got.dtype, got.shape) == (sent.dtype, sent.shape)
                assert got.tobytes() == sent.tobytes()


def test_a_site_that_leaves_first_delivers_what_is_queued(tmp_path):
    with serving(tmp_path) as run:
        with run.connected(run.enroll(0)) as (link, number):
            link.send(RawMessage({"kind": "last"}, [LARGE]))
        assert run.hear().content.arrays[0][-1] == LARGE[-1]
        assert run.hear() == (number, 0, "closed its connection")
        link.send(HELLO)
        run.server.send(number, HELLO)
        assert run.server.receive(0) is None


def test_a_server_that_closes_first_delivers_what_is_queued(tmp_path):
    with serving(tmp_path) as run:
        link = Connection(run.enroll(0), timeout=TIMEOUT, check=allow)
        link.send(HELLO)
        run.server.send(run.hear().connection, RawMessage({"kind": "last"}, [LARGE]))
    with link:
        assert link._stream.ending is not None
        assert link.receive().arrays[0][-1] == LARGE[-1]
        for _ in range(2):
            with pytest.raises(ConnectionError, match="has closed the connection"):
                link.receive()


def test_a_closing_server_gives_up_on_a_site_that_beats_but_does_not_read(tmp_path):
    with serving(tmp_path) as run:
        link = Connection(run.enroll(0), timeout=TIMEOUT, check=allow)
        link.send(HELLO)
        number = run.hear().connection
        for _ in range(limits.MAX_UNREAD_MESSAGES + 1):
            run.server.send(number, HELLO)
        end = run.server._connections[number].stream
        link._stream._hear_beat(0, 0.5, frames.WINDOW_BYTES)
        end._timeout = 0.5
    assert isinstance(end.ending, TimeoutError)
    link._stream.end(EOFError())


def test_a_dropped_site_hears_why_and_is_not_heard_again(tmp_path):
    seen = []
    with (
        serving(tmp_path, check=lambda *message: seen.append(message)) as run,
        run.connected(run.enroll(1)) as (link, number),
    ):
        for _ in range(3):
            link.send(HELLO)
        wait_until(lambda: len(seen) == 4)
        run.server.drop(number, "sent\x1b[2J\nnonsense" + "!" * 10**5)
        assert run.hear().content.startswith("sent?[2J nonsense!")
        with pytest.raises(RefusedError, match=r"site 1 sent\?\[2J nonsense!{,500}…$"):
            link.receive()
        assert link._stream.ending is not None
        assert run.server.receive(0) is None


def test_the_coordinators_full_disk_refuses_no_site(tmp_path):
    def check(connection, site, header, layouts):
        if layouts:
            raise SetupError("runs/a/sites cannot be written")

    with (
        serving(tmp_path, check=check) as run,
        run.connected(run.enroll(0)) as (link, _),
    ):
        link.send(RawMessage({"kind": "a"}, [np.zeros(1)]))
        with pytest.raises(ConnectionError, match=r"coordinator cannot use its disk$"):
            link.receive()


@pytest.mark.parametrize(
    ("error", "reason"),
    [(ValueError("sent too much"), "sent too much"), (KeyError(), "checked: KeyError")],
)
def test_a_message_is_checked_before_it_takes_memory(tmp_path, error, reason):
    def check(connection, site, header, layouts):
        if layouts:
            assert (site, header) == (0, {"kind": "a"})
            assert layouts == [("float32", (2**39,))]
            raise error

    header = b'[{"kind": "a"}, [["float32", [%d]]]]' % 2**39
    with (
        serving(tmp_path, check=check) as run,
        run.connected(run.enroll(0)) as (link, _),
        run.connected(run.enroll(1)) as (other, _),
    ):
        send_frames(link, stream.DATA + len(header).to_bytes(4) + header)
        assert run.hear().content.endswith(reason)
        with pytest.raises(RefusedError, match=reason):
            link.receive()
        other.send(HELLO)
        assert run.hear().site == 1


def send_frames(link, *frames):
    link._stream._outbox.append(iter(frames))
    link.send(HELLO)


def test_a_site_that_sends_no_frame_is_dropped(tmp_path):
    too_long = stream.DATA + b"".join(encode_message(HELLO)) + b"x"
    with serving(tmp_path) as run:
        identity = run.enroll(0)
        for frame in (b"?", stream.BEAT, stream.DATA + b"\xff" * 9, too_long):
            with run.connected(identity) as (link, _):
                send_frames(link, frame)
                assert run.hear().content.startswith("sent a malformed message: ")


def test_a_site_refuses_what_its_check_refuses_and_keeps_the_reason(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(silence, "RETURN_SHARE", 0)

    def check(header, layouts):
        raise ValueError("asked for secrets")

    with serving(tmp_path) as run:
        with run.connected(run.enroll(0), check=check) as (link, number):
            run.server.send(number, HELLO)
            with pytest.raises(RefusedError, match=r"coordinator at \S+ asked for sec"):
                link.receive()
        assert run.hear().content == "lost its connection"


def test_a_second_connection_replaces_the_first(tmp_path):
    with serving(tmp_path) as run:
        identity = run.enroll(0)
        with (
            run.connected(identity) as (first, number),
            Connection(identity, timeout=TIMEOUT, check=allow) as second,
        ):
            second.send(HELLO)
            assert run.hear() == (number, 0, "was replaced by a newer connection")
            assert run.hear()[:2] == (number + 1, 0)
            with pytest.raises(RefusedError, match="replaced by a newer connection"):
                first.receive()


@pytest.mark.parametrize(
    ("limit", "value"), [("MAX_UNREAD_MESSAGES", 3), ("MAX_UNREAD_BYTES", 3 * 2500)]
)
def test_unread_messages_hold_the_sender_back(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(limits, limit, value)  # Three sites share the bytes.
    seen = []
    with (
        serving(tmp_path, check=lambda *message: seen.append(message)) as run,
        run.connected(run.enroll(0)) as (link, _),
    ):
        seen.clear()
        for index in range(30):
            link.send(RawMessage({"kind": "a", "index": index}, [np.zeros(125)]))
        for index in range(30):
            wait_until(lambda index=index: len(seen) >= min(index + 3, 30))
            assert len(seen) <= index + 3
            assert run.hear().content.header["index"] == index


def test_messages_beyond_the_rate_wait(tmp_path, monkeypatch):
    asked = []

    def allows(self):
        asked.append(self)
        return len(asked) % 2 == 0

    with serving(tmp_path) as run, run.connected(run.enroll(0)) as (link, _):
        monkeypatch.setattr(limits.RateLimit, "allows", allows)
        for _ in range(5):
            link.send(HELLO)
        assert [run.hear().content.kind for _ in range(5)] == ["hello"] * 5
        assert len(asked) >= 10


@pytest.mark.parametrize("impatient", ["server", "site"])
def test_silence_is_a_loss(tmp_path, impatient):
    is_cut = threading.Event()
    with (
        serving(tmp_path) as run,
        listening(
            lambda client: forward(
                client, run.server.port, lambda _: not is_cut.is_set()
            )
        ) as tunnel,
        run.connected(run.enroll(0, tunnel)) as (link, number),
    ):
        ends = {"server": run.server._connections[number].stream, "site": link._stream}
        is_cut.set()
        ends[impatient]._timeout = 0.5  # only now, or a slow handshake would count
        if impatient == "server":
            assert run.hear().content.startswith("did not respond for")
        else:
            with pytest.raises(ConnectionError, match="did not respond for"):
                link.receive()
        for end in ends.values():
            end.end(EOFError())


def test_an_idle_site_beats_as_often_as_the_server_needs(tmp_path, monkeypatch):
    monkeypatch.setattr(stream, "BEATS_PER_TIMEOUT", 1000)
    with serving(tmp_path) as run, run.connected(run.enroll(0), 1e9) as (link, _):
        before = link.num_sent_bytes
        wait_until(lambda: link._stream._frame_bytes > 600)
        assert link.num_sent_bytes > before


def test_the_count_of_sent_bytes_follows_the_estimate(tmp_path, monkeypatch):
    monkeypatch.setattr(stream, "BEATS_PER_WINDOW", 1)  # No beat comes in between.
    message = RawMessage({"kind": "a"}, [np.zeros(150_000, np.uint8)])
    with (
        serving(tmp_path, timeout=1e6) as run,
        run.connected(run.enroll(0), 1e6) as (link, _),
    ):
        before = link.num_sent_bytes
        link.send(message)
        run.hear()
        assert link.num_sent_bytes - before == link.estimate_sent_bytes(message)
    assert 1.04 < link.estimate_sent_bytes(message) / 150_000 < 1.06


def test_reconnecting_leaves_nothing_behind(tmp_path):
    def count_streams():
        return sum(type(each) is stream.Stream for each in gc.get_objects())

    def count_threads():  # but for the pool, which has a limit
        return sum(not each.name.startswith("server") for each in threading.enumerate())

    with serving(tmp_path) as run:
        identity = run.enroll(0)
        gc.collect()  # Earlier tests may have left streams of their own.
        num_threads, num_streams = count_threads(), count_streams()
        for _ in range(30):
            with run.connected(identity):
                pass
        run.hear()
        wait_until(lambda: count_threads() <= num_threads)
        gc.collect()
        assert count_streams() - num_streams < 10


def test_more_sites_than_a_default_pool_has_threads(tmp_path):
    with serving(tmp_path, sites=40) as run:
        links = [
            Connection(run.enroll(i), timeout=TIMEOUT, check=allow) for i in range(40)
        ]
        for link in links:
            link.send(HELLO)
        assert {run.hear().site for _ in links} == set(range(40))


def test_the_server_has_its_address_alone(tmp_path):
    with serving(tmp_path) as run:
        taken = f"127.0.0.1:{run.server.port}"
        with (
            pytest.raises(PortInUseError, match=f"{taken}: address already in use"),
            serving(tmp_path / "other", taken),
        ):
            pass
        with socket.socket() as probe:
            probe.bind(("127.0.0.2", run.server.port))
        with socket.socket() as probe, pytest.raises(OSError, match="in use"):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            probe.bind(("127.0.0.1", run.server.port))
    with (
        pytest.raises(SetupError, match="this machine does not have that address"),
        serving(tmp_path, "192.0.2.1:7000"),
    ):
        pass


def test_strangers_cannot_take_all_sockets(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "SPARE_SOCKETS", 2)
    with serving(tmp_path, sites=1) as run:
        identity = run.enroll(0)
        with run.connected(identity) as (link, _), contextlib.ExitStack() as stack:
            address = ("127.0.0.1", run.server.port)
            idle = [
                stack.enter_context(socket.create_connection(address)) for _ in range(8)
            ]
            assert select.select(idle, [], [], server.HANDSHAKE_SECONDS / 2)[0]
            link.send(HELLO)
            assert run.hear().content == RawMessage(HELLO.header, [])


def test_a_restarted_server_knows_its_sites(tmp_path):
    with serving(tmp_path) as run:
        identity = run.enroll(1)
        with run.connected(identity):
            pass
    with serving(tmp_path, identity.address) as run, run.connected(identity):
        pass


def test_a_wait_ends_although_a_signal_is_handled_after_its_deadline(tmp_path):
    former = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.2))
    interrupt = threading.Timer(
        0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1]
    )
    with serving(tmp_path) as run, run.connected(run.enroll(0)) as (link, _):
        rescue = threading.Timer(TIMEOUT / 2, link.send, [HELLO])
        rescue.start()
        interrupt.start()
        event = run.server.receive(0.2)
        rescue.cancel()
        interrupt.join()
    signal.signal(signal.SIGUSR1, former)
    assert event is None
