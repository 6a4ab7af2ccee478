"""Ctrl-C in a program of the caller's own, which goes on after it."""

import os
import signal
import threading
import time
from types import SimpleNamespace

import pytest

import diamond
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.system import stop_signals
from diamond.runtime.core.training.signals import SignalListener


def test_ctrl_c_with_nothing_to_save_is_raised_in_the_caller():
    stopper = SignalListener(NoProgress())
    with pytest.raises(KeyboardInterrupt), stopper.listen(), stopper.exit_immediately():
        signal.raise_signal(signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(
        stop_signals, "time", SimpleNamespace(monotonic=lambda: clock.now)
    )
    return clock


def test_a_launcher_counts_signals_within_a_second_as_one(clock):
    with stop_signals.record_stop_signals() as signals:
        for clock.now, number in (
            (0, signal.SIGHUP),
            (0.9, signal.SIGTERM),
            (1.1, signal.SIGINT),
        ):
            signal.raise_signal(number)
    assert signals == [signal.SIGHUP, signal.SIGINT]


def test_a_second_ctrl_c_is_raised_in_the_caller_unless_it_is_an_echo(clock):
    with SignalListener(NoProgress()).listen() as stopper:
        signal.raise_signal(signal.SIGINT)
        assert stopper.signal_number == signal.SIGINT
        clock.now = 0.9
        try:
            signal.raise_signal(signal.SIGINT)
        except KeyboardInterrupt:
            pytest.fail("the echo has cost the checkpoint")
        clock.now = 1.1
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_ctrl_c_during_a_run_saves_and_is_raised_in_the_caller(tmp_path):
    steps = diamond.Train(steps=10**7)
    scheme = diamond.Scheme("tiny", diamond.Mlp(width=8), diamond.Digits(), steps)
    metrics = tmp_path / "run" / "metrics.jsonl"

    def interrupt():
        while not (metrics.exists() and metrics.read_text()):
            time.sleep(0.02)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(KeyboardInterrupt, match="checkpoint saved"):
        diamond.run(scheme, tmp_path / "run")
    assert list((tmp_path / "run" / "checkpoints").glob("step-*/MANIFEST.json"))
