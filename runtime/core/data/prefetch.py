"""Loads upcoming batches in a background thread while the devices compute.

Besides hiding I/O latency, prefetching gives early warning of data errors: the training
loop can inspect `Prefetcher.error` and save a checkpoint before it reaches the step
whose batch failed to load.
"""

import queue
import threading
from collections.abc import Callable, Iterator

from diamond.runtime.base.system import waits

# Processes that synchronize every step are at most two steps apart. Reading further
# ahead lets a process detect a data error while all can still stop at a step for which
# it has a batch.
DEFAULT_DEPTH = 4


class _ClosedError(BaseException):
    """Ends a call of `produce`, and passes any handler of errors in the data."""


class Prefetcher[T]:
    """A context manager that iterates over `produce(step)`, computed ahead of time.

    If `produce` raises, the iterator yields all earlier items and then re-raises.

    Args:
        produce: Returns the item for a step. Called in order, from one thread.
        start: First step.
        stop: End of the step range, exclusive.
        depth: Maximum number of items produced but not yet consumed.
        put_back: Receives at the end the number of items that were produced but never
            yielded, so that a privacy budget is not charged for them.

    Attributes:
        error: The exception from `produce`, set as soon as it is raised, or None.

    Example:
        >>> with Prefetcher(lambda step: step * step, 0, 4) as squares:
        ...     list(squares)
        [0, 1, 4, 9]
    """

    def __init__(
        self,
        produce: Callable[[int], T],
        start: int,
        stop: int,
        *,
        depth: int = DEFAULT_DEPTH,
        put_back: Callable[[int], None] = lambda count: None,
    ) -> None:
        self.error: BaseException | None = None
        self._produce, self._put_back = produce, put_back
        self._steps = range(start, stop)
        self._items: queue.Queue[T | BaseException] = queue.Queue()
        # The slot is acquired before an item is produced. A bounded queue would only
        # block afterwards, with one extra item in memory.
        self._free_slots = threading.Semaphore(depth)
        self._is_closed = threading.Event()
        self._thread = threading.Thread(
            target=self._fill, name="diamond-prefetch", daemon=True
        )

    def __enter__(self) -> Iterator[T]:
        """Starts the thread and returns an iterator of its items."""
        self._thread.start()
        return self._read()

    def __exit__(self, *exc_info: object) -> None:
        """Stops the thread, waiting for any call of `produce` that is in progress."""
        self._is_closed.set()
        self._free_slots.release()  # This wakes the thread if it is waiting for a slot.
        with waits.listen(self._end_wait):
            self._thread.join()
        # An item that has left the queue counts as used, whatever became of it.
        self._put_back(sum(item is not self.error for item in self._items.queue))

    def _end_wait(self, seconds: float) -> None:
        """Gives up an item that nobody needs, since its bucket may stay away."""
        if threading.current_thread() is self._thread:
            raise _ClosedError

    def _fill(self) -> None:
        for step in self._steps:
            self._free_slots.acquire()
            if self._is_closed.is_set():
                return
            try:
                self._items.put(self._produce(step))
            except _ClosedError:
                return
            except BaseException as error:  # The consumer raises it again.
                self.error = error
                self._items.put(error)
                return

    def _read(self) -> Iterator[T]:
        for _ in self._steps:
            item = self._items.get()
            if isinstance(item, BaseException):
                raise item
            self._free_slots.release()
            yield item
