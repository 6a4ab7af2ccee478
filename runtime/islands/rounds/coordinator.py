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
begins the exchange again. This is a state machine without a clock or a network: it is
given messages with their times, and returns what to say to whom.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import numpy as np

from diamond.compiler.islands.collectives import evaluate_collective
from diamond.runtime.islands.event_loop import STARTUP_GRACE, LogEventFn, Replies
from diamond.runtime.islands.ledger import Schedule, ShardLedger, crosses_multiple
from diamond.runtime.islands.messages import Array, Message
from diamond.runtime.islands.rounds.protocol import (
    Instruction,
    RoundConfig,
    decode_contributions,
    encode_instruction,
)
from diamond.runtime.islands.rounds.stragglers import StragglerPolicy


class RoundCoordinator:
    """Where the members of a run meet; a `Coordinator`.

    Args:
        rules: What it is set for.
        schedule: How long members train, and when one evaluates and saves.
        meets_at: Step -> whether members exchange anything in it.
        find_start: Returns step and clock of the newest checkpoint, or zeros.
        note: Is told what happens, as records for the run's events.
    """

    def __init__(
        self,
        config: RoundConfig,
        schedule: Schedule,
        meets_at: Callable[[int], bool],
        find_start: Callable[[], tuple[int, int]],
        note: LogEventFn,
    ) -> None:
        self._config, self._schedule, self._note = config, schedule, note
        self._meets_at, self._find_start = meets_at, find_start
        self._is_stopping = False
        self._ledger = ShardLedger(config.num_ranks, 0)
        self._patience = StragglerPolicy(config.quorum, config.grace)
        self._listening: set[int] = set()  # are owed a reply
        self._round = Instruction(0, (), 0, 0)  # what its orders have in common
        self._num_steps = 0  # of this round
        self._clear()

    def _clear(self) -> Replies:
        """Sends everybody back to the newest checkpoint."""
        self._waiting: set[int] = set()  # for a place
        self._ranks: dict[int, int] = {}
        self._group: list[int] = []  # who is expected, in the order of places
        self._parts: dict[int, Message] = {}
        self._is_meeting = False  # whether the exchange of this round is still to come
        self._unawaited: list[
            int
        ] = []  # have brought a part that was not awaited any more
        self._late: set[int] = set()  # of the group, those who were late
        self._missed: dict[int, list[int]] = {}  # lots of meetings without a member
        self._takers: dict[int, int] = {}  # who waits for whose state
        self._heirs: dict[int, Message] = {}  # can end the run; the first one does
        self._since = math.inf  # when there was a quorum, or the first one sat down
        return self._reply(
            (m, Message({"kind": "rollback"})) for m in sorted(self._listening)
        )

    @property
    def step(self) -> int:
        """See `Coordinator`."""
        return self._round.step

    @property
    def deadline(self) -> float:
        """See `Coordinator`."""
        return self._since + (self._patience.seconds if self._group else STARTUP_GRACE)

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """See `Coordinator`."""
        said = message.header["kind"]
        if said == "give":
            takers = [m for m, giver in self._takers.items() if giver == member]
            self._takers = {m: g for m, g in self._takers.items() if g != member}
            state = Message({"kind": "state"}, message.arrays)
            return self._reply((taker, state) for taker in takers)
        self._listening.add(member)
        if said == "sit":
            self._waiting.add(member)
            if self._group:
                return []
            self._since = min(self._since, now)
            return self._begin(now)
        if member not in self._ranks:
            return self._reply([(member, Message({"kind": "rollback"}))])
        self._patience.note_arrival(member, now)
        if member not in self._group:
            self._unawaited.append(member)
            return []
        if said == "meet" and message.header["attempt"] != self._round.attempt:
            return self._reply([self._regroup(member)])
        self._parts[member] = message
        if (
            said == "meet"
            and len(self._parts.keys() - self._late) == self._config.quorum
        ):
            self._since = min(self._since, now)
        return self._answer(now)

    def remove_member(self, member: int, now: float) -> Replies:
        """See `Coordinator`."""
        self._listening.discard(member)
        self._waiting.discard(member)
        if self._heirs:
            was_first = member == next(iter(self._heirs))
            self._heirs.pop(member, None)
            return self._name_heir() if was_first else []
        if member not in self._ranks:
            return []
        self._note_place("lost", member)
        # Who waits for its state gets that of another one, after the next meeting.
        stranded = [m for m, giver in self._takers.items() if giver == member]
        self._waiting |= set(stranded)
        for gone in (member, *stranded):
            self._ledger.revoke(self._ranks.pop(gone))
            self._takers.pop(gone, None)
        self._unawaited = [m for m in self._unawaited if m in self._ranks]
        if len(self._ranks) < self._config.min_members:
            return self._clear()
        remaining = [m for m in self._group if m in self._ranks]
        return [] if remaining == self._group else self._shrink(remaining, now)

    def tick(self, now: float) -> Replies:
        """See `Coordinator`."""
        if now < self.deadline:
            return []
        if not self._group:
            return self._begin(now)
        for member in self._group:
            if member not in self._parts:
                self._note_place("late", member)
        return self._shrink([m for m in self._group if m in self._parts], now)

    def stop(self) -> None:
        """See `Coordinator`."""
        self._is_stopping = True

    def _begin(self, now: float) -> Replies:
        """Lets all start from the newest checkpoint, if enough have sat down."""
        config, is_due = self._config, now >= self.deadline
        if len(self._waiting) < (config.min_members if is_due else config.num_ranks):
            self._since = now if is_due else self._since
            return []
        start, clock = self._find_start()
        steps, self._since = max(self._schedule.steps, start), math.inf
        self._ledger = ShardLedger(
            config.num_ranks, steps, start, is_partitioned=config.is_partitioned
        )
        members = self._seat()
        ranks = self._list_places(members)
        self._note({"event": "begun", "step": start, "steps": steps, "places": ranks})
        # All have the state of the checkpoint, which is as good as a mean.
        self._round = replace(self._round, clock=clock, step=start, sends_replica=True)
        self._num_steps = 0
        return self._deal(members, (), now)

    def _answer(self, now: float) -> Replies:
        """Answers the group, if all of it have brought their parts."""
        if any(member not in self._parts for member in self._group):
            return []
        parts = {member: self._parts[member] for member in self._group}
        self._parts, self._since = {}, math.inf
        ranks, first = self._list_places(self._group), parts[self._group[0]].header
        if not self._is_meeting or first["last"]:
            shard_ids = [
                shard_id for rank in ranks for shard_id in self._ledger.finish(rank)
            ]
            for member in self._ranks.keys() - parts:
                self._missed[member] += shard_ids
        if self._is_meeting:
            if first["last"]:
                self._is_meeting, clock = False, self._round.clock + self._num_steps - 1
                self._note({"event": "exchanged", "clock": clock, "places": ranks})
            collectives = zip(*map(decode_contributions, parts.values()), strict=True)
            answers = [
                evaluate_collective(contributions) for contributions in collectives
            ]
            return self._reply(
                (
                    member,
                    Message({"kind": "results"}, [each[index] for each in answers]),
                )
                for index, member in enumerate(self._group)
            )
        late = self._list_places(m for m in self._group if m in self._late)
        met = {
            "event": "met",
            "step": self._ledger.step,
            "places": ranks,
            "late": late,
        }
        self._note(met | {"losses": [part.header["losses"] for part in parts.values()]})
        # The late have added their work, but their own copies are out of date.
        current = [m for m in self._group if m not in self._late]
        mean = [
            np.mean(copies, axis=0, dtype=np.float64).astype(copies[0].dtype)
            for copies in zip(*(parts[m].arrays for m in current), strict=True)
        ]
        return self._deal(current, mean, now)

    def _deal(
        self, current: Sequence[int], mean: Sequence[Array], now: float
    ) -> Replies:
        """Begins a round, given who has the agreed state, and perhaps their mean."""
        before, schedule, ledger = self._round, self._schedule, self._ledger
        restores, clock = not self._group, before.clock + self._num_steps
        # Only after a meeting: else a newcomer would double what its giver did alone.
        has_met = self._num_steps > 0 and self._meets_at(clock - 1)
        newcomers = self._seat() if has_met else []
        takers = [*(m for m in self._group if m in self._late), *newcomers]
        members = sorted([*current, *takers], key=self._ranks.__getitem__)
        step = max(ledger.step, before.step)
        num_remaining = 0 if self._is_stopping else ledger.num_remaining // len(members)
        # A run ends with the mean of all copies, for which a last round may be needed.
        if before.sends_replica and not num_remaining:
            step = step if self._is_stopping else max(step, schedule.steps)
            end = Instruction(0, (), 0, clock, step=step, restores=restores)
            end = replace(end, evaluates=True, saves=True, ends_run=True)
            self._heirs = dict.fromkeys(current, encode_instruction(end, mean))
            self._group = list(current)
            return self._name_heir()

        leg = next(
            (n + 1 for n in range(num_remaining) if self._meets_at(clock + n)), None
        )
        self._is_meeting, self._num_steps = leg is not None, leg or num_remaining
        shard_ids = ledger.assign(self._list_places(members), self._num_steps)
        self._patience.start_round(members, now)
        self._missed |= {member: [] for member in members}
        self._late, self._group = set(), members
        if self._is_meeting:
            self._late, self._unawaited = set(self._unawaited), []
            awaited = {*self._patience.select_awaited(members), *self._late}
            if len(awaited) < self._config.min_group_size:
                awaited, self._late = {*self._ranks}, self._ranks.keys() - members
            self._group = sorted(awaited, key=self._ranks.__getitem__)
        periods = schedule.evaluate_every, schedule.save_every
        is_last = not num_remaining or ledger.num_remaining < len(members)
        self._round = Instruction(
            attempt=before.attempt + 1,
            group=tuple(self._list_places(self._group)),
            rank=0,
            clock=clock,
            restores=restores,
            step=step,
            sends_replica=is_last
            or any(crosses_multiple(step, ledger.step, p) for p in periods),
            newcomers=tuple(self._list_places(newcomers)),
        )
        leader = next((m for m in current if m in self._group), current[0])
        self._takers |= dict.fromkeys(takers, leader)
        for member in newcomers:
            self._note_place("joined", member)
        self._note(
            {
                "event": "dealt",
                "step": step,
                "places": [*shard_ids],
                "lots": [*shard_ids.values()],
                "meets": self._is_meeting,
                "giver": self._ranks[leader],
                "takers": self._list_places(takers),
                "newcomers": self._round.newcomers,
            }
        )
        evaluates, saves = (crosses_multiple(before.step, step, p) for p in periods)
        replies = []
        for member, (rank, own) in zip(members, shard_ids.items(), strict=True):
            instruction = replace(
                self._round,
                # Who is not waited for still takes its steps as one of a group.
                group=tuple(sorted({*self._round.group, rank})),
                rank=rank,
                shard_ids=own,
                receives_state=member in takers,
            )
            if member == leader:
                instruction = replace(
                    instruction,
                    sends_state=bool(takers),
                    evaluates=evaluates,
                    saves=saves,
                )
            replies.append(
                (
                    member,
                    encode_instruction(instruction, mean if member == leader else ()),
                )
            )
        arrived = sorted(self._late & self._listening - self._takers.keys())
        return self._reply(replies + [self._regroup(m) for m in arrived])

    def _name_heir(self) -> Replies:
        """Lets one member evaluate and save the last state; the others wait."""
        return self._reply([*self._heirs.items()][:1]) if self._heirs else self._clear()

    def _shrink(self, members: Sequence[int], now: float) -> Replies:
        """Goes on with a smaller group."""
        blocked, are_all_late = [*self._parts], set(members) <= self._late
        if are_all_late and not self._is_meeting:
            return self._clear()
        is_short = are_all_late or len(members) < self._config.min_group_size
        if self._is_meeting and is_short:
            # Too few to meet, so the slow are waited for after all.
            self._late |= self._ranks.keys() - members
            members = sorted(self._ranks, key=self._ranks.__getitem__)
            blocked, self._unawaited = blocked + self._unawaited, []
        if are_all_late:
            # The newest state that is left is the agreed one now, and what it has not
            # seen is trained again.
            newest = min(members, key=lambda member: len(self._missed[member]))
            undone = set(self._missed[newest])
            self._late.remove(newest)
            self._ledger.requeue(sorted(undone))
            self._missed = {m: [*{*self._missed[m]} - undone] for m in members}
        self._group, self._since = list(members), math.inf
        if not self._is_meeting:
            return self._answer(now)
        group, self._parts = tuple(self._list_places(members)), {}
        self._round = replace(self._round, attempt=self._round.attempt + 1, group=group)
        return self._reply(self._regroup(m) for m in members if m in blocked)

    def _seat(self) -> list[int]:
        """Gives free places to those that wait, and returns them."""
        free = sorted({*range(self._config.num_ranks)} - {*self._ranks.values()})
        seated = sorted(self._waiting)[: len(free)]
        for member, rank in zip(seated, free, strict=False):
            self._waiting.remove(member)
            self._ranks[member] = rank
        return seated

    def _regroup(self, member: int) -> tuple[int, Message]:
        """Tells a member with whom it meets, and in which step."""
        clock = self._round.clock + self._num_steps - 1
        instruction = replace(self._round, rank=self._ranks[member], clock=clock)
        return member, encode_instruction(instruction, kind="regroup")

    def _list_places(self, members: Iterable[int]) -> list[int]:
        return [self._ranks[member] for member in members]

    def _note_place(self, event: str, member: int) -> None:
        step = self._round.step
        self._note({"event": event, "place": self._ranks[member], "step": step})

    def _reply(self, replies: Iterable[tuple[int, Message]]) -> Replies:
        listed = list(replies)
        # Takers have their order, and still wait for a state to begin with.
        self._listening -= {member for member, _ in listed} - set(self._takers)
        return listed
