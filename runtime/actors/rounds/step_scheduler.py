"""Schedules each pipeline replica step by step, independently within a round.

A step of a large model can take minutes, and a round hours. Stages therefore get an
instruction for each step, so that every loss shows at once, a run can save or stop in
the middle of a round, and a site can bound what it has to accept. Within a round, no
team waits for another. All save the same step, which the fastest team must not have
passed, so a checkpoint or a stop takes until the slowest has come as far.

The last stage knows a step's loss, and sends Passed, before the first one has finished
its backward passes. The next instruction is thus there by the time that it is needed.
It does not wait for the exchange either, which each stage has with its replicas as soon
as it can, and which may go on during later steps.

Under a `quorum`, the others go on without a lost team. A stage whose exchange had
counted on that team repeats it with the rest. Another stage may have finished its own
by then, and so keeps the lost team's last update. That does no harm, since all
remaining replicas of each stage have had the same exchange.

A team that is whole again *catches up* at the start of a round, which may be split in
two for that. Its first instruction has no batch, and only has it load the state of that
step, which may first have to cross a link. It then joins at the step that the others
have reached. They wait for it only if they get to the round's last step before that.
"""

from collections import Counter, deque
from dataclasses import dataclass, field, replace

from diamond.runtime.actors.coordination import LogEventFn, Replies
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.protocol import Contribute, Done, Instruction, Train


@dataclass
class _Progress:
    """How far one team has come."""

    rank: int
    latest: Instruction
    first_step: int  # This is the zero-based step of its first report.
    reports: deque[Done] = field(default_factory=deque)  # These are not logged yet.
    has_arrived: bool = False  # It has passed the round's last step, and waits.
    # Each stage that waits for results has its member and its message here.
    contributions: dict[int, tuple[int, Contribute]] = field(default_factory=dict)


