"""Decides how long to wait for a Hub that is busy or absent, and tells the user.

The pauses are those of `http_backoff` in `huggingface_hub`. That function is not used,
since it waits however long a header says, and reports only to the library's log.
"""

from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic, sleep
from typing import NamedTuple

from diamond.runtime.base.console.progress import format_duration
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.extensions.external_models.hub.causes import (
    BusyError,
    UnreachableError,
)
from diamond.runtime.extensions.external_models.hub.library import constants

# This bounds the wait for a short answer, whatever HF_HUB_ETAG_TIMEOUT says.
MAX_ANSWER_SECONDS = 50.0


class Patience(NamedTuple):
    """When a request that keeps failing is given up.

    Attributes:
        max_retries: The most repetitions in a row.
        max_seconds: The time from the first failure to the last repetition.
        longest_pause: The most seconds between two tries, unless the Hub asks for more.
        repeats_after: The kind of failure that is worth another try.
    """

    max_retries: int
    max_seconds: float
    longest_pause: float
    repeats_after: type[UnreachableError] = UnreachableError


# The Hub's limits last five minutes, so each of these tries may wait for a new one.
USUAL = Patience(max_retries=5, max_seconds=1800, longest_pause=8)
# A machine that has a substitute for the answer may never have a link at all.
WHILE_BUSY = USUAL._replace(repeats_after=BusyError)
ONE_TRY = USUAL._replace(max_retries=0)
# A download that has begun outlasts a night without a link, as nobody may be watching.
OVERNIGHT = Patience(max_retries=12 * 3600, max_seconds=12 * 3600, longest_pause=60)


@dataclass
class Retries:
    """The failures of one request in a row. `note` is told of each wait."""

    note: NoteFn
    _count: int = 0
    _first_failed_at: float = 0.0

    def reset(self) -> None:
        """Forgets the failures so far, since the Hub has delivered something."""
        self._count = 0

    def wait(self, error: UnreachableError, patience: Patience) -> None:
        """Returns when the next try is due, or raises `error` if there is none."""
        if self._count == 0:
            self._first_failed_at = monotonic()
        if error.asked_seconds is None:
            pause = min(2**self._count, patience.longest_pause)
        else:
            pause = error.asked_seconds + 1  # The Hub may have rounded down.
        if (
            not isinstance(error, patience.repeats_after)
            or self._count >= patience.max_retries
            or monotonic() + pause - self._first_failed_at > patience.max_seconds
        ):
            raise error
        self._count += 1
        # As a warning, this is shown even where other notes are dropped.
        text = f"{error.problem}; trying again in {format_duration(pause)}"
        self.note(as_warning(text))
        sleep(pause)


def retry[T](request: Callable[[float], T], patience: Patience, note: NoteFn) -> T:
    """Returns the result of `request(timeout)`, or raises its last `DataError`."""
    retries = Retries(note)
    timeout = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_ANSWER_SECONDS)
    while True:
        try:
            return request(timeout)
        except UnreachableError as error:
            retries.wait(error, patience)
        timeout = MAX_ANSWER_SECONDS  # The Hub or the link may just be slow.
