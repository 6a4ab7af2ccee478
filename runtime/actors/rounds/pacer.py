"""Leads each pipeline through a round step by step, at its own pace.

A step of a large model can take minutes, and a round hours. Stages therefore get an
instruction for each step, so that every loss shows at once, a run can save or stop in
the middle of a round, and a site can bound what it has to accept. Within a round, no
team waits for another. All save the same step, which the fastest team must not have
passed, so a checkpoint or a stop takes until the slowest has come as far.

The last stage knows a step's loss, and sends Passed, before the first one has finished
its backward passes. The next instruction is thus there by the time that it is needed.
It does not wait for the exchange either, which each stage has with its replicas as soon
as it can, and which may go on during later steps.
"""

from collections import Counter, defaultdict

from diamond.runtime.actors.coordination import LogEventFn, Replies
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.protocol import Done, Instruction, Train


class Pacer:
    """Stands between the teams of a pipeline and their `RoundCoordinator`.

    All teams take part in every round, since a stage cannot repeat an exchange for a
    smaller group: to save memory, it updates its state in place.

    Args:
        config: Says how many teams there are, and of how many hosts.
        log_event: Receives each step once all teams have finished it.

    Attributes:
        step: The number of steps that all teams have finished.
    """

    def __init__(self, config: protocol.RoundConfig, log_event: LogEventFn) -> None:
        self._config = config
        self._log_event = log_event
        # These are the bytes that have been posted since the last step was logged.
        self._by_axis, self._by_host = Counter[str](), Counter[str]()
        self._begin(0)

    def _begin(self, step: int) -> None:
        """Forgets all that was under way, since training starts anew at `step`."""
        self.step = self._round_end = step
        self._latest: dict[int, Instruction] = {}  # by team, in rank order
        self._reports: dict[int, list[Done]] = defaultdict(list)  # by team
        self._contributions: dict[int, tuple[int, protocol.Contribute]] = {}  # by host
        self._arrived: list[int] = []  # teams that have passed the round's last step

    def note_replies(self, replies: Replies) -> None:
        """Notes the instructions among the replies that are about to go to teams."""
        dealt = {team: x.instruction for team, x in replies if isinstance(x, Train)}
        for given in dealt.values():
            if given.restores:
                self._begin(given.step)
            if given.step == self._round_end:
                self._round_end += len(given.shard_ids)
        self._latest |= dealt

    def cut_round(self) -> None:
        """Ends the round with the step that the fastest team is taking."""
        self._round_end = max((x.step + 1 for x in self._latest.values()), default=0)

    def receive(
        self, rounds: RoundCoordinator, team: int, message: Message, now: float
    ) -> Replies:
        """Handles a team's message, and tells `rounds` once its round is over."""
        given, end = self._latest[team], self._round_end
        if isinstance(message, Done):
            self._log_step(team, message)
        elif not isinstance(message, protocol.Passed):
            return rounds.receive(team, message, now)
        elif (step := given.step + 1) < end:
            same = given.attempt, given.group, given.rank
            return [(team, Train(Instruction(*same, step, step, given.shard_ids[1:])))]
        else:
            self._arrived.append(team)
        # The log must have a step before it has that step's checkpoint or evaluation.
        if self.step < end and rounds.pauses_at(end):
            return []
        arrived, self._arrived = self._arrived, []
        rounds.end_round_at(end)
        return [x for each in arrived for x in rounds.receive(each, Done([]), now)]

    def exchange(self, member: int, host: int, message: protocol.Contribute) -> Replies:
        """Evaluates a stage's collectives, once all its replicas have contributed."""
        self._contributions[host] = member, message
        stride = self._config.num_stages
        group = range(host % stride, self._config.num_ranks * stride, stride)
        if any(other not in self._contributions for other in group):
            return []
        members, parts = zip(*map(self._contributions.pop, group), strict=True)
        return [*zip(members, protocol.evaluate_contributions(parts), strict=True)]

    def count_post(self, post: protocol.Post) -> None:
        """Adds a post's bytes to those of the next step, as posts are not logged."""
        size = self._config.num_stages
        is_across = post.to[0] // size != post.sender // size
        axis = self._config.axes[0 if is_across else -1]
        self._by_axis[axis] += post.num_bytes
        self._by_host[f"site {post.sender}"] += post.num_bytes

    def _log_step(self, team: int, report: Done) -> None:
        """Keeps a team's report of a step, and logs the step once all have sent one."""
        self._reports[team].append(report)
        if all(self._reports[each] for each in self._latest):
            self.step += 1
            reports = [self._reports[each].pop(0) for each in self._latest]
            fields = protocol.list_reports(reports)
            fields |= {"posted": self._by_axis, "posted_by": self._by_host}
            self._log_event("met", step=self.step, **fields)
            self._by_axis, self._by_host = Counter(), Counter()
