"""A held stream outlasts any outage, and yet keeps nobody from ending it."""

import signal
import threading
import time
from types import SimpleNamespace

import pytest

from benchmarks.common.breaking_link import BreakingLink
from diamond.dsl.load import load_stored
from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.base.system.stop_signals import raise_on_stop_signals
from diamond.runtime.failures import RunInterruptedError
from diamond.runtime.federation.network import hold, server, site, stream
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.site.leaving import LeavingLink
from tests.helpers.site_servers import HELLO, TIMEOUT, serving
from tests.helpers.studies import write_scheme
from tests.helpers.transports import wait_until

HOUR = 3600.0


@pytest.fixture
def line(tmp_path, monkeypatch):
    monkeypatch.setattr(site, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(site, "MAX_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(stream, "TICK_SECONDS", 0.02)
    with serving(tmp_path) as run, BreakingLink(run.server.port) as link:
        identity, notes = run.enroll(0, link.address), []
        with run.connected(identity) as (near, number):
            near._note = notes.append
            near.hold()
            run.server.hold(number)
            yield SimpleNamespace(**locals(), server=run.server)


def cut_for_an_hour(line):
    line.link.port = 0
    line.link.reset()
    for end in (line.near._stream, line.server._latest[0]):
        wait_until(lambda end=end: end.is_broken)
        end._count_tick(TIMEOUT)
        end._count_tick(HOUR)


def mend(line):
    line.link.port = line.server.port


def test_an_outage_loses_nothing_and_is_told_once(line):
    for count in (1, 2):
        assert line.server.get_absence(line.number) == 0
        cut_for_an_hour(line)
        assert line.server.get_absence(line.number) >= HOUR
        line.near.send(RawMessage({"kind": f"up{count}"}))
        line.server.send(line.number, RawMessage({"kind": f"down{count}"}))
        mend(line)
        assert line.run.hear().content.kind == f"up{count}"
        assert line.near.receive().kind == f"down{count}"
        for notes in (line.notes, line.run.notes):
            assert sum("is away" in x for x in notes) == count
            assert sum("is back" in x for x in notes) == count
        # A site may replace a call that is slow to begin, which gets a note of its own.
        num_notes = sum("goes on where" in x for x in line.run.notes)
        assert num_notes <= line.server._latest[0]._num_calls - 1


def test_a_new_call_that_hangs_is_replaced(line):
    cut_for_an_hour(line)
    is_stuck, is_over = threading.Event(), threading.Event()
    line.link.watch = lambda _: is_stuck.is_set() or is_stuck.set() or is_over.wait()
    mend(line)
    is_stuck.wait()
    end, cancelled = line.near._stream, []
    wait_until(lambda: end._call.number == end._num_calls)
    cancel = end._call.cancel
    end._call = end._call._replace(cancel=lambda: cancelled.append(cancel()))
    end._count_tick(TIMEOUT)
    is_over.set()
    assert cancelled
    line.near.send(HELLO)
    assert line.run.hear().content.kind == "hello"


def test_an_absent_site_that_was_dropped_may_connect_anew(line):
    cut_for_an_hour(line)
    line.server.drop(line.number, "was away too long")
    assert line.server.receive(0).content == "was away too long"
    mend(line)
    with pytest.raises(ConnectionError, match="away too long"):
        line.near.receive()


def test_an_absent_site_that_was_revoked_is_refused(line):
    cut_for_an_hour(line)
    line.run.authority.revoke(0)
    line.server._drop_revoked()
    assert line.run.hear().content == "was revoked"
    mend(line)
    with pytest.raises(RefusedError, match="revoked"):
        line.near.receive()


def test_a_new_connection_ends_the_held_one(line):
    cut_for_an_hour(line)
    with line.run.connected(line.run.enroll(0)):
        assert line.number not in line.server._connections


def test_neither_closing_nor_the_end_of_a_hold_waits_for_the_absent(line):
    cut_for_an_hour(line)
    line.near._stream.begin_close()
    line.server.end_holds()
    for end in (line.near._stream, line.server._latest[0]):
        end._count_tick(0)
        assert end.ending


def test_the_first_signal_stops_a_stage_whose_coordinator_is_away(line):
    link = LeavingLink(line.near, print, is_stage=True, end_hold=line.near.end_hold)
    link._is_training = True
    cut_for_an_hour(line)
    with (
        pytest.raises(RunInterruptedError),
        raise_on_stop_signals("stopped"),
        link.defer_signals(load_stored(write_scheme(""))),
    ):
        signal.raise_signal(signal.SIGTERM)
        line.near._stream._count_tick(0)
        assert line.near.has_message()
        link.receive()


def test_only_time_in_contact_counts_as_a_stall(line, monkeypatch):
    now = since = time.monotonic()
    for module in (server, hold):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    far = line.server._latest[0]
    now += HOUR  # Either end may have been suspended, so no tick has come.
    for _ in range(5):
        assert not line.server.is_stalled(line.number, since, patience=45)
        far._hear(line.near._stream._make_beat())
        now += 10
    far._hear(line.near._stream._make_beat())
    assert line.server.is_stalled(line.number, since, patience=45)
