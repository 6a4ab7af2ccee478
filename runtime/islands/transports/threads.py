"""A transport that runs members as threads of this process, for tests and replays.

A member is a function that talks to the coordinator through a `Link`. Given a seed, the
transport is a deterministic discrete-event simulation in which only one thread runs at
a time. A member that is started or sent a message runs until it blocks in `receive`.
The messages it sends meanwhile get pseudo-random arrival times, so the seed determines
the whole run.
"""

import contextlib
import heapq
import itertools
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.transports.interface import Link, LossReason

DEFAULT_DELAY_SECONDS = 0.1  # mean simulated time per message
DEADLOCK_SECONDS = 3600.0  # simulated idle time after which the run counts as stuck
KILLED, EXITED = "was killed", "exited"  # reasons for a loss


class _Arrival(NamedTuple):
    """A message or a loss on its way to the coordinator, ordered by arrival time."""

    time: float
    serial: int  # breaks ties
    member: int
    content: Message | LossReason


class _Link(NamedTuple):
    """One member's `Link` to the transport."""

    transport: "ThreadTransport"
    member: int

    def send(self, message: Message) -> None:
        self.transport.send_from(self.member, message)

    def receive(self) -> Message:
        return self.transport.receive_for(self.member)


@dataclass(slots=True)
class _MemberState:
    """A member's thread and mailbox, guarded by the transport's condition variable."""

    thread: threading.Thread
    rng: random.Random
    last_arrival_time: float = 0.0  # of its latest message
    inbox: deque[Message] = field(default_factory=deque)
    is_waiting: bool = False
    has_exited: bool = False
    is_lost: bool = False


