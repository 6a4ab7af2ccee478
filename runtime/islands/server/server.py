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
from diamond.runtime.islands.drive import BEGIN_PATIENCE, Note, Replies
from diamond.runtime.islands.frames import Array, Message
from diamond.runtime.islands.ledger import Schedule, is_crossed
from diamond.runtime.islands.server.model import ServedModel
from diamond.runtime.islands.server.pacing import Pacing


@dataclass(slots=True)
class _Assignment:
    lot: int
    model: list[Array]  # at the first pull
    versions: list[int] = field(default_factory=list)  # of each shard that was pulled


class Server:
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
        model: ServedModel,
        pacing: Pacing,
        schedule: Schedule,
        num_places: int,
        least: int,
        note: Note,
    ) -> None:
        self._model, self._pacing, self._schedule = model, pacing, schedule
        self._num_places, self._least, self._note = num_places, least, note
        self._has_ended = self._has_begun = False
        self.deadline = math.inf
        self._idle: list[int] = []  # the first has waited longest
        self._places: dict[int, int] = {}
        self._assignments: dict[int, _Assignment] = {}
        self._pushes: dict[int, tuple[Push, float]] = {}  # with their losses, by lot
        self._evaluation: Message | None = None  # that nobody has taken yet
        self._evaluating: dict[int, Message] = {}

    @property
    def step(self) -> int:
        """See `Coordinator`."""
        return self._pacing.version // self._pacing.updates_per_step

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """See `Coordinator`."""
        if message.head["do"] == "pull":
            return [(member, self._pull(member))]
        if message.head["do"] == "push":
            self._push(member, message)
        if not self._has_begun:
            self.deadline = min(self.deadline, now + BEGIN_PATIENCE)
        self._evaluating.pop(member, None)
        self._idle.append(member)
        return self.tick(now)

    def lose(self, member: int, now: float) -> Replies:
        """See `Coordinator`."""
        self._idle = [other for other in self._idle if other != member]
        self._assignments.pop(member, None)
        unfinished = self._evaluating.pop(member, None)
        self._evaluation = self._evaluation or unfinished
        if member in self._places:
            place = self._places.pop(member)
            self._pacing.lose(place)
            self._note({"event": "lost", "place": place, "step": self.step})
        return self.tick(now)

    def tick(self, now: float) -> Replies:
        """Does all that is possible now: seats, updates, and gives out work."""
        free = sorted({*range(self._num_places)} - {*self._places.values()})
        unseated = [member for member in self._idle if member not in self._places]
        for member, place in zip(unseated, free, strict=False):
            self._places[member] = place
            self._pacing.join(place)
            if self._has_begun:
                self._note({"event": "joined", "place": place, "step": self.step})
        present = {*self._places.values()}
        if not self._has_begun:
            if len(present) < self._num_places and now < self.deadline:
                return []
            self._has_begun, self.deadline = True, math.inf
            begun = {"event": "begun", "step": self.step, "places": sorted(present)}
            self._note({**begun, "steps": self._schedule.steps})

        before, schedule = self.step, self._schedule
        is_open = before < self._pacing.steps
        if is_open and self._pushes and self._pacing.complete():
            self._update(before)
        ends = not self._has_ended and self.step >= self._pacing.steps
        self._has_ended |= ends
        if ends or is_crossed(before, self.step, schedule.save_every):
            self._model.save(self.step)
            self._note({"event": "saved", "step": self.step})
        if ends or is_crossed(before, self.step, schedule.evaluate_every):
            # If evaluations take longer than their period, the newest one wins.
            order = {"do": "evaluate", "step": self.step, "ends": ends}
            self._evaluation = Message(order, self._model.read_result())

        replies = []
        if self._evaluation and self._idle and not self._evaluating:
            member = self._idle.pop(0)  # a spare, if there is one
            replies.append((member, self._evaluation))
            self._evaluating, self._evaluation = {member: self._evaluation}, None
        seated = [member for member in self._idle if member in self._places]
        for member in seated if len(present) >= self._least else ():
            lot = self._pacing.deal(self._places[member])
            if lot is not None:
                self._idle.remove(member)
                self._assignments[member] = _Assignment(lot, self._model.leaves)
                replies.append((member, self._pull(member)))
        return replies

    def stop(self) -> None:
        """See `Coordinator`."""
        self._pacing.stop()

    def _pull(self, member: int) -> Message:
        """Returns the next shard of the model as it is now."""
        assignment = self._assignments[member]
        shard = self._model.traffic.shards[len(assignment.versions)]
        assignment.versions.append(self._pacing.version)
        order = {"do": "go", "lot": assignment.lot}
        return Message(order, [self._model.leaves[index] for index in shard])

    def _push(self, member: int, message: Message) -> None:
        """Keeps a gradient for the next update, or drops it."""
        assignment, place = self._assignments.pop(member), self._places[member]
        oldest, loss = assignment.versions[0], message.head["loss"]
        age = (self._pacing.version - oldest) / self._pacing.updates_per_step
        counts = self._pacing.accept(place, oldest)
        if counts:
            push = Push(message.arrays, assignment.model, age, place)
            self._pushes[assignment.lot] = push, loss
        self._note(
            {
                "event": "pushed" if counts else "dropped",
                "step": self.step,
                "member": member,
                "place": place,
                "lot": assignment.lot,
                "versions": assignment.versions,
                "age": age,
            }
        )

    def _update(self, step: int) -> None:
        # In the order of lots, so that the sum does not depend on who came first.
        pairs = [self._pushes.pop(lot) for lot in sorted(self._pushes)]
        self._model.update([push for push, _ in pairs], step, self.step > step)
        met = {"event": "met", "step": self.step, "losses": [[x] for _, x in pairs]}
        self._note(met | {"places": [push.place for push, _ in pairs]})
