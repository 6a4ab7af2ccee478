"""Warns of a store that has stopped answering, long before a request to it fails.

A request that gets no answer is repeated, and fails only after about 100 seconds. A
large one may rightly take longer still, so only small requests are watched. A run that
trains always has some, since it renews its lease every few seconds (`lease.py`).
"""

import contextlib
import math
import time
from collections.abc import Iterator

from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.base.system.notes import NoteFn, as_warning

# The user is warned once a small request has waited this long, and no other request has
# succeeded meanwhile.
SILENT_SECONDS = 10.0
POLL_SECONDS = 1.0


class Silence:
    """Measures how long a store has kept the requests of all threads waiting."""

    def __init__(self) -> None:
        self._starts: list[float] = []
        self._last_answer = -math.inf

    @contextlib.contextmanager
    def measure(self, is_small: bool) -> Iterator[None]:
        """Records the request in the block, which has an answer unless it raises."""
        start = time.monotonic() if is_small else math.inf
        self._starts.append(start)
        try:
            yield
            self._last_answer = time.monotonic()
        finally:
            self._starts.remove(start)

    def count_seconds(self) -> float:
        """Returns how long a small request has waited since the last answer, or 0."""
        oldest = min(self._starts.copy(), default=math.inf)
        return max(time.monotonic() - max(oldest, self._last_answer), 0.0)

    def watch(self, url: str, note: NoteFn) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which `note` is told when a silence begins and ends."""
        warned_at: float | None = None

        def poll() -> None:
            nonlocal warned_at
            if warned_at is None and (seconds := self.count_seconds()) > SILENT_SECONDS:
                warned_at = time.monotonic()
                warning = as_warning(
                    f"{url} has been silent for {seconds:.0f} s; saving on this disk "
                    "meanwhile"
                )
                note(warning)
            elif warned_at is not None and self._last_answer > warned_at:
                warned_at = None
                note(f"{url} answers again")

        return repeat_in_background(poll, POLL_SECONDS, ignore=OSError)
