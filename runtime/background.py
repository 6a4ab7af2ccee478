"""Periodic work in a background thread, such as heartbeats and lease renewals."""

import contextlib
import threading
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def repeat_in_background(
    action: Callable[[], object], interval_seconds: float, *, ignore: type[Exception]
) -> Iterator[None]:
    """Calls `action` periodically for the duration of the `with` block.

    Leaving the block waits for a call in progress, so none happens afterwards.

    Args:
        action: Called in another thread, for the first time after one interval.
        interval_seconds: Time between the end of one call and the start of the next.
        ignore: Errors of `action` after which the calls continue.

    Example:
        >>> called = threading.Event()
        >>> with repeat_in_background(called.set, 0.01, ignore=OSError):
        ...     called.wait()
        True
    """
    finished = threading.Event()

    def repeat() -> None:
        while not finished.wait(interval_seconds):
            with contextlib.suppress(ignore):
                action()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()
