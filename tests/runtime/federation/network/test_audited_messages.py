"""A message is hashed and logged on another thread, but before it leaves."""

import contextlib
import hashlib
import threading

import numpy as np
import pytest

from diamond.runtime.actors.messages import encode_message
from diamond.runtime.actors.rounds.protocol import Passed, StageMessage
from diamond.runtime.base.storage.event_log import EventLog, iter_events
from diamond.runtime.failures import RunError
from diamond.runtime.federation.network import frames
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.site import audit
from diamond.runtime.federation.site.meter import Meter, MeteredLink
from diamond.runtime.federation.state.record import SiteFile
from tests.helpers.site_servers import TIMEOUT, allow, serving

POST = StageMessage(0, (1,), "activations", [np.arange(1001), np.zeros(0)])


@pytest.fixture
def ends(tmp_path):
    with contextlib.ExitStack() as stack:
        log = audit.AuditLog(tmp_path, "here", stack)
        run = stack.enter_context(serving(tmp_path))
        near, far = stack.enter_context(run.connected(run.enroll(0)))
        yield MeteredLink(near, Meter(SiteFile(), tmp_path), log), run
        run.server.drop(
            far, "is done"
        )  # The server would wait for a site that broke off.


def test_the_sender_goes_on_and_the_order_is_kept(ends, tmp_path, monkeypatch):
    link, run = ends
    has_sent, write = threading.Event(), EventLog.write

    def write_late(*arguments):
        assert threading.current_thread() is not threading.main_thread()
        assert has_sent.wait(TIMEOUT)
        write(*arguments)

    monkeypatch.setattr(EventLog, "write", write_late)
    monkeypatch.setattr(audit, "_PIECE_BYTES", 999)
    for message in (messages := [POST, Passed(), POST]):
        link.send(message)
    has_sent.set()
    for index, message in enumerate(messages):
        data = b"".join(encode_message(message))
        assert b"".join(encode_message(run.hear().content)) == data
        line = [*iter_events(tmp_path, file_name=audit.AUDIT_FILE)][index]
        assert line["sha256"] == hashlib.sha256(data).hexdigest()


def test_nothing_leaves_after_a_line_that_failed(ends, tmp_path, monkeypatch):
    link, _ = ends
    monkeypatch.setattr(EventLog, "write", lambda *_: tmp_path.write_text(""))
    monkeypatch.setattr(frames.SentFrames, "add", lambda *_, **__: 1 / 0)
    link.send(POST)
    with pytest.raises(RunError, match="nothing may leave"):
        link.receive()


def test_heartbeats_pass_while_a_long_message_is_hashed():
    stream = Stream(1e6, allow, allow)
    written = stream.write_frames()
    next(written)
    stream._hear_beat(0, 1e6, frames.WINDOW_BYTES)
    # After each piece, the peer has asked for a beat.
    stream.send(POST, (stream._hear_beat(0, 0, frames.WINDOW_BYTES) for _ in range(2)))
    kinds = [next(written)[:1] for _ in range(3)]
    assert kinds == [frames.BEAT, frames.BEAT, frames.DATA]


def test_small_messages_seldom_wait_for_the_disk(ends, monkeypatch):
    link, _ = ends
    totals = []
    monkeypatch.setattr(SiteFile, "write", lambda file, _: totals.append(file.bytes))
    for _ in range(9):
        link.send(POST)
    assert len(totals) == 1 and totals[0] > 9 * POST.num_bytes
