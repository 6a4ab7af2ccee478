"""Has a run save by the clock, after the same step in all its processes.

Each process has its own clock, and may be many steps from the others. The first whose
time is up asks for a save, and all agree on a step for it as they would for a stop.
"""

import contextlib
import math
import time
from collections.abc import Iterator

from diamond.runtime.base.processes import Peers

# A run trains at least this many times as long as its last save has held it up, so that
# saving takes under 2 % of its time.
TRAINING_PER_SAVE = 50


class SaveClock(contextlib.ExitStack):
    """Says when a save is due. All processes must open it together, in a `with` block.

    Args:
        seconds: The least time between two saves, or None for no saves by the clock.
        peers: The run's processes.
        step: The number of steps so far.
    """

    def __init__(self, seconds: float | None, peers: Peers, step: int) -> None:
        super().__init__()
        self._seconds, self._peers = seconds or math.inf, peers
        self._due_at = time.monotonic() + self._seconds
        self._consensus = self.enter_context(peers.open_stop_consensus(step))
        self._is_agreed = False

    def is_due(self, step: int, *, may_save: bool = True) -> bool:
        """Returns whether all processes save now. Must be called after every step.

        `step` counts all steps that were taken, even those that a rollback has undone.
        A save that is agreed on waits for a step with `may_save`.
        """
        if not self._is_agreed:
            wish = 0 if time.monotonic() >= self._due_at else None
            self._is_agreed = self._consensus.decide_stop(step, wish) is not None
        if not (self._is_agreed and may_save):
            return False
        self.close()  # A consensus decides only once.
        self._consensus = self.enter_context(self._peers.open_stop_consensus(step))
        self._is_agreed = False
        return True

    @contextlib.contextmanager
    def time_save(self) -> Iterator[None]:
        """Surrounds any save, and counts the time to the next one from its end."""
        start = time.monotonic()
        yield
        end = time.monotonic()
        self._due_at = end + max(self._seconds, TRAINING_PER_SAVE * (end - start))
