"""Members as threads of this process, for tests and replays.

With a seed, time is simulated. Only one thread runs at a time: a member that is started
or told something runs until it waits for the table again. What it says meanwhile
arrives at times that are drawn, so the whole run is a function of the seed.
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
from diamond.runtime.islands.transports.interface import Link

PACE = 0.1  # simulated seconds for a message
DEADLOCK = 3600.0  # simulated seconds in which nothing was on its way
KILLED, ENDED = "was killed", "has ended"


class _Arrival(NamedTuple):
    time: float
    serial: int  # breaks ties
    member: int
    content: Message | str  # a text is the reason of a loss


class _Link(NamedTuple):
    transport: "ThreadTransport"
    member: int

    def send(self, message: Message) -> None:
        self.transport._say(self.member, message)

    def receive(self) -> Message:
        return self.transport._hear(self.member)


@dataclass(slots=True)
class _Member:
    thread: threading.Thread
    draw: random.Random
    clock: float = 0.0  # when its last message arrives
    inbox: deque[Message] = field(default_factory=deque)
    is_waiting: bool = False
    has_ended: bool = False
    is_lost: bool = False


class ThreadTransport:
    """Runs members as threads; a `with` block ends them.

    Args:
        run: What a member does, given its number and its link.
        seed: That of simulated time, in which members may use their link from their own
            thread only. Without one they run side by side, in real time.
        paces: Member -> simulated seconds that it needs for a message, give or take a
            half; `PACE` for the others.
        kills: Member -> the simulated time at which it is killed, or at its start if
            that is later.

    Example:
        >>> def greet(member, link):
        ...     link.send(Message({"kind": "greet"}))
        >>> with ThreadTransport(greet, seed=0, paces={0: 600.0}) as transport:
        ...     transport.start(0)
        ...     transport.receive(60.0), transport.now(), transport.receive(900.0)
        (None, 60.0, (0, Message(header={'kind': 'greet'}, arrays=())))
    """

    def __init__(
        self,
        run: Callable[[int, Link], None],
        *,
        seed: int | None = None,
        paces: Mapping[int, float] | None = None,
        kills: Mapping[int, float] | None = None,
    ) -> None:
        assert seed is not None or not (paces or kills), "simulated time needs a seed"
        self._run, self._seed = run, seed
        self._paces, self._kills = paces or {}, kills or {}
        self._changed = threading.Condition()  # guards all that follows
        self._members: dict[int, _Member] = {}
        self._arrivals: list[_Arrival] = []  # a heap
        self._serials = itertools.count()
        self._gone: dict[int, str] = {}
        self._time = self._last_arrival = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for member in self._members:
            self.kill(member)
        for state in self._members.values():
            state.thread.join()

    def start(self, member: int) -> None:
        """See `Transport`."""
        thread = threading.Thread(
            target=self._run_member,
            args=(member,),
            daemon=True,
            name=f"member {member}",
        )
        with self._changed:
            draw = random.Random(f"{self._seed} {member}")
            self._members[member] = _Member(thread, draw)
            if member in self._kills:
                self._schedule(max(self._kills[member], self._time), member, KILLED)
            thread.start()
            self._wake(member)

    def send(self, member: int, message: Message) -> None:
        """See `Transport`."""
        with self._changed:
            if not self._members[member].is_lost:
                self._members[member].inbox.append(message)
                self._wake(member)

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """See `Transport`."""
        with self._changed:
            if not self._wait_for_arrival(max(seconds, 0.0)):
                return None
            _, _, member, content = heapq.heappop(self._arrivals)
            if isinstance(content, Message):
                return member, content
            self._lose(member, content)
            return None

    def lost(self) -> dict[int, str]:
        """See `Transport`."""
        with self._changed:
            gone, self._gone = self._gone, {}
        return gone

    def now(self) -> float:
        """See `Transport`."""
        return time.monotonic() if self._seed is None else self._time

    def kill(self, member: int) -> None:
        """Cuts a member off: it ends when it next speaks or listens."""
        with self._changed:
            if not self._members[member].is_lost:
                self._lose(member, KILLED)

    def _wait_for_arrival(self, seconds: float) -> bool:
        """Lets time pass until something arrives, and returns whether it has."""
        if self._seed is None:
            return self._changed.wait_for(lambda: bool(self._arrivals), seconds)
        if self._arrivals and self._arrivals[0].time <= self._time + seconds:
            self._time = self._last_arrival = self._arrivals[0].time
            return True
        is_stuck = not self._arrivals and self._time > self._last_arrival + DEADLOCK
        assert not is_stuck, "the coordinator and all members wait for each other"
        self._time += seconds
        return False

    def _lose(self, member: int, reason: str) -> None:
        self._members[member].is_lost = True
        self._gone[member] = reason
        self._arrivals = sorted(a for a in self._arrivals if a.member != member)
        self._wake(member)

    def _wake(self, member: int) -> None:
        """Lets a member run; in simulated time, until it waits again or has ended."""
        state = self._members[member]
        state.is_waiting = False
        self._changed.notify_all()
        if self._seed is not None:
            self._changed.wait_for(lambda: state.is_waiting or state.has_ended)

    def _schedule(self, when: float, member: int, content: Message | str) -> None:
        arrival = _Arrival(when, next(self._serials), member, content)
        heapq.heappush(self._arrivals, arrival)
        self._changed.notify_all()

    def _run_member(self, member: int) -> None:
        try:
            with contextlib.suppress(ConnectionError):
                self._run(member, _Link(self, member))
        finally:
            with self._changed, contextlib.suppress(ConnectionError):
                self._members[member].has_ended = True
                self._changed.notify_all()
                self._say(member, ENDED)

    def _say(self, member: int, content: Message | str) -> None:
        with self._changed:
            state = self._members[member]
            if state.is_lost:
                raise ConnectionError("the coordinator is gone")
            state.clock = max(state.clock, self.now())
            if self._seed is not None:
                pace = self._paces.get(member, PACE)
                state.clock += pace * state.draw.uniform(0.5, 1.5)
            self._schedule(state.clock, member, content)

    def _hear(self, member: int) -> Message:
        with self._changed:
            state = self._members[member]
            if not (state.inbox or state.is_lost):
                state.is_waiting = True
                self._changed.notify_all()
                self._changed.wait_for(lambda: not state.is_waiting)
            if state.is_lost:
                raise ConnectionError("the coordinator is gone")
            return state.inbox.popleft()
