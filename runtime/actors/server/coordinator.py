"""The parameter server's side of the protocol with the member processes.

`protocol.py` lists the messages. Members hold no state that others depend on. Losing
one costs only the gradient it was computing, and its replacement starts like any other
member.

Event names and keys are part of the on-disk log format (see `journal`), in which
"place" means rank and "lot" means batch shard id.
"""

import math
from dataclasses import dataclass, field

from diamond.compiler.actors.server import Push
from diamond.dsl.vocabulary.queries.members import (
    count_batch_shards,
    find_outer_replicas,
    has_served_gossip,
)
from diamond.dsl.vocabulary.queries.traits import get_buffer
from diamond.runtime.actors.coordination import (
    STARTUP_GRACE_SECONDS,
    LogEventFn,
    Replies,
)
from diamond.runtime.actors.decisions import Decisions
from diamond.runtime.actors.job import Job, report_non_finite
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Measured, NonFinite
from diamond.runtime.actors.roster import Roster
from diamond.runtime.actors.server.gossip import GossipModel
from diamond.runtime.actors.server.model import ServerModel
from diamond.runtime.actors.server.protocol import Compute, Evaluate, Gradient, Pull
from diamond.runtime.actors.server.schedulers import make_scheduler
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.skipped_batches import NonFiniteError


@dataclass(slots=True)
class _Assignment:
    """A gradient that a member is currently computing."""

    shard_id: int
    step: int  # zero-based, which differs from the shard's batch once some are skipped
    model: list[Array]  # snapshot at the first pull, for delay compensation
    later: tuple[tuple[int, int], ...]  # id and step of each further local step's shard
    versions: list[int] = field(default_factory=list)  # model version of each pull
    is_void: bool = False  # whether the model has been rolled back since


