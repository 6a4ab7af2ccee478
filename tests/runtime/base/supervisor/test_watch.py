"""How processes are asked to stop, over fakes: whom to blame if they do not."""

import signal

import pytest

from diamond.runtime.base.supervisor.blame import PAUSED, WorkerStatus
from diamond.runtime.base.supervisor.watch import WorkerMonitor

WELL, FROZEN = 0.1, 99.0


class Fake:
    """A process that takes a step whenever it is looked at, until it is asked to stop.

    It then is `silent` for so long, and ends after so many `looks`, if at all.
    """

    def __init__(self, *, silent=WELL, looks=None, on_asked=lambda: None):
        self.got = []
        self._silent, self._looks, self._on_asked = silent, looks, on_asked
        self._step = 0

    def read_status(self):
        if not self.got:
            self._step += 1
            return WorkerStatus(0, None, WELL, self._step)
        if self._looks is not None:
            self._looks -= 1
        return WorkerStatus(
            0, 143 if self._is_over() else None, self._silent, self._step
        )

    def _is_over(self):
        return self._looks is not None and self._looks <= 0

    def send_signal(self, number):
        self.got.append(number)
        if len(self.got) == 1:
            self._on_asked()


@pytest.mark.parametrize(
    ("silent", "heartbeat", "patience", "text"),
    [
        (FROZEN, 30, None, "had no heartbeat for 99 s"),
        (WELL, 30, 0.1, "took no step for 0 s"),
        (WELL, 0.6, None, "did not stop within 1 s"),
    ],
)
def test_a_pause_that_does_not_end_has_one_to_blame(silent, heartbeat, patience, text):
    process = Fake(silent=silent)
    monitor = WorkerMonitor([process], [], heartbeat, patience)
    cause = monitor.watch(pause_after=0.01)
    assert process.got == [signal.SIGTERM]
    assert cause.text == text
    assert not cause.is_final


@pytest.mark.parametrize("times", [0, 1, 2])
def test_the_first_signal_in_a_pause_does_not_interrupt_what_saves(times, capsys):
    signals = []

    def interrupt():
        for _ in range(times):
            signals.append(signal.SIGINT)

    process = Fake(looks=2, on_asked=interrupt)
    monitor = WorkerMonitor([process], signals, heartbeat_timeout=30)
    cause = monitor.watch(pause_after=0.01)
    assert process.got == [signal.SIGTERM, signal.SIGINT][: max(times, 1)]
    assert (cause.kind == PAUSED) == (times == 0)
    assert ("repeat the signal to exit immediately" in capsys.readouterr().err) == (
        times > 0
    )


def test_each_signal_is_passed_on_as_itself():
    """A script may handle SIGUSR1 itself, and must still be stopped by the next one."""
    signals = [signal.SIGUSR1]
    worker = Fake(looks=3, on_asked=lambda: signals.append(signal.SIGTERM))
    WorkerMonitor([worker], signals, 30).watch()
    assert worker.got == [signal.SIGUSR1, signal.SIGTERM]
