"""Runs work in background threads, such as heartbeats and the writing of checkpoints.

The threads are daemons. Python waits at its exit for those of `ThreadPoolExecutor`, so
a write that hangs would keep a stopped run alive.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future


def run_in_background(action: Callable[[], None]) -> Future[None]:
    """Calls `action` once. Unlike an executor's, its thread cannot hold up an exit.

    Example:
        >>> run_in_background(lambda: print("done")).result()
        done
    """
    future = Future[None]()

    def run() -> None:
        try:
            action()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, daemon=True).start()
    return future


def map_in_background[T](
    action: Callable[[T], object], items: Sequence[T], num_threads: int
) -> None:
    """Calls `action` on each item in daemon threads, and raises the first error.

    Example:
        >>> map_in_background(print, ["a"], num_threads=8)
        a
    """
    waiting = list(reversed(items))

    def work() -> None:
        while True:
            try:
                item = waiting.pop()
            except IndexError:
                return
            try:
                action(item)
            except BaseException:
                waiting.clear()
                raise

    futures = [run_in_background(work) for _ in items[:num_threads]]
    if errors := list(filter(None, [future.exception() for future in futures])):
        raise errors[0]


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
