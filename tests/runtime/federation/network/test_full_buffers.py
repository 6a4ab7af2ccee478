"""Nothing waits for a socket whose path has fallen silent with a full send buffer."""

import contextlib
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.common.breaking_link import BreakingLink
from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.federation.network import frames, sockets
from tests.helpers.site_servers import TIMEOUT, serving

# Linux lets a send buffer grow to 4 MiB.
LARGE = RawMessage({"kind": "large"}, [np.arange(1_000_003)])


def finish(action):
    run_in_background(action).result(TIMEOUT / 4)


@pytest.fixture
def line(tmp_path, monkeypatch):
    """Yields a connection whose present path passes nothing, while new ones work."""
    monkeypatch.setattr(frames, "FIRST_WINDOW_BYTES", frames.WINDOW_BYTES)
    monkeypatch.setattr(frames, "MIN_FRAME_BYTES", frames.MAX_FRAME_BYTES)
    with contextlib.ExitStack() as stack:
        run = stack.enter_context(serving(tmp_path, sites=1))
        link = stack.enter_context(BreakingLink(run.server.port))
        near, _ = stack.enter_context(run.connected(run.enroll(0, link.address)))
        old_threads = set(threading.enumerate())
        is_over = threading.Event()
        stack.callback(is_over.set)
        link.watch = lambda _: (
            threading.current_thread() in old_threads and is_over.wait()
        )
        yield SimpleNamespace(run=run, near=near, far=run.server._latest[0])


def fill_buffer(stream):
    stream.send(LARGE)
    count = 0
    while count < 2**17 or count != stream.num_sent_bytes:
        count = stream.num_sent_bytes
        time.sleep(0.1)
    assert stream.num_queued


@pytest.mark.parametrize("finds_sockets", [True, False])
def test_both_messages_go_on_in_a_new_call(line, monkeypatch, finds_sockets):
    if not finds_sockets:  # This is so on any system but Linux.
        monkeypatch.setattr(sockets, "list_sockets", list)
    fill_buffer(line.near._stream)
    fill_buffer(line.far)
    finish(lambda: line.near._stream._count_tick(TIMEOUT / 2))
    for message in (line.run.hear().content, line.near.receive()):
        np.testing.assert_array_equal(message.arrays[0], LARGE.arrays[0])


def test_a_site_can_leave(line):
    fill_buffer(line.near._stream)
    line.near._stream.end(EOFError())
    finish(line.near.__exit__)
    line.far.end(EOFError())


def test_a_server_can_close(line):
    fill_buffer(line.far)
    line.far.end(EOFError())
    finish(line.run.server.__exit__)
    line.near._stream.end(EOFError())
