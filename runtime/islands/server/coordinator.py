"""The server's side of the talk with its members.

    sit     a member has nothing to do; it is sent a lot with the model, or the model
            to evaluate, as soon as the pacing allows
    pull    it asks for the next shard of the model, if that comes in several
    push    it brings its gradient, and has nothing to do again

Members have no state that others need. So a lost one costs the gradient that it was
computing, and a new one begins like any other. As the table, this is a state machine
without a clock or a network.
"""

import math
from dataclasses import dataclass, field

from diamond.compiler.islands.server import Push
from diamond.runtime.islands.event_loop import STARTUP_GRACE, LogEventFn, Replies
from diamond.runtime.islands.ledger import Schedule, crosses_multiple
from diamond.runtime.islands.messages import Array, Message
from diamond.runtime.islands.server.model import ServerModel
from diamond.runtime.islands.server.schedulers import Scheduler


@dataclass(slots=True)
class _Assignment:
    shard_id: int
    model: list[Array]  # at the first pull
    versions: list[int] = field(default_factory=list)  # of each shard that was pulled


class ServerCoordinator:
    """Applies what members push; a `Coordinator`.

    Args:
        model: Parameters and optimizer.
        pacing: The consistency rule.
        schedule: When to evaluate and to save.
        num_places: Members that train at a time; others wait for a place.
        least: With fewer members than this, all wait.
        note: Is told what happens, as records for the run's events.
    """

    def __init__(
        self,
        model: ServerModel,
        scheduler: Scheduler,
        schedule: Schedule,
        num_ranks: int,
        min_members: int,
        note: LogEventFn,
    ) -> None:
        self._model, self._scheduler, self._schedule = model, scheduler, schedule
        self._num_ranks, self._min_members, self._note = num_ranks, min_members, note
        self._has_ended = self._has_begun = False
        self.deadline = math.inf
        self._idle: list[int] = []  # the first has waited longest
        self._ranks: dict[int, int] = {}
        self._assignments: dict[int, _Assignment] = {}
        self._pushes: dict[int, tuple[Push, float]] = {}  # with their losses, by lot
        self._evaluation: Message | None = None  # that nobody has taken yet
        self._evaluating: dict[int, Message] = {}

    @property
    def step(self) -> int:
        """See `Coordinator`."""
        return self._scheduler.version // self._scheduler.updates_per_step

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """See `Coordinator`."""
        if message.header["kind"] == "pull":
            return [(member, self._pull(member))]
        if message.header["kind"] == "push":
            self._push(member, message)
        if not self._has_begun:
            self.deadline = min(self.deadline, now + STARTUP_GRACE)
        self._evaluating.pop(member, None)
        self._idle.append(member)
        return self.tick(now)

    def remove_member(self, member: int, now: float) -> Replies:
        """See `Coordinator`."""
        self._idle = [other for other in self._idle if other != member]
        self._assignments.pop(member, None)
        unfinished = self._evaluating.pop(member, None)
        self._evaluation = self._evaluation or unfinished
        if member in self._ranks:
            rank = self._ranks.pop(member)
            self._scheduler.remove_member(rank)
            self._note({"event": "lost", "place": rank, "step": self.step})
        return self.tick(now)

    def tick(self, now: float) -> Replies:
        """Does all that is possible now: seats, updates, and gives out work."""
        free = sorted({*range(self._num_ranks)} - {*self._ranks.values()})
        unseated = [member for member in self._idle if member not in self._ranks]
        for member, rank in zip(unseated, free, strict=False):
            self._ranks[member] = rank
            self._scheduler.join(rank)
            if self._has_begun:
                self._note({"event": "joined", "place": rank, "step": self.step})
        present = {*self._ranks.values()}
        if not self._has_begun:
            if len(present) < self._num_ranks and now < self.deadline:
                return []
            self._has_begun, self.deadline = True, math.inf
            begun = {"event": "begun", "step": self.step, "places": sorted(present)}
            self._note({**begun, "steps": self._schedule.steps})

        before, schedule = self.step, self._schedule
        is_open = before < self._scheduler.steps
        if is_open and self._pushes and self._scheduler.complete():
            self._update(before)
        ends_run = not self._has_ended and self.step >= self._scheduler.steps
        self._has_ended |= ends_run
        if ends_run or crosses_multiple(before, self.step, schedule.save_every):
            self._model.save(self.step)
            self._note({"event": "saved", "step": self.step})
        if ends_run or crosses_multiple(before, self.step, schedule.evaluate_every):
            # If evaluations take longer than their period, the newest one wins.
            order = {"kind": "evaluate", "step": self.step, "ends": ends_run}
            self._evaluation = Message(order, self._model.read_result())

        replies = []
        if self._evaluation and self._idle and not self._evaluating:
            member = self._idle.pop(0)  # a spare, if there is one
            replies.append((member, self._evaluation))
            self._evaluating, self._evaluation = {member: self._evaluation}, None
        seated = [member for member in self._idle if member in self._ranks]
        for member in seated if len(present) >= self._min_members else ():
            shard_id = self._scheduler.assign(self._ranks[member])
            if shard_id is not None:
                self._idle.remove(member)
                self._assignments[member] = _Assignment(shard_id, self._model.leaves)
                replies.append((member, self._pull(member)))
        return replies

    def stop(self) -> None:
        """See `Coordinator`."""
        self._scheduler.stop()

    def _pull(self, member: int) -> Message:
        """Returns the next shard of the model as it is now."""
        assignment = self._assignments[member]
        chunk = self._model.wire_format.pull_chunks[len(assignment.versions)]
        assignment.versions.append(self._scheduler.version)
        order = {"kind": "train", "lot": assignment.shard_id}
        return Message(order, [self._model.leaves[index] for index in chunk])

    def _push(self, member: int, message: Message) -> None:
        """Keeps a gradient for the next update, or drops it."""
        assignment, rank = self._assignments.pop(member), self._ranks[member]
        oldest, loss = assignment.versions[0], message.header["loss"]
        age = (self._scheduler.version - oldest) / self._scheduler.updates_per_step
        counts = self._scheduler.accept(rank, oldest)
        if counts:
            push = Push(message.arrays, assignment.model, age, rank)
            self._pushes[assignment.shard_id] = push, loss
        self._note(
            {
                "event": "pushed" if counts else "dropped",
                "step": self.step,
                "member": member,
                "place": rank,
                "lot": assignment.shard_id,
                "versions": assignment.versions,
                "age": age,
            }
        )

    def _update(self, step: int) -> None:
        # In the order of lots, so that the sum does not depend on who came first.
        pairs = [self._pushes.pop(shard_id) for shard_id in sorted(self._pushes)]
        self._model.update([push for push, _ in pairs], step, self.step > step)
        met = {"event": "met", "step": self.step, "losses": [[x] for _, x in pairs]}
        self._note(met | {"places": [push.rank for push, _ in pairs]})
