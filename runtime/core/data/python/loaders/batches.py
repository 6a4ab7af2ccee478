"""Numbers a loader's batches, and saves and restores the place among them.

A run reads ahead of its steps, so the position before each recent batch is kept, and a
checkpoint stores the one before its next batch. An earlier batch is found by going back
to the latest checkpoint's position, or to the beginning, and reading on from there.

A loader's state may be incomplete. Hugging Face, for example, leaves out the examples
in its shuffle buffer. A position is therefore stored with digests of the batches that
followed it. If the restored loader yields others, its epoch is read again up to there.
"""

import contextlib
import hashlib
import logging
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.dataset import ALL_ROWS, Batch, select_rows
from diamond.runtime.core.data.prefetch import DEFAULT_DEPTH
from diamond.runtime.core.data.python.loaders.cursor import Cursor, Position
from diamond.runtime.core.data.python.loaders.items import Items
from diamond.runtime.failures import DataError

# Each worker of a loader has a state of its own, so one batch would not test them all.
NUM_CHECKED_BATCHES = 4
_NUM_KEPT_BATCHES = DEFAULT_DEPTH + NUM_CHECKED_BATCHES
# Reading an epoch again takes as long as it did at first, so it needs a bound.
MAX_REPLAYED_EXAMPLES = 1_000_000


class Share(NamedTuple):
    """Which of several equal parts of each global batch a process's loader yields."""

    number: int = 0
    total: int = 1


class _Mark(NamedTuple):
    """A batch's index, the position before it, and digests of it and the next ones."""

    batch: int
    position: Position
    digests: Sequence[str] = ()


def hash_batch(batch: Batch) -> str:
    """Returns a digest of a batch's values."""
    digest = hashlib.sha256()
    for _, array in sorted(batch.items()):
        digest.update(array.tobytes())
    return digest.hexdigest()[:16]


@contextlib.contextmanager
def as_data_error(subject: str) -> Iterator[None]:
    """Re-raises a loader's error as a `DataError`, upon which a run saves its state."""
    try:
        yield
    except Warning:  # The user has asked for warnings to be raised.
        raise
    except Exception as error:
        kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
        raise DataError(f"{subject}: {kind}{error}") from error


@contextlib.contextmanager
def _hide_buffer_warning() -> Iterator[None]:
    """Hides the warning of Hugging Face that a restored state lacks a shuffle buffer.

    It would mislead while a state is only tried, since the epoch is read again if
    examples are missing. It does appear if the run then goes on from that state.
    """

    def is_shown(record: logging.LogRecord) -> bool:
        return "without the buffer content" not in str(record.msg)

    logger = logging.getLogger("datasets.iterable_dataset")
    logger.addFilter(is_shown)
    try:
        yield
    finally:
        logger.removeFilter(is_shown)


