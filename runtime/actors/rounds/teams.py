"""Groups the hosts of a pipelined replica, so the coordinator treats them as one.

A *team* trains one replica, with a host for each stage of its pipeline. A whole replica
is a team of one host. A team is ready once all its hosts are, and lost as soon as one
is. Its other hosts then roll back, and form a new team with the lost one's successor.

A team has contributed, or is done, once all its hosts are. Their messages are joined
into one, and the reply is divided among them. So a round commits in all stages of a
team, or in none. Under a `StepScheduler`, each stage instead exchanges as soon as it
can.
"""

import itertools
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from diamond.runtime.actors.coordination import LogEventFn, Replies
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import Measured, Ready
from diamond.runtime.actors.roster import Roster
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.step_scheduler import StepScheduler

# The hosts' messages of these kinds are joined. Each maps to the kind of reply whose
# arrays correspond to theirs.
_REPLY_KINDS = {
    protocol.Contribute.kind: protocol.Results.kind,
    protocol.ShareState.kind: protocol.AdoptState.kind,
    protocol.Done.kind: protocol.Train.kind,
}


@dataclass
class _Team:
    """The members that train one replica, in the order of their stages."""

    number: int  # its id as a member of the `RoundCoordinator`
    members: list[int]
    generation: int | None = None  # It has one from its first instruction on.
    # These messages wait for those of the other hosts, by their sender.
    parts: dict[int, deque[Any]] = field(default_factory=lambda: defaultdict(deque))


