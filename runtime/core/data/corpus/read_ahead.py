"""Fetches the windows of coming steps from a bucket, in few and large requests.

The order of the windows is a function of the step, so a host knows what it will train
on. It takes its own rows of many steps, joins the windows that touch each other into
*ranges*, and fetches exactly those. No token is thus fetched for another host, whatever
the order is. An order in blocks only makes the ranges long.

A range stays in memory until its last window has been read. None is written to disk,
since it will not be needed again before the next epoch.
"""

import dataclasses
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.base.system.background import map_in_background, run_in_background
from diamond.runtime.base.system.waits import wait_for_bucket
from diamond.runtime.core.data.corpus.sequence import (
    BLOCK_TOKENS,
    Tokens,
    TokenSequence,
)
from diamond.runtime.core.data.remote import NUM_REQUESTS
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.failures import DataError

# The *lead* is the number of steps that are always on their way or in memory. Once
# fewer are left, steps are requested up to `REFILL` times as far ahead.
MAX_LEAD_STEPS, MAX_LEAD_TOKENS, REFILL = 512, 2**22, 3
# What is read ahead at the end of a run is wasted, and must be little beside an epoch.
MIN_LEADS_PER_EPOCH = 32


@dataclasses.dataclass(eq=False)
class _Range:
    """Consecutive tokens of a text, which have been requested."""

    text: TokenSequence
    start: int
    stop: int
    tokens: Future[Tokens] = dataclasses.field(default_factory=Future)
    # The thread that fetches the tokens takes this, and keeps it.
    claim: threading.Lock = dataclasses.field(default_factory=threading.Lock)


# A requested window is known by its range, and its position in the text.
_Window = tuple[_Range, int]


def read_windows(
    text: TokenSequence, starts: Integers, length: int, num_classes: int
) -> NDArray[np.int32]:
    """Works like `text.read`, but makes all requests to a bucket at the same time.

    Raises:
        DataError: If a file has changed, or a fetched token is not below `num_classes`.
    """
    if not text.is_remote:
        return text.read(starts, length)
    places = [(0, start) for start in starts.tolist()]
    return _collect(_request([text], places, length, num_classes), length)


class ReadAhead:
    """Reads the windows of steps, and requests those of the steps that will follow.

    The lead grows with the number of consecutive steps of which the same rows have been
    read. So a trial batch costs only its own tokens, and the first step comes soon.

    Args:
        texts: The sources.
        find_windows: Returns the source's index and the start of each row of a step.
        length: The number of tokens in a window.
        num_classes: The size of the vocabulary.
        epoch_steps: The number of steps in an epoch.
    """

    def __init__(
        self,
        texts: Sequence[TokenSequence],
        find_windows: Callable[[int], tuple[Integers, Integers]],
        length: int,
        num_classes: int,
        epoch_steps: int,
    ) -> None:
        self._texts, self._find_windows = texts, find_windows
        self._length, self._num_classes = length, num_classes
        self._max_lead = min(MAX_LEAD_STEPS, epoch_steps // MIN_LEADS_PER_EPOCH)
        self._lock = threading.Lock()
        # A process may read several slices of each batch in turns, one for each replica
        # that it feeds. Both tables have a slice by its text, as it cannot be hashed.
        self._requested: dict[tuple[str, int], list[_Window]] = {}
        self._streaks: dict[str, range] = {}

    def read(self, step: int, rows: slice) -> NDArray[np.int32]:
        """Returns some rows of a step, and raises what `read_windows` does."""
        key = str(rows)
        with self._lock:
            self._request_steps([step], rows)
            windows = self._requested.pop((key, step))
            streak = self._streaks.get(key, range(0))
            first = streak.start if streak.stop == step else step
            self._streaks[key] = range(first, step + 1)
            num_slices = sum(abs(x.stop - step) <= 1 for x in self._streaks.values())
            step_tokens = max(len(windows), 1) * self._length * num_slices
            limit = max(min(self._max_lead, MAX_LEAD_TOKENS // step_tokens), 1)
            lead = min(step - first, limit)
            if lead and (key, step + lead) not in self._requested:
                # A rollback or a change of rows leaves steps that nobody will read.
                useful = range(step, step + REFILL * limit + 1)
                self._requested = {
                    k: x for k, x in self._requested.items() if k[1] in useful
                }
                self._request_steps(useful[1 : REFILL * lead + 1], rows)
        return _collect(windows, self._length)

    def _request_steps(self, steps: Sequence[int], rows: slice) -> None:
        """Requests those of the steps that have not been requested yet."""
        steps = [step for step in steps if (str(rows), step) not in self._requested]
        if not steps:
            return
        places: list[tuple[int, int]] = []
        for sources, starts in map(self._find_windows, steps):
            places += zip(sources[rows].tolist(), starts[rows].tolist(), strict=True)
        windows = _request(self._texts, places, self._length, self._num_classes)
        size = len(windows) // len(steps)
        for i, step in enumerate(steps):
            self._requested[str(rows), step] = windows[i * size : (i + 1) * size]


def _request(
    texts: Sequence[TokenSequence],
    places: Sequence[tuple[int, int]],
    length: int,
    num_classes: int,
) -> list[_Window]:
    """Begins to fetch a window at each place, which is a text's index and a start."""
    ranges: dict[tuple[int, int], _Range] = {}
    last = None
    for source, start in sorted(places):
        if (
            last is None
            or last.text is not texts[source]
            or start > min(last.stop, last.start + BLOCK_TOKENS - length)
        ):
            last = _Range(texts[source], start, start)
        last.stop = start + length
        ranges[source, start] = last

    def fetch(part: _Range) -> None:
        if not part.claim.acquire(blocking=False):
            return
        try:
            text = part.text[part.start : part.stop]
            part.tokens.set_result(_read_checked(text, num_classes))
        except BaseException as error:  # The step that needs the range raises it.
            part.tokens.set_exception(error)

    # The ranges are fetched in the order in which they will be needed.
    queue = [*dict.fromkeys(ranges[place] for place in places)]

    def fetch_all() -> None:
        try:
            map_in_background(fetch, queue, NUM_REQUESTS)
        except RuntimeError:
            # The host allows no further thread. If it has allowed none at all, a step
            # would wait for ever, so this one does the work.
            for part in queue:
                fetch(part)

    run_in_background(fetch_all)
    return [(ranges[place], place[1]) for place in places]


def _read_checked(text: TokenSequence, num_classes: int) -> Tokens:
    """Reads and checks a text. Unlike on a disk, nothing has checked it before."""
    blocks = []
    for span in text.spans:
        for block in TokenSequence([span]).iter_blocks():
            lowest, highest = int(block.min(initial=0)), int(block.max())
            if lowest < 0 or highest >= num_classes:
                raise DataError(
                    f"{getattr(span, 'path', 'the text')} has the token "
                    f"{lowest or highest:,}, but those of the vocabulary are from 0 to "
                    f"{num_classes - 1:,}: check that the file is intact, and set the "
                    "`tokenizer` that made it, or the model's `vocabulary`"
                )
            blocks.append(block.astype(np.min_scalar_type(num_classes - 1)))
    return np.concatenate(blocks)


def _collect(windows: Sequence[_Window], length: int) -> NDArray[np.int32]:
    """Waits for requested windows, and returns them as rows."""
    wait_for_bucket({part.tokens for part, _ in windows})
    rows = np.empty((len(windows), length), np.int32)
    for row, (part, start) in zip(rows, windows, strict=True):
        row[:] = part.tokens.result()[start - part.start :][:length]
    return rows
