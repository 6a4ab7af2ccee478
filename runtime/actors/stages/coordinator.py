"""The coordinator of a pipeline's stages; see `protocol` for its messages.

A pipeline cannot go on without any of its stages, and no other member has a lost one's
state. So all hosts return to the latest checkpoint, where a new member joins them. What
they compute does not depend on when messages arrive, so the run then continues as if
nothing had happened.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.runtime.actors.coordination import LogEventFn, Replies
from diamond.runtime.actors.decisions import Decisions
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import Measured, NonFinite, Ready
from diamond.runtime.actors.roster import Roster
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.stages.protocol import AskForHost, Assign, Post
from diamond.runtime.training.controller import RunController


class StageCoordinator:
    """A `Coordinator` that leads all stages of all replicas through the steps.

    Args:
        hosted: The pipeline.
        controller: Has the run's options and history.
        find_start: Returns `(step, clock)` of the latest checkpoint, or `(0, 0)`.
        log_event: Receives every decision, in the on-disk format of `journal`.
        has_sites: Whether each member has its host in its id, as `roster.py` explains.
            It has then compiled its stage before it is first ready, and gets no Assign.
        shows_start: Whether to evaluate the model before the first step.

    Attributes:
        step: The step that the members have last been told to take.
        deadline: Infinity, since nothing can be done without a late member.
    """

    deadline = math.inf

    def __init__(
        self,
        hosted: HostedPipeline,
        controller: RunController,
        find_start: Callable[[], tuple[int, int]],
        log_event: LogEventFn,
        *,
        has_sites: bool = False,
        shows_start: bool = False,
    ) -> None:
        self._hosted, self._num_stages = hosted, hosted.axis.size
        self._decisions = Decisions(controller, hosted.num_replicas)
        self._find_start, self._log_event = find_start, log_event
        self._has_sites, self._owes_start = has_sites, shows_start
        self._roster = Roster(hosted.num_hosts, has_sites=has_sites)
        self._spares: set[int] = set()
        self._compiled: set[int] = set()  # members that wait for training to begin
        self._vacated: set[int] = set()  # hosts whose member was lost
        self._members: list[int] = []  # by host, and empty unless they are training
        self._sent_bytes = Counter[str]()  # by axis, since the last step was logged
        self._is_stopping = self._is_ending = False
        self.step = 0

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Handles a message, and returns the replies that it unblocks."""
        if isinstance(message, AskForHost | Ready):
            (self._compiled if member in self._roster else self._spares).add(member)
            return self._assign_spares() + self._try_begin()
        if isinstance(message, Measured) and message.step == 0:
            # These metrics are only shown, since `keep` and `stop` compare only steps
            # that have been trained.
            self._owes_start = False
            return []
        if not self._members:  # The message was sent before its sender's rollback.
            if isinstance(message, Measured):  # It is still true, and is recorded.
                self._decisions.must_return(message, self.step)
            return []
        host = self._roster[member]
        match message:
            case Post():
                return self._relay(host, message)
            case rounds.Contribute():
                return self._exchange(host, message)
            case rounds.Done():
                return self._finish_step(host, message)
            case Measured() | NonFinite():
                returns = self._decisions.must_return(message, self.step)
                is_over = self._is_ending and isinstance(message, Measured)
                return self._roll_back() if returns and not is_over else []
        raise AssertionError(f"a stage sent `{message.kind}`")

    def remove_member(self, member: int, now: float) -> Replies:
        """Rolls the others back, and gives the lost member's host to any spare."""
        self._spares.discard(member)
        self._compiled.discard(member)
        if (host := self._roster.pop(member, None)) is None:
            return []
        self._log_event("lost", place=host, step=self.step)
        self._vacated.add(host)
        return self._roll_back() + self._assign_spares()

    def tick(self, now: float) -> Replies:
        """Does nothing, since there is never a deadline."""
        return []

    def stop(self) -> None:
        """Saves and ends the run after the current step."""
        self._is_stopping = True

    def _assign_spares(self) -> Replies:
        admitted = self._roster.admit(sorted(self._spares))
        self._spares.difference_update(admitted)
        if self._has_sites:
            self._compiled.update(admitted)
            return []
        for member in admitted:
            self._log_event("assigned", member=member, place=self._roster[member])
        return [(member, Assign(self._roster[member])) for member in admitted]

    def _roll_back(self) -> Replies:
        survivors = [member for member in self._members if member in self._roster]
        self._members = []
        return [(member, rounds.Rollback()) for member in survivors]

    def _try_begin(self) -> Replies:
        """Starts from the latest checkpoint, once every host has a compiled member."""
        if len(self._compiled) < self._hosted.num_hosts:
            return []
        self._members, self._compiled = self._roster.sort_by_rank(self._compiled), set()
        self._contributions: dict[int, rounds.Contribute] = {}
        self._losses: dict[int, list[float]] = {}
        self.step, _ = self._find_start()
        begun, hosts = self._decisions.begin(self.step), range(self._hosted.num_hosts)
        self._log_event("begun", **begun, clock=self.step, places=list(hosts))
        for host in sorted(self._vacated):
            self._log_event("joined", place=host, step=self.step)
        self._vacated = set()
        return self._instruct(self.step)

    def _relay(self, host: int, post: Post) -> Replies:
        is_across = post.to[0] // self._num_stages != host // self._num_stages
        axis = self._hosted.axes[0 if is_across else -1]
        self._sent_bytes[axis.name] += post.num_bytes
        return [(self._members[other], post) for other in post.to]

    def _exchange(self, host: int, message: rounds.Contribute) -> Replies:
        """Evaluates a stage's collectives, once all its replicas have contributed."""
        self._contributions[host] = message
        stride = self._num_stages
        group = range(host % stride, self._hosted.num_hosts, stride)
        if any(other not in self._contributions for other in group):
            return []
        contributions = [self._contributions.pop(other) for other in group]
        results = rounds.evaluate_contributions(contributions)
        return [(self._members[h], x) for h, x in zip(group, results, strict=True)]

    def _finish_step(self, host: int, report: rounds.Done) -> Replies:
        """Logs a step and asks for the next, once each replica has sent its loss."""
        self._losses[host] = report.losses
        if len(self._losses) < self._hosted.num_replicas:
            return []
        losses = [self._losses.pop(last) for last in sorted(self._losses)]
        self.step += 1
        self._log_event("met", step=self.step, losses=losses, posted=self._sent_bytes)
        self._sent_bytes = Counter()
        return self._instruct(self.step - 1)

    def _instruct(self, previous_step: int) -> Replies:
        """Sends all members the next step, and what is due since `previous_step`."""
        decisions, step, count = self._decisions, self.step, self._hosted.num_replicas
        self._is_ending = self._is_stopping or step >= decisions.num_steps
        due = decisions.plan(previous_step, step, ends_run=self._is_ending)
        controller = decisions.controller
        if step == 0:
            due["evaluates"] |= self._owes_start
        elif step not in controller.evaluations:
            # A state is saved first, so a loss may have cut its evaluation short.
            due["evaluates"] |= controller.find_due(step - 1, step).evaluates
        common = rounds.Instruction(
            clock=step,
            step=step,
            restores=step == previous_step,
            ends_run=self._is_ending,
            **due,
        )
        shard_ids = decisions.skip_batches(range(step * count, (step + 1) * count))
        by_replica = [rounds.Train(replace(common, shard_ids=(i,))) for i in shard_ids]
        return [
            (member, by_replica[host // self._num_stages])
            for host, member in enumerate(self._members)
        ]
