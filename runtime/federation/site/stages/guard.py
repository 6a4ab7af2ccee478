"""Validates a pipeline stage's traffic against the scheme that its site accepted.

The site accepts only the messages and the results of exchanges that its steps call for.
What it sends passes the same check, so nothing leaves that its user was not shown.
"""

from diamond.dsl.diagnostics.wording import shorten
from diamond.runtime.actors.job import NonFiniteLossError
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.stages.step import ACTIVATIONS
from diamond.runtime.federation.generation.protocol import DecodingRequest
from diamond.runtime.federation.messages.expectations import MAX_NUMBER
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.site.guard import GuardedLink
from diamond.runtime.federation.stages.spec import PipelineSpec


class StageGuard(GuardedLink[PipelineSpec]):
    """The `GuardedLink` of a site that trains one stage."""

    def _begin(self) -> None:
        super()._begin()
        self._allowance = self._spec.make_allowance(self._site)
        self._may_advance = True  # whether any step's forward passes are done here

    def send(self, message: Message) -> None:
        """Forwards a message, and ticks it off."""
        match message:
            case rounds.StageMessage(topic=topic):
                self._allowance.spend(message.header, message.layouts)
                if topic == ACTIVATIONS:
                    self._may_advance = not self._allowance.owes_activations
            case rounds.Contribute():
                self._allowance.spend_update(message.header, message.layouts)
            case rounds.Passed():
                self._may_advance = True
                self._passed_step = self._instruction.step + 1
            # The coordinator would drop a site that sent so large a number.
            case rounds.Done([loss]) if abs(loss) > MAX_NUMBER:
                step = self._passed_step
                raise NonFiniteLossError(f"the loss of step {step} is huge", step)
        super().send(message)

    def is_due(self, message: rounds.StageMessage) -> bool:
        """Returns whether a message's instruction has come, which it may overtake."""
        return self._allowance.is_due(message)

    def _check(self, message: Message) -> None:
        match message:
            case rounds.Train(given):
                self._check_state(given, has_arrays=bool(message.arrays))
                if given.catches_up:
                    self._instruction = given
                    self._end = given.step
                else:
                    self._check_step(given)
                self._awaited = (
                    rounds.Instruct,
                    rounds.StageMessage,
                    rounds.Results,
                    DecodingRequest,  # `generation/responder.py` checks these.
                )
                self._allowance.grant(message)
            case rounds.Regroup(given):
                self._check_group(given)
                is_due = self._spec.quorum and self._allowance.regroup(given)
                require(is_due, "an update that it has had, or out of turn")
            case rounds.StageMessage(sender):
                require(sender != self._site, "a message from this site itself")
                try:
                    self._allowance.spend(message.header, message.layouts)
                except ValueError:
                    refuse(f"the use of other {shorten(ascii(message.topic))}")
            case rounds.Results():
                is_due = self._allowance.answer() == message.layouts
                require(is_due, "the use of a mean of other shapes, or out of turn")
            case rounds.Rollback():
                require(self._end, "a rollback before its first step")

    def _check_state(self, given: rounds.Instruction, *, has_arrays: bool) -> None:
        """Refuses any state but one of the site's checkpoints, at a start."""
        if given.restores or given.catches_up:
            saved = (x.step for x in self._list_saved())
            require(given.step in (0, *saved), f"the state of step {given.step:,}")
        has_work = given.shard_ids or given.saves or given.evaluates or given.ends_run
        may_catch_up = self._spec.quorum and self._end is None and not has_work
        takes = has_arrays or given.receives_state
        is_foreign = takes or (given.catches_up and not may_catch_up)
        require(not is_foreign, "the use of a foreign model")
        require(not given.sends_state, "this site's uncompressed state")

    def _check_step(self, given: rounds.Instruction) -> None:
        """Refuses any step but the next, on the batch that is due."""
        step = given.step
        last = self._instruction
        require(self._may_advance, f"a jump to step {step:,}")
        # A team that has caught up joins the others anywhere in that round.
        is_plain = not (given.restores or given.saves or given.evaluates)
        if last.catches_up and self._end is not None and is_plain:
            steps = range(last.step, self._spec.find_round_end(last.step))
            self._end = step if step in steps else last.step
        # A round's batches are sent once, so they must stay as they are.
        rest = () if given.restores else last.shard_ids[1:]
        is_rest = given.shard_ids == (rest or given.shard_ids)
        require(is_rest or given.ends_run, "a step on other examples")
        self._check_round(given)
        if not given.ends_run:
            self._check_group(given)
        self._end = step + 1
        self._may_advance = False

    def _check_group(self, given: rounds.Instruction) -> None:
        """Refuses a group without this replica, or one that is below the quorum."""
        spec = self._spec
        group = given.group
        least = spec.quorum.members if spec.quorum else spec.num_replicas
        known = tuple(rank for rank in range(spec.num_replicas) if rank in group)
        is_member = spec.grid.locate(self._site).replica in group
        is_sound = group == known and is_member and len(group) >= least
        require(is_sound, "an exchange in another group")
