"""Decides how long a quorum waits for slow members, and for which of them.

With `redundancy = quorum(...)`, a subset of the members (replica processes) may
synchronize without the rest. Waiting out the grace period in every round would still
let one slow member throttle the run. `RoundCoordinator` therefore times recent rounds,
and does not wait for members that would miss the timeout anyway.
"""

from collections import deque
from collections.abc import Sequence
from statistics import median

ROUND_WINDOW = 9  # number of recent round durations that set the timeout
MEMBER_WINDOW = 3  # number of recent durations that are kept for each member


class StragglerPolicy:
    """Estimates round and member durations from recent history. Times are in seconds.

    Args:
        quorum: Number of members that may synchronize without the others. None waits
            for all members.
        grace: Upper bound on `timeout`.

    Example:
        >>> policy = StragglerPolicy(quorum=2, grace=1.0)
        >>> policy.start_round([0, 1, 2], now=0.0)
        >>> for member, now in enumerate([1.0, 1.5, 10.0]):
        ...     policy.record_arrival(member, now)
        >>> policy.select_awaited([0, 1, 2])
        [0, 1]
    """

    def __init__(self, quorum: int | None, grace: float) -> None:
        self._quorum, self._grace = quorum, grace
        self._last_start: float | None = None
        self._round_durations: deque[float] = deque(maxlen=ROUND_WINDOW)
        self._start_times: dict[int, float] = {}
        self._history: dict[int, deque[float]] = {}  # recent durations by member

    @property
    def timeout(self) -> float:
        """Time that a quorum waits: the median round duration, capped at `grace`."""
        if not self._round_durations:
            return self._grace
        return min(self._grace, median(self._round_durations))

    def start_round(self, members: Sequence[int], now: float) -> None:
        """Records that `members` start training a new round."""
        if self._last_start is not None:
            self._round_durations.append(now - self._last_start)
        self._last_start = now
        self._start_times |= dict.fromkeys(members, now)

    def record_arrival(self, member: int, now: float) -> None:
        """Records that `member` has finished its local steps."""
        # A member sends several messages per round, and only the first one is timed.
        if member in self._start_times:
            durations = self._history.setdefault(member, deque(maxlen=MEMBER_WINDOW))
            durations.append(now - self._start_times.pop(member))

    def select_awaited(self, members: Sequence[int]) -> Sequence[int]:
        """Returns the members expected to arrive within `timeout` of the quorum."""
        # Use the best recent time, so that writing a checkpoint does not mark a member
        # as slow.
        best_times = {m: min(self._history[m]) for m in members if m in self._history}
        if self._quorum is None or len(best_times) <= self._quorum:
            return members
        cutoff = sorted(best_times.values())[self._quorum - 1] + self.timeout
        # Members without any history are always awaited.
        return [m for m in members if best_times.get(m, 0.0) <= cutoff]
