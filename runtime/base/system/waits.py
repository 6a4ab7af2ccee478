"""Makes a long wait for data visible, and tells it apart from a hang.

A thread that waits for a bucket cannot know who is watching the process for hangs, or
whether the user has asked it to stop. Those parts of the process therefore `listen`,
and are called twice a second for as long as a wait lasts.
"""

import contextlib
import sys
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, wait
from typing import Any

from diamond.runtime.base.system.notes import as_warning

TICK_SECONDS = 0.5
# A wait counts as an outage after this long. The user is then told once a minute.
OUTAGE_SECONDS, REMINDER_SECONDS = 5.0, 60.0
listeners: list[Callable[[float], None]] = []


@contextlib.contextmanager
def listen(listener: Callable[[float], None]) -> Iterator[None]:
    """Passes the seconds of each wait so far to `listener`, which may raise to end it.

    It gets 0 if the wait is that of another process, which this one depends on.
    """
    listeners.append(listener)
    try:
        yield
    finally:
        listeners.remove(listener)


def report_wait(seconds: float) -> None:
    """Calls all listeners."""
    for listener in listeners.copy():
        listener(seconds)


def wait_for_bucket(futures: Collection[Future[Any]]) -> None:
    """Waits until requests to a bucket have ended, however long they take.

    The notes go straight to stderr. Only the first process of a run shows its progress,
    but any one may be cut off from the bucket.
    """
    seconds = 0.0
    next_note = OUTAGE_SECONDS
    while wait(futures, TICK_SECONDS).not_done:
        seconds += TICK_SECONDS
        if seconds >= next_note:
            next_note += REMINDER_SECONDS
            warning = as_warning(
                f"tokens from the bucket are {seconds:,.0f} s late; training pauses "
                "until they arrive"
            )
            print(warning, file=sys.stderr)
        report_wait(seconds)
    if seconds >= OUTAGE_SECONDS:
        print(f"the bucket has answered after {seconds:,.0f} s", file=sys.stderr)
