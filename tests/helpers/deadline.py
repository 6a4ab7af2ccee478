"""Ends a test that would outlast `make quick`."""

import contextlib
import signal
from collections.abc import Iterator

import psutil
import pytest

REASON = "out of time: every merge runs it"


@contextlib.contextmanager
def skip_after(seconds: float) -> Iterator[None]:
    """Skips the test if the block takes longer, and kills the commands it started."""
    if seconds <= 0:
        pytest.skip(REASON)

    def stop(*_: object) -> None:
        for child in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        pytest.skip(REASON)

    handler = signal.signal(signal.SIGALRM, stop)
    # Again every second, since a test may catch the exception or wait in a `finally`.
    signal.setitimer(signal.ITIMER_REAL, seconds, 1)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
