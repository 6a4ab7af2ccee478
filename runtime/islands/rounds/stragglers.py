"""How long a quorum waits, and for whom, by what has been seen."""

from collections import defaultdict, deque
from collections.abc import Sequence
from statistics import median

NUM_GAPS, NUM_PACES = 9, 3  # that are remembered


class StragglerPolicy:
    """Times rounds and members.

    Args:
        quorum: The members that suffice for a meeting, or None for all.
        grace: The most seconds that they wait for the others.
    """

    def __init__(self, quorum: int | None, grace: float) -> None:
        self._quorum, self._grace = quorum, grace
        self._last_start: float | None = None
        self._gaps: deque[float] = deque(maxlen=NUM_GAPS)
        self._started: dict[int, float] = {}
        self._paces = defaultdict[int, deque[float]](lambda: deque(maxlen=NUM_PACES))

    @property
    def seconds(self) -> float:
        """How long a quorum waits: as long as a round takes, up to the grace."""
        return min(self._grace, median(self._gaps)) if self._gaps else self._grace

    def start_round(self, members: Sequence[int], now: float) -> None:
        """Notes that members begin to train."""
        if self._last_start is not None:
            self._gaps.append(now - self._last_start)
        self._last_start = now
        self._started |= dict.fromkeys(members, now)

    def note_arrival(self, member: int, now: float) -> None:
        """Notes that a member has trained its examples."""
        if member in self._started:
            self._paces[member].append(now - self._started.pop(member))

    def select_awaited(self, members: Sequence[int]) -> Sequence[int]:
        """Returns the members that are worth waiting for at the next meeting."""
        # The best of a few rounds: one with a checkpoint does not make a member slow.
        paces = {m: min(self._paces[m]) for m in members if self._paces[m]}
        if self._quorum is None or len(paces) <= self._quorum:
            return members
        latest = sorted(paces.values())[self._quorum - 1] + self.seconds
        return [m for m in members if paces.get(m, 0.0) <= latest]
