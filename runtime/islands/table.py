"""The table at which members meet: who is waited for, who is late, who gets a state.

    sit    a new member waits for a place; when all places are taken, all begin
    meet   it brings its part of a step's collectives, and gets its answer once all of
           its group have come
    done   after the last step before a meeting and its exchange: once all have said so,
           each gets an order, which says what to train until the next one

With a quorum, a group meets without those that the grace has not brought. They bring
their part to the next meeting, and then take the state of a member that was on time. So
do those that are new. A member that is lost leaves its place to whoever sits next.

Means, chunks and partners depend on how many there are, so a group that has changed
takes the step again. This is a state machine without a clock or a network: it is given
messages with their times, and returns what to say to whom.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

from diamond.compiler.islands.crossing import answer
from diamond.runtime.islands.frames import Array, Message
from diamond.runtime.islands.ledger import Ledger
from diamond.runtime.islands.orders import (
    Order,
    Schedule,
    is_crossed,
    read_crossings,
    write_order,
)

Replies = list[tuple[int, Message]]

# Seconds after which a run begins without members that do not come, if it may.
BEGIN_PATIENCE = 60.0
# Meetings by whose distances the patience with late members is judged.
NUM_REMEMBERED = 9


@dataclass(frozen=True, slots=True)
class Rules:
    """What a table is set for.

    Attributes:
        num_places: Members of a full table.
        least: The fewest members that may go on.
        quorum: The members that suffice for a meeting, or None for all.
        grace: The most seconds that a quorum waits for the others.
        are_sites: Whether each place has examples of its own.
    """

    num_places: int
    least: int = 1
    quorum: int | None = None
    grace: float = 0.0
    are_sites: bool = False


class Table:
    """Where the members of a run meet.

    Attributes:
        has_ended: Whether all steps are taken.
        leader: The member that evaluates and saves for all; -1 if nobody is left.
        num_meetings: How often a group was complete.
    """

    def __init__(self, rules: Rules, note: Callable[[dict[str, Any]], None]) -> None:
        """Sets the table.

        Args:
            rules: What it is set for.
            note: Is told what happens, as records for the run's events.
        """
        self._rules, self._note = rules, note
        self.has_ended = self._is_stopping = False
        self.leader, self.num_meetings = -1, 0
        self._schedule = Schedule(0)
        self._ledger = Ledger(rules.num_places, 0)
        self._listening: set[int] = set()  # are owed a reply
        self._waiting: dict[int, dict[str, Any]] = {}  # for a place; what they said
        self._places: dict[int, int] = {}
        self._attempt = 0
        self._group: list[int] = []  # who is expected, in the order of places
        self._parts: dict[int, Message] = {}
        self._late: list[int] = []  # have brought a part that was not awaited any more
        self._behind: set[int] = set()  # of the group, those who were late
        self._takers: dict[int, int] = {}  # who waits for whose state
        self._heirs: dict[int, Message] = {}  # could end the run in the leader's place
        self._next = Order(0, (), 0, 0)  # what the orders of this round have in common
        self._num_steps = 0  # of this round
        self._since = math.inf  # when there was a quorum, or the first one sat down
        self._last_meeting = 0.0
        self._gaps: deque[float] = deque(maxlen=NUM_REMEMBERED)
        self._started: dict[int, float] = {}
        self._paces: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=3))

    @property
    def deadline(self) -> float:
        """When `tick` is due, if nothing happens before."""
        return self._since + (self._patience if self._group else BEGIN_PATIENCE)

    @property
    def _patience(self) -> float:
        """Seconds that a quorum waits: as long as a round takes, up to the grace."""
        return min([self._rules.grace, *([median(self._gaps)] if self._gaps else [])])

    @property
    def _position(self) -> int:
        """The step that as many examples make where nobody is ever lost."""
        return self._next.schedule_step

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Takes what a member says, and returns the replies that are due."""
        said = message.head["do"]
        if said == "give":
            takers = [m for m, giver in self._takers.items() if giver == member]
            self._takers = {m: g for m, g in self._takers.items() if g != member}
            state = Message({"do": "take"}, message.arrays)
            return self._reply((taker, state) for taker in takers)
        self._listening.add(member)
        if said == "sit":
            self._waiting[member] = message.head
            if not self._group and len(self._waiting) == 1:
                self._since = now
            return self._begin(now)
        if member not in self._places:
            return self._reply([(member, Message({"do": "again"}))])
        if member in self._started:
            self._paces[member].append(now - self._started.pop(member))
        if member not in self._group:
            self._late.append(member)
            return []
        if message.head["attempt"] != self._attempt:
            return self._reply([self._regroup(member)])
        self._parts[member] = message
        num_current = len(self._parts.keys() - self._behind)
        if said == "meet" and num_current == self._rules.quorum:
            self._since = min(self._since, now)
        return self._answer(now)

    def lose(self, member: int, now: float) -> Replies:
        """Goes on without a member that is gone."""
        self._listening.discard(member)
        self._waiting.pop(member, None)
        self._heirs.pop(member, None)
        if self.has_ended:
            return self._name_heir() if member == self.leader else []
        if member not in self._places:
            return []
        place = self._places[member]
        self._note({"event": "lost", "place": place, "step": self._position})
        # Who waits for its state gets that of another one, after the next meeting.
        stranded = [m for m, giver in self._takers.items() if giver == member]
        self._waiting |= {other: {} for other in stranded}
        for gone in (member, *stranded):
            self._ledger.take_back(self._places.pop(gone))
            self._takers.pop(gone, None)
        self._late = [m for m in self._late if m in self._places]
        if len(self._places) < self._rules.least:
            return self._clear()
        remaining = [m for m in self._group if m in self._places]
        if len(remaining) == len(self._group):
            return []
        return self._shrink(remaining)

    def tick(self, now: float) -> Replies:
        """Goes on without those that were waited for long enough."""
        if now < self.deadline:
            return []
        if not self._group:
            return self._begin(now)
        for member in set(self._group) - set(self._parts):
            place = self._places[member]
            self._note({"event": "late", "place": place, "step": self._position})
        return self._shrink([m for m in self._group if m in self._parts])

    def stop(self) -> None:
        """Lets the run end, and be saved, after the next meeting."""
        self._is_stopping = True

    def dismiss(self) -> Replies:
        """Lets all go that wait, when the run was saved."""
        end = write_order(replace(self._next, ends=True))
        return self._reply((member, end) for member in [*self._listening])

    def _begin(self, now: float) -> Replies:
        """Lets all start from the newest checkpoint, if enough have sat down."""
        is_due = now >= self._since + BEGIN_PATIENCE
        enough = self._rules.least if is_due else self._rules.num_places
        if self._group or len(self._waiting) < enough:
            self._since = now if is_due and not self._group else self._since
            return []
        first, *others = self._waiting.values()
        if any(said.get("step") != first.get("step") for said in others):
            return self._clear()  # some have looked before it was saved
        self._schedule = Schedule(**first["schedule"])
        start, rules = first["step"], self._rules
        self._ledger = Ledger(
            rules.num_places, self._schedule.steps, start, are_sites=rules.are_sites
        )
        self._since, self._last_meeting = math.inf, now
        members = self._seat()
        begun = {"event": "begun", "step": start, "steps": self._schedule.steps}
        self._note({**begun, "places": len(members)})
        # All have the state of the checkpoint, which is as good as a mean.
        self._next = Order(self._attempt, (), 0, start, (), True, start, reports=True)
        self._num_steps = 0
        return self._go_on(members, [], first["leg"], {}, now)

    def _answer(self, now: float) -> Replies:
        """Answers the group, if all of it have brought their parts."""
        if len(self._parts) < len(self._group):
            return []
        parts = [self._parts[member] for member in self._group]
        self._parts, self._since = {}, math.inf
        collectives = zip(*map(read_crossings, parts), strict=True)
        answers = map(list, zip(*map(answer, collectives), strict=True))
        results = dict(zip(self._group, answers, strict=False))
        head, is_meeting = parts[0].head, parts[0].head["do"] == "meet"
        if not is_meeting or head["last"]:
            for member in self._group:  # what they did is in the state of all
                self._ledger.finish(self._places[member])
        if is_meeting:
            return self._reply(
                (m, Message({"do": "answer"}, results[m])) for m in self._group
            )
        return self._finish([part.head for part in parts], results, now)

    def _finish(
        self,
        said: Sequence[dict[str, Any]],
        results: Mapping[int, Sequence[Array]],
        now: float,
    ) -> Replies:
        """Ends a round."""
        self.num_meetings += 1
        self._gaps.append(now - self._last_meeting)
        self._last_meeting = now
        places = [self._places[member] for member in self._group]
        losses = [head["losses"] for head in said]
        record = {"event": "met", "step": self._ledger.step, "places": places}
        self._note(record | {"losses": losses})
        current = [m for m in self._group if m not in self._behind]
        takers = [m for m in self._group if m in self._behind]
        for member in self._seat():
            place = self._places[member]
            self._note({"event": "joined", "place": place, "step": self._ledger.step})
            takers.append(member)
        return self._go_on(current, takers, said[0]["leg"], results, now)

    def _go_on(
        self,
        current: Sequence[int],
        takers: Sequence[int],
        leg: int,
        results: Mapping[int, Sequence[Array]],
        now: float,
    ) -> Replies:
        """Tells everybody what comes next.

        Args:
            current: Members with the agreed state.
            takers: Members that need it.
            leg: Steps to the next meeting by the plan; fewer may be left to train.
            results: What members get of the report of this round.
            now: The time.
        """
        members = sorted([*current, *takers], key=self._places.__getitem__)
        before, last = self._next, self._next.schedule_step
        step = self._ledger.step
        num_left = self._ledger.count_steps(len(members))
        if self._is_stopping:
            num_left = 0
        # A run ends with the mean of all copies, for which a last round may be needed.
        self.has_ended = before.reports and not num_left
        taken, self._num_steps = self._num_steps, min(leg, num_left)
        lots = self._ledger.deal(
            [self._places[member] for member in members], self._num_steps
        )
        meets = self._num_steps == leg
        late, self._late = self._late, []
        self._behind = set(late) if meets else set()
        self._late = [m for m in late if m not in self._behind]
        expected = {*self._find_fast(members), *self._behind}
        self._group = sorted(expected, key=self._places.__getitem__)
        self._attempt += 1
        is_last = not num_left or not self._ledger.count_steps(len(members))
        self._next = Order(
            attempt=self._attempt,
            group=tuple(self._places[member] for member in self._group),
            place=0,
            step=before.step + taken,
            meets=meets,
            schedule_step=step,
            reports=is_last or self._is_due(step, self._ledger.step),
            ends=self.has_ended,
        )
        self.leader = current[0]
        orders = {
            member: replace(
                self._next,
                # Who is not waited for still takes its steps as one of a group.
                group=tuple(sorted({*self._next.group, self._places[member]})),
                place=self._places[member],
                lots=lots[self._places[member]],
                adopts=member in takers,
            )
            for member in members
        }
        if self.has_ended:
            self._heirs = {
                m: write_order(
                    replace(orders[m], evaluates=True, saves=True), results.get(m, ())
                )
                for m in current
            }
            return self._name_heir()
        self._started |= dict.fromkeys(members, now)
        self._takers = dict.fromkeys(takers, self.leader)
        orders[self.leader] = replace(
            orders[self.leader],
            gives=bool(takers),
            evaluates=is_crossed(last, step, self._schedule.evaluate_every),
            saves=is_crossed(last, step, self._schedule.save_every),
        )
        replies = [(m, write_order(o, results.get(m, ()))) for m, o in orders.items()]
        return self._reply(replies + [self._regroup(m) for m in self._behind])

    def _name_heir(self) -> Replies:
        """Lets one member evaluate and save the last state; the others wait."""
        self.leader = min(self._heirs, default=-1)
        if self.leader < 0:
            return []
        return self._reply([(self.leader, self._heirs[self.leader])])

    def _find_fast(self, members: Sequence[int]) -> Sequence[int]:
        """Returns the members that are worth waiting for at the next meeting."""
        paces = {m: min(self._paces[m]) for m in members if self._paces[m]}
        if self._rules.quorum is None or not paces:
            return members
        latest = median(paces.values()) + self._patience
        fast = [m for m in members if paces.get(m, 0.0) <= latest]
        return fast if len(fast) >= self._rules.quorum else members

    def _shrink(self, members: Sequence[int]) -> Replies:
        """Lets a smaller group take the step again."""
        if set(members) <= self._behind:  # nobody is left who has the agreed state
            return self._clear()
        self._group, self._since = list(members), math.inf
        self._attempt += 1
        blocked, self._parts = self._parts, {}
        return self._reply(self._regroup(m) for m in members if m in blocked)

    def _clear(self) -> Replies:
        """Sends everybody back to the newest checkpoint."""
        self._waiting, self._places, self._takers = {}, {}, {}
        self._group, self._parts, self._late = [], {}, []
        self._behind, self._since = set(), math.inf
        return self._reply((m, Message({"do": "again"})) for m in [*self._listening])

    def _seat(self) -> list[int]:
        """Gives free places to those that wait, and returns them."""
        free = sorted({*range(self._rules.num_places)} - {*self._places.values()})
        seated = sorted(self._waiting)[: len(free)]
        for member, place in zip(seated, free, strict=False):
            del self._waiting[member]
            self._places[member] = place
        return seated

    def _regroup(self, member: int) -> tuple[int, Message]:
        """Tells a member to take the step of the meeting with another group."""
        order = replace(
            self._next,
            attempt=self._attempt,
            group=tuple(self._places[m] for m in self._group),
            place=self._places[member],
            step=self._next.step + max(self._num_steps - 1, 0),
        )
        return member, write_order(order, do="regroup")

    def _is_due(self, before: int, after: int) -> bool:
        """Whether an evaluation or a checkpoint is due between two meetings."""
        periods = self._schedule.evaluate_every, self._schedule.save_every
        return any(is_crossed(before, after, every) for every in periods)

    def _reply(self, replies: Iterable[tuple[int, Message]]) -> Replies:
        listed = list(replies)
        # Takers have their order, and still wait for a state to begin with.
        self._listening -= {member for member, _ in listed} - set(self._takers)
        return listed