class Teams:
    """The `Coordinator` of rounds as the event loop sees it, whose members are hosts.

    Args:
        config: Says how many teams there are, and of how many hosts.
        make_rounds: Makes the coordinator of the teams, given its `log_event`.
        log_event: Receives every decision, in the on-disk format of `journal`.
    """

    def __init__(
        self,
        config: protocol.RoundConfig,
        make_rounds: Callable[[LogEventFn], RoundCoordinator],
        log_event: LogEventFn,
    ) -> None:
        self._config = config
        self._size = config.num_stages
        self._log_event = log_event
        self._rounds = make_rounds(self._log_by_host if self._size > 1 else log_event)
        self._step_scheduler = (
            StepScheduler(config, log_event) if config.is_paced else None
        )
        self._roster = Roster(config.num_ranks * self._size, has_sites=config.has_sites)
        self._spares: set[int] = set()  # members without a host
        self._ready: set[int] = set()  # members that wait for the rest of their team
        self._vacated: set[int] = set()  # hosts whose member was lost
        self._teams: dict[int, _Team] = {}  # by number
        self._team_of: dict[int, _Team] = {}  # by member
        self._generation = 0
        self._is_stopping = False
        # This is where each later stage's arrays begin, by the kind of the reply.
        self._cuts: dict[str, list[int]] = defaultdict(lambda: [0] * (self._size - 1))

    @property
    def step(self) -> int:
        """Training progress, in global batches."""
        return (self._step_scheduler or self._rounds).step

    @property
    def deadline(self) -> float:
        """Time at which `tick` must be called."""
        return self._rounds.deadline

    def tick(self, now: float) -> Replies:
        """Proceeds without the missing teams if the deadline has passed."""
        # A tick also follows each stop.
        return self._divide(self._rounds.tick(now)) + self._dismiss_newcomers(now)

    def _dismiss_newcomers(self, now: float) -> Replies:
        """Sends back the teams that catch up, at a stop or if none is left to join."""
        step_scheduler = self._step_scheduler
        newcomers = step_scheduler.list_newcomers() if step_scheduler else []
        if not (
            step_scheduler
            and newcomers
            and (self._is_stopping or not step_scheduler.has_leader)
        ):
            return []
        first = self._teams[newcomers[0]].members[0]
        # Breaking this team up leads here again, for the next one.
        return [(first, protocol.Rollback()), *self._break_up(first, now)]

    def request_save(self) -> None:
        """Saves at the next step that can have a checkpoint."""
        self._rounds.request_save()

    def stop(self) -> None:
        """Saves and ends the run after the current round, which stages cut short."""
        self._is_stopping = True
        self._rounds.stop()
        if self._step_scheduler:
            self._step_scheduler.cut_round()

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Handles a host's message, and returns the replies that it unblocks."""
        if isinstance(message, Ready | protocol.AskForHost):
            # A site may have been sent back by its transport, which found a hang.
            return self._break_up(member, now) + self._enlist(member, message, now)
        if isinstance(message, Measured):  # It is true even after a rollback.
            return self._divide(self._rounds.receive(member, message, now))
        if (
            self._step_scheduler
            and isinstance(message, protocol.Done)
            and message.posted
        ):
            for host in range(self._roster.num_ranks):
                if num_bytes := message.posted.get(str(host)):
                    self._step_scheduler.count_message(
                        self._roster[member], host, num_bytes
                    )
        if (team := self._team_of.get(member)) is None:
            return []  # The message was sent before its sender's rollback.
        if isinstance(message, protocol.StageMessage):
            return self._relay(message)
        if self._step_scheduler and isinstance(message, protocol.Contribute):
            stage = team.members.index(member)
            return self._step_scheduler.exchange(team.number, stage, member, message)
        if message.kind in _REPLY_KINDS:
            team.parts[member].append(message)
            if not all(team.parts[other] for other in team.members):
                return []
            parts = [team.parts[other].popleft() for other in team.members]
            counts = (len(part.arrays) for part in parts[:-1])
            self._cuts[_REPLY_KINDS[message.kind]] = list(itertools.accumulate(counts))
            message = protocol.join_parts(parts)
        if self._step_scheduler:
            replies = self._step_scheduler.receive(
                self._rounds, team.number, message, now
            )
        else:
            replies = self._rounds.receive(team.number, message, now)
        return self._divide(replies)

    def remove_member(self, member: int, now: float) -> Replies:
        """Breaks up the lost member's team, and gives its host to any spare."""
        self._spares.discard(member)
        self._ready.discard(member)
        if (host := self._roster.pop(member, None)) is not None:
            self._log_event("lost", place=host, step=self.step)
            self._vacated.add(host)
        return self._break_up(member, now) + self._assign_spares()

    def _enlist(self, member: int, message: Message, now: float) -> Replies:
        """Finds a host for a new member, or a team for one that is ready."""
        # A whole replica can take any rank, so it needs no host before it compiles.
        team = _Team(member, [member])
        if self._size > 1:
            if isinstance(message, protocol.AskForHost):
                self._spares.add(member)
                return self._assign_spares()
            # A site has its host without asking. That host is free, since the loss of
            # a site's former connection is reported before any message of its new one.
            self._roster.admit([member])
            self._ready.add(member)
            replica = self._config.grid.locate(self._roster[member]).replica
            hosts = self._config.grid.list_team(replica)
            mates = [x for x in self._ready if self._roster[x] in hosts]
            if len(mates) < self._size:
                return []
            self._ready.difference_update(mates)
            # Like a site's id, the number has the rank in it, and is never used again.
            number = self._generation * self._config.num_ranks + replica
            team = _Team(number, self._roster.sort_by_rank(mates))
        self._teams[team.number] = team
        self._team_of |= dict.fromkeys(team.members, team)
        if self._step_scheduler:
            self._step_scheduler.split_round()
        return self._divide(self._rounds.receive(team.number, message, now))

    def _assign_spares(self) -> Replies:
        admitted = self._roster.admit(sorted(self._spares))
        self._spares.difference_update(admitted)
        for member in admitted:
            self._log_event("assigned", member=member, place=self._roster[member])
        return [(member, protocol.Assign(self._roster[member])) for member in admitted]

    def _break_up(self, member: int, now: float) -> Replies:
        """Removes any team that `member` has left, and sends its other hosts back."""
        if (team := self._team_of.get(member)) is None:
            return []
        self._forget(team)
        others = [other for other in team.members if other != member]
        if self._step_scheduler:
            self._step_scheduler.remove(team.number)
        replies = self._divide(self._rounds.remove_member(team.number, now))
        if (
            self._step_scheduler
        ):  # Any teams that train on may have been waiting for this one.
            replies += self._divide(self._step_scheduler.advance(self._rounds, now))
            replies += self._step_scheduler.regroup() + self._dismiss_newcomers(now)
        if team.generation is None:  # They have not begun, and so are still ready.
            self._ready.update(others)
            return replies
        return [*((other, protocol.Rollback()) for other in others), *replies]

    def _forget(self, team: _Team) -> None:
        self._generation += 1
        del self._teams[team.number]
        for member in team.members:
            del self._team_of[member]

    def _relay(self, message: protocol.StageMessage) -> Replies:
        """Passes a message on to those of its recipients that are in its generation."""
        if (
            self._step_scheduler and message.serials is None
        ):  # Otherwise its sender counts it.
            self._step_scheduler.count_message(
                message.sender, message.to[0], message.num_bytes
            )
        return [
            (member, message)
            for member, team in self._team_of.items()
            if self._roster[member] in message.to
            and team.generation == message.generation
        ]

    def _divide(self, replies: Replies) -> Replies:
        """Turns the replies to teams into replies to their hosts."""
        if self._step_scheduler:
            replies = self._step_scheduler.revise(replies)
        divided: Replies = []
        reply: Any
        for number, reply in replies:
            team = self._teams[number]
            if isinstance(reply, protocol.Rollback):
                self._forget(team)
            elif isinstance(reply, protocol.Instruct) and self._size > 1:
                if team.generation is None:
                    team.generation = self._generation
                    if not self._config.has_sites:
                        members = {str(host): x for x, host in self._roster.items()}
                        reply = replace(reply, members=members)
                reply = replace(reply, generation=team.generation)
            spans = itertools.pairwise([0, *self._cuts[reply.kind], None])
            for member, span in zip(team.members, spans, strict=True):
                own = {"arrays": reply.arrays[slice(*span)]} if reply.arrays else {}
                divided.append((member, replace(reply, **own)))
        return divided

    def _log_by_host(self, event: str, **fields: Any) -> None:
        """Logs a decision about teams, but names hosts where it says who is present."""
        if event in ("begun", "joined"):
            ranks = fields.get("places") or [fields["place"]]
            hosts = sorted(
                x
                for x in self._roster.values()
                if self._config.grid.locate(x).replica in ranks
            )
            if event == "begun":
                self._log_event(event, **fields | {"places": hosts})
            for host in sorted(self._vacated.intersection(hosts)):
                self._log_event("joined", place=host, step=fields["step"])
            self._vacated.difference_update(hosts)
        # `remove_member` logs the lost host, and a step scheduler logs steps instead of
        # rounds.
        elif event != "lost" and not self._step_scheduler:
            self._log_event(event, **fields)