class LoaderBatches:
    """Implements `StatefulBatches` for a loader. Several threads may use it.

    Args:
        cursor: Reads the loader.
        items: Makes batches from the cursor's items.
        num_rows: The number of examples in such a batch.
        item_rows: The number of examples in one item.
        share: The part of the global batch that these batches are.
        is_repeatable: Whether the same position gives the same batches.
    """

    def __init__(
        self,
        cursor: Cursor,
        items: Items,
        num_rows: int,
        item_rows: int,
        share: Share,
        *,
        is_repeatable: bool,
    ) -> None:
        self._cursor, self._items, self._share = cursor, items, share
        self._num_rows, self._item_rows = num_rows, item_rows
        self._is_repeatable, self._lock = is_repeatable, threading.Lock()
        self._origin = self._saved = _Mark(0, cursor.origin)
        self._next: _Mark | None = None  # This is where the cursor is, if it is known.
        self._recent: dict[int, tuple[Position, Batch]] = {}
        self._error: DataError | None = None

    def read(self, index: int, rows: slice) -> Batch:
        """Returns rows of the global batch, which must lie in this process's share.

        `ALL_ROWS` gives the share repeatedly, which serves the checks before a run.
        """
        with self._lock:
            batch = self._find(index)[1]
        size, (number, total) = self._num_rows, self._share
        if total == 1:
            return select_rows(batch, rows)
        if rows == ALL_ROWS:
            return select_rows(batch, np.arange(size * total) % size)
        start, stop, _ = rows.indices(size * total)
        first = number * size
        if start < first or stop > first + size:
            raise DataError(
                f"this process's devices need rows {start} to {stop - 1} of a batch, "
                f"but its loader yields rows {first} to {first + size - 1}: give the "
                "same loader, with a fixed seed, to processes that divide one replica"
            )
        return select_rows(batch, slice(start - first, stop - first))

    def describe(self, index: int) -> dict[str, Any]:
        """Returns what a checkpoint stores if its next batch is `index`."""
        with self._lock:
            digests: list[str] = []
            # A run also saves when its next batch cannot be read.
            with contextlib.suppress(DataError):
                digests.append(hash_batch(self._find(index)[1]))
                for later in range(index + 1, index + NUM_CHECKED_BATCHES):
                    if later not in self._recent and self._has_passed(later):
                        break  # The run skips this batch after a rollback.
                    digests.append(hash_batch(self._find(later)[1]))
            if index in self._recent:
                position = self._recent[index][0]
            elif self._next and self._next.batch == index:
                position = self._next.position
            else:
                raise self._error or DataError("the loader's position is not known")
            self._saved = _Mark(index, position, digests if self._is_repeatable else ())
        share, checked = [*self._share], [*self._saved.digests]
        return {"share": share, "position": position._asdict(), "digests": checked}

    def resume(
        self, index: int, entries: Sequence[Mapping[str, Any]], *, may_restart: bool
    ) -> None:
        """Goes on with batch `index`, from the first entry that has this share."""
        with self._lock:
            self._saved = self._origin
            if not index:
                return
            reason = "the checkpoint has no state for this process's share of the data"
            try:
                with as_data_error("the loader does not take the checkpoint's state"):
                    for entry in entries:
                        if Share(*entry["share"]) == self._share:
                            position = Position(**entry["position"])
                            self._saved = _Mark(index, position, entry["digests"])
                            self._go_to(self._saved)
                            return
            except DataError as error:
                reason = str(error)
            if not may_restart:
                raise DataError(
                    f"{reason}; resume with the original loader, or have this one "
                    "start at its beginning with --change (`change=True` in Python)"
                )
            warn_user(
                f"{reason}; the loader starts at its beginning, and may repeat data "
                "that the run has seen: give it another seed, or leave that data out"
            )
            self._saved = self._origin._replace(batch=index)
            self._next, self._recent = None, {}

    def estimate_lost_share(self) -> float:
        """Returns the share of the first examples that short batches would lose."""
        if not self._items.are_batches:
            return 0.0
        # An unreadable batch is left to the run, which first saves the steps before it.
        with self._lock, contextlib.suppress(DataError), as_data_error("the loader"):
            self._move(self._origin)
            self._next = None  # The next batch is found from the beginning again.
            return self._items.estimate_lost_share(self._num_rows, self._cursor)
        return 0.0

    def allow_short_batches(self) -> None:
        """Has short batches left out without a warning."""
        self._items.warns = False

    def _has_passed(self, index: int) -> bool:
        return self._next is None or index < self._next.batch

    def _find(self, index: int) -> tuple[Position, Batch]:
        """Returns a batch and the position before it, from memory if it is recent."""
        if index in self._recent:
            return self._recent[index]
        if self._has_passed(index) or not self._cursor.is_in_place:
            with as_data_error(f"the loader cannot go back to batch {index}"):
                self._go_to(self._saved if self._saved.batch <= index else self._origin)
        while index not in self._recent:
            self._advance(wanted=index)
        return self._recent[index]

    def _advance(self, wanted: int) -> None:
        """Reads one batch, and keeps it if its index is the `wanted` one."""
        assert self._next is not None
        index, position, _ = self._next
        # A generator that has raised would next seem to be at the end of its epoch.
        if self._error:
            raise self._error
        try:
            with as_data_error(f"batch {index} of the loader cannot be read"):
                batch = self._items.read_batch(self._num_rows, self._cursor)
                self._next = _Mark(index + 1, self._cursor.tell())
        except DataError as error:
            self._error = error
            raise
        if index == wanted:
            self._recent[index] = position, batch
            if len(self._recent) > _NUM_KEPT_BATCHES:
                del self._recent[min(self._recent)]

    def _go_to(self, mark: _Mark) -> None:
        """Takes the loader to a mark, or as near to it as its state allows."""
        position, failure = mark.position, None
        if not (mark.digests or (self._is_repeatable and position.num_items)):
            self._move(mark)  # Nothing could show that the state is incomplete.
            return
        self._cursor.is_tentative = True
        try:
            with (
                as_data_error("the loader cannot go on from its state"),
                _hide_buffer_warning(),
            ):
                self._move(mark)
                if mark.digests and self._yields_digests(mark):
                    return
        except DataError as error:
            # A shuffled stream of Hugging Face does this in the workers of torchdata.
            failure = error
        finally:
            self._cursor.is_tentative = False
        num_examples = position.num_items * self._item_rows
        is_long = num_examples > MAX_REPLAYED_EXAMPLES
        if failure and is_long:
            warn_user(f"reading {num_examples:,} examples again, because {failure}")
        if failure or not is_long:
            self._move(mark, replays=True)
            # A checkpoint has no digests if its next batch could not be read.
            is_same = mark.digests or self._cursor.tell() == position
            if is_same and self._yields_digests(mark):
                return
        self._move(mark, replays=bool(failure))
        if not mark.digests:
            return
        cause = "its data or its random numbers have changed"
        if is_long and not failure:
            cause = (
                "its state may lack the examples in a shuffle buffer, and the "
                f"{num_examples:,} of this epoch are too many to read again"
            )
        warn_user(
            f"from batch {mark.batch:,} on, the loader yields other batches than it "
            f"did before the checkpoint, since {cause}: the run goes on with these; to "
            "repeat a run exactly, seed the loader and shuffle without a buffer"
        )

    def _move(self, mark: _Mark, *, replays: bool = False) -> None:
        """Restores the state of a mark, or reads its epoch again up to there."""
        self._next, self._recent, self._error = None, {}, None
        position = mark.position
        self._cursor.move_to(position.rewind() if replays else position)
        for _ in range(position.num_items if replays else 0):
            next(self._cursor)
        self._next = mark

    def _yields_digests(self, mark: _Mark) -> bool:
        """Reads the batches after a mark, and returns whether they are those of old."""
        for index, digest in enumerate(mark.digests, mark.batch):
            self._advance(wanted=index)
            if hash_batch(self._recent[index][1]) != digest:
                return False
        return True
