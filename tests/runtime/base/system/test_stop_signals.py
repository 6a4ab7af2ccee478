"""A stop signal ends the work, wherever Python happens to handle it."""

import signal
import threading

import pytest

from diamond.runtime.base.system.stop_signals import raise_on_stop_signals
from diamond.runtime.failures import RunInterruptedError


class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)


def test_a_signal_that_a_finalizer_swallows_is_raised_again():
    before = signal.getsignal(signal.SIGTERM)
    stopped = pytest.raises(RunInterruptedError, match="stopped")
    with stopped as raised, raise_on_stop_signals("stopped"):
        Garbage()
        threading.Event().wait(20)  # Only a failing test waits that long.
    assert raised.value.exit_code == 128 + signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) == before