class StepScheduler:
    """Stands between the teams of a pipeline and their `RoundCoordinator`.

    Args:
        config: Says how many teams there are, and of how many hosts.
        log_event: Receives each step once all teams have finished it.

    Attributes:
        step: The number of steps that all teams have finished.
    """

    def __init__(self, config: protocol.RoundConfig, log_event: LogEventFn) -> None:
        self._config = config
        self._log_event = log_event
        # These are the bytes that have been sent since the last step was logged.
        self._by_axis = Counter[str]()
        self._by_host = Counter[str]()
        self.step = self._round_start = self._round_end = 0
        self._teams: dict[int, _Progress] = {}  # by number
        # An attempt is an index into this list of groups, whose teams are in rank
        # order.
        self._groups: list[tuple[int, ...]] = []

    def revise(self, replies: Replies) -> Replies:
        """Notes the replies that are about to go to teams, and gives them the group."""
        for team, reply in replies:
            if isinstance(reply, protocol.Rollback):
                self.remove(team)
            elif isinstance(reply, Train):
                given = reply.instruction
                if given.restores:
                    self.step = self._round_end = given.step
                if given.step == self._round_end:
                    self._round_start = given.step
                    self._round_end += len(given.shard_ids)
                # A team that catches up takes at least the step with the exchange.
                first = self._round_end - 1 if given.catches_up else given.step
                own = _Progress(team % self._config.num_ranks, given, first)
                self._teams.setdefault(team, own).latest = given
        return [
            (team, self._instruct(team) if isinstance(reply, Train) else reply)
            for team, reply in replies
        ]

    def _instruct(self, team: int) -> Train:
        given = self._set_group(self._teams[team].latest, tuple(self._teams))
        return Train(replace(given, shard_ids=()) if given.catches_up else given)

    def _set_group(self, given: Instruction, teams: tuple[int, ...]) -> Instruction:
        """Returns an instruction whose group is those of `teams` that remain."""
        by_rank = {self._teams[x].rank: x for x in teams if x in self._teams}
        ranks, group = zip(*sorted(by_rank.items()), strict=True)
        if group not in self._groups:
            self._groups.append(group)
        return replace(given, attempt=self._groups.index(group), group=ranks)

    def remove(self, team: int) -> None:
        """Forgets a team. `advance` and `regroup` then let the others go on."""
        self._teams.pop(team, None)

    def list_newcomers(self) -> list[int]:
        """Returns the teams that are still loading the state with which they join."""
        return [team for team, x in self._teams.items() if x.latest.catches_up]

    @property
    def has_leader(self) -> bool:
        """Whether some team is training, which newcomers could join."""
        return len(self.list_newcomers()) < len(self._teams)

    def cut_round(self) -> None:
        """Ends the round with the step that the fastest team is taking."""
        steps = (x.latest.step + 1 for x in self._teams.values())
        self._round_end = max(steps, default=0)

    def split_round(self) -> None:
        """Lets a waiting team in early, if half the round is left for its download."""
        middle = (self._round_start + self._round_end) // 2
        latest = [x.latest for x in self._teams.values()]
        if latest and all(x.step < middle and not x.catches_up for x in latest):
            self.cut_round()

    def receive(
        self, rounds: RoundCoordinator, team: int, message: Message, now: float
    ) -> Replies:
        """Handles a team's message, and tells `rounds` once its round is over."""
        own = self._teams[team]
        if isinstance(message, Done) and own.latest.catches_up:
            others = (x.latest for x in self._teams.values())
            own.first_step = min(x.step for x in others if not x.catches_up)
            return [(team, _move_on(own.latest, own.first_step))]
        if isinstance(message, Done):
            own.reports.append(message)
        elif not isinstance(message, protocol.Passed):
            return rounds.receive(team, message, now)
        elif (step := own.latest.step + 1) < self._round_end:
            return [(team, _move_on(own.latest, step))]
        else:
            own.has_arrived = True
        return self.advance(rounds, now)

    def advance(self, rounds: RoundCoordinator, now: float) -> Replies:
        """Logs the steps that all have finished, and reports those who have arrived."""
        if not self._teams:
            return []
        self._log_steps()
        # The log must have a step before it has that step's checkpoint or evaluation.
        if self.step < self._round_end and rounds.pauses_at(self._round_end):
            return []
        replies = []
        for team, own in self._teams.items():
            if own.has_arrived:
                own.has_arrived = False
                rounds.end_round_at(self._round_end)
                replies += rounds.receive(team, Done([]), now)
        return replies

    def exchange(
        self, team: int, stage: int, member: int, message: Contribute
    ) -> Replies:
        """Evaluates a stage's collectives, once its whole group has contributed."""
        self._teams[team].contributions[stage] = member, message
        if outdated := self.regroup():
            return outdated
        group = [self._teams[x].contributions for x in self._groups[message.attempt]]
        # A newcomer may get to its first exchange while the others are in an earlier
        # one, which has another group.
        if any(stage not in x or x[stage][1].attempt != message.attempt for x in group):
            return []
        members, parts = zip(*(x.pop(stage) for x in group), strict=True)
        return list(zip(members, protocol.evaluate_contributions(parts), strict=True))

    def regroup(self) -> Replies:
        """Tells each host that waits for a lost team to contribute again without it."""
        replies: Replies = []
        for own in self._teams.values():
            for stage, (member, sent) in list(own.contributions.items()):
                given = self._set_group(Instruction(), self._groups[sent.attempt])
                if given.attempt != sent.attempt:
                    del own.contributions[stage]
                    replies.append((member, protocol.Regroup(given)))
        return replies

    def count_message(self, sender: int, recipient: int, num_bytes: int) -> None:
        """Adds a message's bytes to the next step's, as messages are not logged."""
        grid = self._config.grid
        is_across = grid.locate(recipient).replica != grid.locate(sender).replica
        axis = self._config.axes[0 if is_across else -1]
        self._by_axis[axis] += num_bytes
        self._by_host[f"site {sender}"] += num_bytes

    def _log_steps(self) -> None:
        """Logs each step of which all teams that take it have sent their reports."""
        teams = sorted(self._teams.values(), key=lambda x: x.rank)
        while any(x.reports for x in teams):
            due = [x for x in teams if x.first_step <= self.step]
            if not all(x.reports for x in due):
                return
            self.step += 1
            if due:  # Otherwise only a team that has since been lost took this step.
                fields = protocol.list_reports([x.reports.popleft() for x in due])
                fields |= {"posted": self._by_axis, "posted_by": self._by_host}
                ranks = [x.rank for x in due]
                self._log_event("met", step=self.step, replicas=ranks, **fields)
                self._by_axis = Counter()
                self._by_host = Counter()


def _move_on(given: Instruction, step: int) -> Train:
    """Returns the instruction for a later step of the same round."""
    ids = given.shard_ids[step - given.step :]
    return Train(Instruction(rank=given.rank, clock=step, step=step, shard_ids=ids))
