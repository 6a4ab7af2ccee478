"""A transport that runs members as threads, in simulated time.

The messages that a member sends in a turn get pseudo-random arrival times, so a seed
determines the whole run.
"""

import heapq
import itertools
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple, Self

from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.transports.interface import Delivery, Link, LossReason
from diamond.runtime.actors.transports.threads import MemberThread

DEFAULT_DELAY_SECONDS = 0.1  # mean simulated time per message
DEADLOCK_SECONDS = 3600.0  # simulated idle time after which the run counts as stuck
KILLED, EXITED = "was killed", "exited"  # reasons for a loss


class _Arrival(NamedTuple):
    """A message or a loss on its way to the coordinator, ordered by arrival time."""

    time: float
    serial: int  # breaks ties
    member: int
    content: Message | LossReason


class _MemberThread(MemberThread):
    def __init__(self, member, main, seed):
        super().__init__(partial(main, member))
        self.name = f"member {member}"
        # One generator per member keeps its delays independent of other members.
        self.rng = random.Random(f"{seed} {member}")
        self.last_arrival_time = 0.0  # of its latest message


class ThreadTransport:
    """A `Transport` whose members are threads. Leaving the `with` block ends them.

    Args:
        run: A member's main function, called with its id and its link. It must not
            share the link with other threads.
        seed: Seed of the simulated delays.
        delays: Mean simulated seconds per message, by member id (default
            `DEFAULT_DELAY_SECONDS`). Each delay is uniform within 50% of the mean.
    """

    def __init__(
        self,
        run: Callable[[int, Link], None],
        *,
        seed: int,
        delays: Mapping[int, float] | None = None,
    ) -> None:
        self._run, self._seed, self._delays = run, seed, delays or {}
        self._threads: dict[int, _MemberThread] = {}  # of members that have not ended
        self._arrivals: list[_Arrival] = []  # a heap
        self._serials = itertools.count()
        self._time = self._last_arrival_time = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for member in list(self._threads):
            self._disconnect(member)

    def start(self, member: int) -> None:
        """Starts a member's thread, and runs it until it blocks."""
        self._threads[member] = _MemberThread(member, self._run, self._seed)
        self._run_turn(member)

    def send(self, member: int, message: Message) -> None:
        """Delivers a message without delay, unless the member has ended."""
        if member in self._threads:
            self._run_turn(member, message)

    def receive(self, timeout: float) -> Delivery | None:
        """Advances time to the next arrival and returns it, or None on a timeout."""
        deadline = self._time + max(timeout, 0.0)
        if self._arrivals and self._arrivals[0].time <= deadline:
            arrival = heapq.heappop(self._arrivals)
            self._time = self._last_arrival_time = arrival.time
            if isinstance(arrival.content, LossReason):
                self._disconnect(arrival.member)
            return arrival.member, arrival.content
        idle_seconds = self._time - self._last_arrival_time
        is_stuck = not self._arrivals and idle_seconds > DEADLOCK_SECONDS
        assert not is_stuck, "deadlock: the coordinator and members wait for each other"
        self._time = deadline
        return None

    def now(self) -> float:
        """Returns the simulated time in seconds."""
        return self._time

    def kill(self, member: int) -> None:
        """Ends a live member by making its link raise `ConnectionError`."""
        self._disconnect(member)
        self._schedule(self._time, member, KILLED)

    def _run_turn(self, member: int, message: Message | None = None) -> None:
        """Schedules what a running member sends, until it blocks or ends."""
        thread = self._threads[member]
        mean_delay = self._delays.get(member, DEFAULT_DELAY_SECONDS)
        sent = thread.take_turn(message)
        # The exit is queued like a message, so that it cannot overtake one.
        for content in [*sent, EXITED] if thread.has_ended else sent:
            # Delays accumulate per member, which keeps its messages in order.
            delay = mean_delay * thread.rng.uniform(0.5, 1.5)
            thread.last_arrival_time = max(thread.last_arrival_time, self._time) + delay
            self._schedule(thread.last_arrival_time, member, content)
            if content == EXITED:
                self._threads.pop(member).join()

    def _disconnect(self, member: int) -> None:
        # Drop the member's messages in flight. A sorted list is a valid heap.
        self._arrivals = sorted(a for a in self._arrivals if a.member != member)
        if thread := self._threads.pop(member, None):
            thread.disconnect()

    def _schedule(
        self, arrival_time: float, member: int, content: Message | LossReason
    ) -> None:
        arrival = _Arrival(arrival_time, next(self._serials), member, content)
        heapq.heappush(self._arrivals, arrival)


class MortalThreads(ThreadTransport):
    """`kill_at` has times by member id. One that starts later is killed at once."""

    def __init__(self, run, *, kill_at=(), **options):
        super().__init__(run, **options)
        self._kill_at = dict(kill_at)

    def start(self, member):
        if member in self._kill_at:
            self._schedule(max(self._kill_at[member], self.now()), member, KILLED)
        super().start(member)
