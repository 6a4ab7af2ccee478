"""Neither a frozen site nor planning keeps `serve` from heeding Ctrl-C."""

import signal
import threading

import pytest

from diamond.runtime.base.system import stop_signals
from diamond.runtime.failures import RunInterruptedError
from diamond.runtime.federation.coordinator.serving import ReplicaServing
from diamond.runtime.federation.network.stream import Stream
from tests.helpers.studies import PATIENCE, Consortium, write_scheme


def test_ctrl_c_waits_neither_for_a_plan_nor_for_a_frozen_site(tmp_path, monkeypatch):
    def plan(*arguments):
        signal.raise_signal(signal.SIGINT)
        pytest.fail("planning has gone on")

    def hear_unless_frozen(stream, frame):
        if not (is_frozen.is_set() and stream._redial):
            hear(stream, frame)

    def note_ending(stream, ending):
        endings.append(type(ending))
        end(stream, ending)

    def freeze_and_interrupt_twice():
        is_frozen.set()
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)

    hear, end, endings, is_frozen = Stream._hear, Stream.end, [], threading.Event()
    monkeypatch.setattr(stop_signals, "ECHO_SECONDS", 0)
    monkeypatch.setattr(Stream, "_hear", hear_unless_frozen)
    monkeypatch.setattr(Stream, "end", note_ending)
    study = Consortium(tmp_path, write_scheme("", steps=4), monkeypatch)
    sites = study.start_sites()
    with monkeypatch.context() as patch:
        patch.setattr(ReplicaServing, "plan", plan)
        with pytest.raises(RunInterruptedError, match="while planning"):
            study.serve()
    study.coordinator.at[1] = freeze_and_interrupt_twice
    with pytest.raises(RunInterruptedError, match="the sites wait"):
        study.serve()
    assert TimeoutError not in endings
    is_frozen.clear()
    study.serve()
    assert [site.result(PATIENCE).steps for site in sites] == [4, 4]