class ThreadTransport:
    """A `Transport` whose members are threads. Leaving the `with` block ends them.

    Args:
        run: A member's main function, called with its id and its link.
        seed: Seed of the simulation, in which only a member's main thread may use its
            link. If None, members run concurrently in real time.
        delays: Mean simulated seconds per message, by member id (default
            `DEFAULT_DELAY_SECONDS`). Each delay is uniform within 50% of the mean.
        kill_at: Simulated time at which to kill a member, by member id. A member that
            starts after that time is killed immediately.

    Example:
        >>> def greet(member, link):
        ...     link.send(Message({"kind": "greet"}))
        >>> with ThreadTransport(greet, seed=0, delays={0: 600.0}) as transport:
        ...     transport.start(0)
        ...     transport.receive(60.0), transport.now(), transport.receive(900.0)
        (None, 60.0, (0, Message(header={'kind': 'greet'}, arrays=())))
    """

    def __init__(
        self,
        run: Callable[[int, Link], None],
        *,
        seed: int | None = None,
        delays: Mapping[int, float] | None = None,
        kill_at: Mapping[int, float] | None = None,
    ) -> None:
        assert seed is not None or not (delays or kill_at), "simulation needs a seed"
        self._run, self._seed = run, seed
        self._is_simulated = seed is not None
        self._delays, self._kill_at = delays or {}, kill_at or {}
        self._condition = threading.Condition()  # guards all fields below
        self._members: dict[int, _MemberState] = {}
        self._arrivals: list[_Arrival] = []  # a heap
        self._serials = itertools.count()
        self._lost: dict[int, LossReason] = {}
        self._time = self._last_arrival_time = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for member in self._members:
            self.kill(member)
        for state in self._members.values():
            state.thread.join()

    def start(self, member: int) -> None:
        """Starts a member's thread. In a simulation, runs it until it blocks."""
        thread = threading.Thread(
            target=self._run_member, args=[member], daemon=True, name=f"member {member}"
        )
        with self._condition:
            # One generator per member keeps its delays independent of other members.
            rng = random.Random(f"{self._seed} {member}")
            self._members[member] = _MemberState(thread, rng)
            if member in self._kill_at:
                self._schedule(max(self._kill_at[member], self._time), member, KILLED)
            thread.start()
            self._wake(member)

    def send(self, member: int, message: Message) -> None:
        """Delivers a message without delay, unless the member is lost."""
        with self._condition:
            if not self._members[member].is_lost:
                self._members[member].inbox.append(message)
                self._wake(member)

    def receive(self, timeout: float) -> tuple[int, Message] | None:
        """Returns the next `(sender, message)`, or None on a timeout or a loss."""
        with self._condition:
            if not self._wait_for_arrival(max(timeout, 0.0)):
                return None
            _, _, member, content = heapq.heappop(self._arrivals)
            if isinstance(content, Message):
                return member, content
            self._mark_lost(member, content)
            return None

    def pop_lost(self) -> dict[int, LossReason]:
        """Returns the members lost since the last call, each with the reason."""
        with self._condition:
            lost, self._lost = self._lost, {}
        return lost

    def now(self) -> float:
        """Returns the simulated time in seconds, or the real time without a seed."""
        return self._time if self._is_simulated else time.monotonic()

    def kill(self, member: int) -> None:
        """Disconnects a member, whose link then raises `ConnectionError`."""
        with self._condition:
            if not self._members[member].is_lost:
                self._mark_lost(member, KILLED)

    def _wait_for_arrival(self, timeout: float) -> bool:
        """Advances time by up to `timeout`, and returns whether an arrival is due."""
        if not self._is_simulated:
            return self._condition.wait_for(lambda: bool(self._arrivals), timeout)
        if self._arrivals and self._arrivals[0].time <= self._time + timeout:
            self._time = self._last_arrival_time = self._arrivals[0].time
            return True
        idle_seconds = self._time - self._last_arrival_time
        is_stuck = not self._arrivals and idle_seconds > DEADLOCK_SECONDS
        assert not is_stuck, "deadlock: the coordinator and members wait for each other"
        self._time += timeout
        return False

    def _mark_lost(self, member: int, reason: str) -> None:
        self._members[member].is_lost = True
        self._lost[member] = reason
        # Drop the member's messages in flight. A sorted list is a valid heap.
        self._arrivals = sorted(a for a in self._arrivals if a.member != member)
        self._wake(member)

    def _wake(self, member: int) -> None:
        """Resumes a member. In a simulation, waits until it blocks again or ends."""
        state = self._members[member]
        state.is_waiting = False
        self._condition.notify_all()
        if self._is_simulated:
            self._condition.wait_for(lambda: state.is_waiting or state.has_exited)

    def _schedule(
        self, arrival_time: float, member: int, content: Message | LossReason
    ) -> None:
        arrival = _Arrival(arrival_time, next(self._serials), member, content)
        heapq.heappush(self._arrivals, arrival)
        self._condition.notify_all()

    def _run_member(self, member: int) -> None:
        """Runs a member's main function in its thread, and reports its exit."""
        try:
            with contextlib.suppress(ConnectionError):
                self._run(member, _Link(self, member))
        finally:
            with self._condition, contextlib.suppress(ConnectionError):
                self._members[member].has_exited = True
                self._condition.notify_all()
                # Queue the exit like a message, so that it cannot overtake one.
                self.send_from(member, EXITED)

    def send_from(self, member: int, content: Message | LossReason) -> None:
        """Implements `Link.send` for `member`."""
        with self._condition:
            state = self._members[member]
            if state.is_lost:
                raise ConnectionError("the coordinator is gone")
            # Delays accumulate per member, which keeps its messages in order.
            state.last_arrival_time = max(state.last_arrival_time, self.now())
            if self._is_simulated:
                mean_delay = self._delays.get(member, DEFAULT_DELAY_SECONDS)
                state.last_arrival_time += mean_delay * state.rng.uniform(0.5, 1.5)
            self._schedule(state.last_arrival_time, member, content)

    def receive_for(self, member: int) -> Message:
        """Implements `Link.receive` for `member`."""
        with self._condition:
            state = self._members[member]
            if not (state.inbox or state.is_lost):
                state.is_waiting = True
                self._condition.notify_all()
                self._condition.wait_for(lambda: not state.is_waiting)
            if state.is_lost:
                raise ConnectionError("the coordinator is gone")
            return state.inbox.popleft()