class ServerCoordinator:
    """A `Coordinator` that hands out batch shards and applies pushed gradients.

    Args:
        job: The training session and its checkpoints.
        start_step: Step of the checkpoint to resume from, or 0.
        min_members: No shards are assigned while fewer members hold a rank.
        log_event: Receives every decision, for metrics and replay.
        controller: Has the run's options and history.
    """

    def __init__(
        self,
        job: Job,
        start_step: int,
        min_members: int,
        log_event: LogEventFn,
        controller: RunController,
    ) -> None:
        scheme = job.session.scheme
        self._job = job
        self._scheme = scheme
        self._decisions = Decisions(controller, count_batch_shards(scheme))
        self._is_stopping = False
        self._load(start_step)
        self._min_members = min_members
        self._log_event = log_event
        self._roster = Roster(scheme.mesh[0].size)
        self._has_started = self._has_ended = False
        self.deadline = math.inf  # finite only while waiting for the initial members
        self._idle: list[int] = []  # members awaiting work, longest wait first
        self._assignments: dict[int, _Assignment] = {}  # by member
        # By shard id, each push with its loss and its number of steps.
        self._pushes: dict[int, tuple[Push, float, int]] = {}
        self._queued_evaluation: Message | None = None
        self._evaluating: dict[int, Message] = {}  # by member, at most one entry

    def _load(self, step: int) -> None:
        """Takes the model and the place in the data from the checkpoint of `step`."""
        self._saved_step = step
        self._begun = self._decisions.begin(step)
        model_class = GossipModel if has_served_gossip(self._scheme) else ServerModel
        self._model = model_class(self._job, step)
        self._scheduler = make_scheduler(self._scheme, step, self._decisions.num_steps)
        if self._is_stopping:
            self._scheduler.stop()

    @property
    def step(self) -> int:
        """Number of completed steps."""
        return self._scheduler.step

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Answers a pull, or handles a push or Ready and marks the member as idle."""
        if isinstance(message, Pull):
            return [(member, self._serve_pull(member))]
        if isinstance(message, Measured):
            if self._decisions.must_return(message, self.step) and not self._has_ended:
                self._return_to_checkpoint()
            return []
        assignment = self._assignments.pop(member, None)
        if assignment is not None and not assignment.is_void:
            if isinstance(message, Gradient):
                self._handle_push(member, assignment, message)
            elif isinstance(message, NonFinite) and not self._has_ended:
                self._decisions.must_return(message, self.step)
                self._return_to_checkpoint()
        if not self._has_started:
            self.deadline = min(self.deadline, now + STARTUP_GRACE_SECONDS)
        self._evaluating.pop(member, None)
        self._idle.append(member)
        return self.tick(now)

    def remove_member(self, member: int, now: float) -> Replies:
        """Frees a lost member's rank and requeues its unfinished work."""
        self._idle = [m for m in self._idle if m != member]
        self._assignments.pop(member, None)
        unfinished = self._evaluating.pop(member, None)
        if self._queued_evaluation is None:  # otherwise a newer one supersedes it
            self._queued_evaluation = unfinished
        if member in self._roster:
            rank = self._roster.pop(member)
            self._scheduler.remove_rank(rank)
            self._log_event("lost", place=rank, step=self.step)
        return self.tick(now)

    def tick(self, now: float) -> Replies:
        """Fills free ranks, applies a pending update, and hands out work."""
        roster = self._roster
        for rank in roster.get_ranks(roster.admit(self._idle)):
            self._scheduler.add_rank(rank)
            if self._has_started:
                self._log_event("joined", place=rank, step=self.step)
        if not self._has_started:
            if len(roster) < roster.num_ranks and now < self.deadline:
                return []
            self._has_started = True
            self.deadline = math.inf
            self._log_event("begun", **self._begun, places=sorted(roster.values()))
        self._advance_model()
        return self._assign_work()

    def request_save(self) -> None:
        """Saves at the next step that can have a checkpoint."""
        self._decisions.controller.request_save()

    def stop(self) -> None:
        """Ends the run at the earliest step at which it can be saved."""
        self._is_stopping = True
        self._scheduler.stop()

    def _return_to_checkpoint(self) -> None:
        """Discards all work since the latest checkpoint, including that in progress."""
        del self._model  # Two states may not fit in memory.
        self._load(self._saved_step)
        ranks = sorted(self._roster.values())
        for rank in ranks:
            self._scheduler.add_rank(rank)
        for assignment in self._assignments.values():
            assignment.is_void = True
        self._pushes = {}
        self._queued_evaluation = None
        self._has_ended = False
        self._log_event("begun", **self._begun, places=ranks)

    def _advance_model(self) -> None:
        """Applies a pending update, then saves or queues an evaluation if due."""
        previous_step = self.step
        is_training = previous_step < self._scheduler.final_step
        if is_training and self._pushes and self._scheduler.try_advance():
            # Sort by shard id, so that the sum does not depend on the order of arrival.
            queued = [self._pushes.pop(shard_id) for shard_id in sorted(self._pushes)]
            pushes = [push for push, *_ in queued]
            more = self._model.update(pushes, previous_step, self.step - previous_step)
            losses = [[loss] for _, loss, _ in queued]  # one list per member
            if any(count > 1 for *_, count in queued):
                more["periods"] = [count for *_, count in queued]
            ranks = [push.rank for push in pushes]
            self._log_event("met", step=self.step, losses=losses, places=ranks, **more)
        ends_run = not self._has_ended and self.step >= self._scheduler.final_step
        self._has_ended |= ends_run
        due = self._decisions.plan(previous_step, self.step, ends_run=ends_run)
        if due.saves:
            try:
                self._model.save(self.step, due.best_step, due.left_out)
            except NonFiniteError as error:
                report = report_non_finite(error, self._scheme.train)
                self._decisions.must_return(report, self.step)
                self._return_to_checkpoint()
                self._advance_model()  # A run that is being stopped ends here.
                return
            self._saved_step = self.step
            self._log_event("saved", step=self.step)
        if ends_run or due.evaluates:
            # If evaluations take longer than their period, only the newest is kept.
            leaves = self._model.read_eval_leaves() if due.evaluates else ()
            self._queued_evaluation = Evaluate(self.step, ends_run, leaves)

    def _assign_work(self) -> Replies:
        """Gives the queued evaluation and new batch shards to idle members."""
        replies = []
        if self._queued_evaluation and self._idle and not self._evaluating:
            # The member that has waited longest is a spare, if there is one.
            member = self._idle.pop(0)
            replies.append((member, self._queued_evaluation))
            self._evaluating[member] = self._queued_evaluation
            self._queued_evaluation = None
        # `keep` and `stop` need every evaluation, before the next step is saved.
        is_evaluating = self._queued_evaluation or self._evaluating
        awaits_metrics = is_evaluating and self._decisions.controller.uses_evaluations
        if awaits_metrics or len(self._roster) < self._min_members:
            return replies
        for member in [m for m in self._idle if m in self._roster]:
            if shard_ids := self._scheduler.assign(self._roster[member]):
                steps = [x // count_batch_shards(self._scheme) for x in shard_ids]
                shard_ids = self._decisions.skip_batches(shard_ids)
                (shard_id, step), *later = zip(shard_ids, steps, strict=True)
                self._idle.remove(member)
                leaves = self._model.get_leaves(self._roster[member])
                self._assignments[member] = _Assignment(
                    shard_id, step, leaves, tuple(later)
                )
                replies.append((member, self._serve_pull(member)))
        return replies

    def _serve_pull(self, member: int) -> Message:
        """Returns the member's next chunk, taken from the current model."""
        assignment = self._assignments[member]
        chunk = self._model.wire_format.pull_chunks[len(assignment.versions)]
        assignment.versions.append(self._scheduler.version)
        model = self._model.get_leaves(self._roster[member])
        leaves = [model[index] for index in chunk]
        return Compute(
            assignment.shard_id, assignment.step, leaves, assignment.later or None
        )

    def _handle_push(
        self, member: int, assignment: _Assignment, message: Gradient
    ) -> None:
        """Queues a gradient for the next update, unless the scheduler rejects it."""
        rank = self._roster[member]
        # Staleness is measured in steps, from the oldest chunk that the member pulled.
        scheduler = self._scheduler
        version = assignment.versions[0]
        staleness = (scheduler.version - version) / scheduler.updates_per_step
        is_accepted = scheduler.accept(rank, version)
        if is_accepted:
            push = Push(message.arrays, assignment.model, staleness, rank)
            num_steps = 1 + len(assignment.later)
            self._pushes[assignment.shard_id] = push, message.loss, num_steps
        local_steps = {}
        if get_buffer(find_outer_replicas(self._scheme).consistency):
            shards = (assignment.shard_id, assignment.step), *assignment.later
            local_steps = {"local_steps": list(map(list, shards))}
        self._log_event(
            "pushed" if is_accepted else "dropped",
            step=self.step,
            member=member,
            place=rank,
            lot=assignment.shard_id,
            versions=assignment.versions,
            age=staleness,
            **local_steps,
        )
