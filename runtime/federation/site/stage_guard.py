"""Checks the posts and the updates of a stage against the scheme that it accepted.

The site accepts only the posts and the results of exchanges that its steps call for.
What it sends passes the same check, so nothing leaves that its user was not shown.
"""

from diamond.dsl.diagnostics.wording import shorten
from diamond.runtime.actors.job import NonFiniteLossError
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.stages.step import ACTIVATIONS
from diamond.runtime.federation.expectations import MAX_NUMBER
from diamond.runtime.federation.protocol import refuse, require
from diamond.runtime.federation.site.guard import GuardedLink
from diamond.runtime.federation.stages.study import StageStudy


class StageGuard(GuardedLink[StageStudy]):
    """The `GuardedLink` of a site that trains one stage."""

    def _begin(self) -> None:
        super()._begin()
        self._allowance = self._study.make_allowance(self._site)
        self._may_advance = True  # whether any step's forward passes are done here

    def send(self, message: Message) -> None:
        """Forwards a message, and ticks it off."""
        match message:
            case rounds.Post(topic=topic):
                self._allowance.spend(message.header, message.layouts)
                if topic == ACTIVATIONS:
                    self._may_advance = not self._allowance.owes_activations
            case rounds.Contribute():
                self._allowance.spend_update(message.header, message.layouts)
            case rounds.Passed():
                self._may_advance, self._passed_step = True, self._instruction.step + 1
            # The coordinator would drop a site that sent so large a number.
            case rounds.Done([loss]) if abs(loss) > MAX_NUMBER:
                step = self._passed_step
                raise NonFiniteLossError(f"the loss of step {step} is huge", step)
        super().send(message)

    def _check(self, message: Message) -> None:
        match message:
            case rounds.Train(given):
                step = given.step
                require(self._may_advance, f"a jump to step {step:,}")
                if given.restores:
                    saved = (x for x, _ in self._list_saved())
                    require(step in (0, *saved), f"the state of step {step:,}")
                takes = message.arrays or given.receives_state or given.catches_up
                require(not takes, "the use of a foreign model")
                require(not given.sends_state, "this site's uncompressed state")
                # Site 0 sends a round's batches once, so they must stay as they are.
                rest = () if given.restores else self._instruction.shard_ids[1:]
                is_rest = given.shard_ids == (rest or given.shard_ids)
                require(is_rest or given.ends_run, "a step on other examples")
                self._check_round(given)
                self._end, self._may_advance = step + 1, False
                self._awaited = rounds.Train, rounds.Post, rounds.Results
                self._allowance.grant(message)
            case rounds.Post(sender):
                require(sender != self._site, "the use of its own post")
                try:
                    self._allowance.spend(message.header, message.layouts)
                except ValueError:
                    refuse(f"the use of other {shorten(ascii(message.topic))}")
            case rounds.Results():
                is_due = self._allowance.answer() == message.layouts
                require(is_due, "the use of a mean of other shapes, or out of turn")
            case rounds.Rollback():
                require(self._end, "a rollback before its first step")
