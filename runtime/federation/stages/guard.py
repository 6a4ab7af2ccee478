"""Checks every message that reaches a stage against the scheme that its site accepted.

The site takes the scheme's steps in order, evaluates only when that is due, and accepts
only the posts and the results of exchanges that those steps call for. What it sends
passes the same check, so nothing leaves that its user was not shown.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from diamond.dsl.diagnostics.wording import shorten
from diamond.runtime.actors.job import NonFiniteLossError
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import NonFinite, Ready
from diamond.runtime.actors.rounds.protocol import (
    Contribute,
    Done,
    Results,
    Rollback,
    Train,
)
from diamond.runtime.actors.stages.protocol import Post
from diamond.runtime.actors.stages.step import ACTIVATIONS
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.federation import protocol
from diamond.runtime.federation.expectations import MAX_NUMBER, shorten_saved
from diamond.runtime.federation.protocol import refuse, require
from diamond.runtime.federation.site.guard import FinishedError
from diamond.runtime.federation.stages.exchanges import ExchangeAllowance
from diamond.runtime.federation.stages.posts import Allowance
from diamond.runtime.federation.stages.study import StageStudy


class StageGuard:
    """A `Link` whose `receive` raises `PolicyError` in place of a wrong message.

    Args:
        link: The connection.
        study: The study that the site has agreed to train.
        site: The site's index.
        list_saved: Returns `[step, history]` for each of the site's checkpoints.

    Attributes:
        history: The coordinator's random name for the latest start of training. The
            site stores it in its checkpoints.
    """

    def __init__(
        self,
        link: Link,
        study: StageStudy,
        site: int,
        list_saved: Callable[[], list[list[Any]]],
    ) -> None:
        self._link, self._study, self._site = link, study, site
        self._list_saved, self.history = list_saved, ""
        self._begin()

    def _begin(self) -> None:
        """Forgets all that was due, since training starts anew."""
        study, site = self._study, self._site
        self._allowance = Allowance(study.timetable, site, study.num_replicas)
        self._updates = ExchangeAllowance(study.get_exchanges(site % study.num_stages))
        self._step: int | None = None  # It is None until training starts.
        self._may_advance = False  # whether the step's forward passes are done here

    def send(self, message: Message) -> None:
        """Forwards a message in the form that a site sends, and notes what is due."""
        study = self._study
        match message:
            case Ready():
                self._begin()
                saved = shorten_saved(self._list_saved())
                message = protocol.SiteReady(
                    saved, study.digest, study.start_sketch, []
                )
            case Post(topic=topic):
                self._allowance.spend(message.header, message.layouts)
                if topic == ACTIVATIONS:
                    self._may_advance = not self._allowance.owes_activations
            case Contribute():
                self._updates.spend(message.header, message.layouts)
            case Done([loss]):
                # The coordinator would drop a site that sent so large a number.
                if abs(loss) > MAX_NUMBER:
                    step = (self._step or 0) + 1
                    raise NonFiniteLossError(f"the loss of step {step} is huge", step)
                self._may_advance, message = True, protocol.SiteDone(loss=loss)
            # The error's text names arrays and values, so it stays at the site.
            case NonFinite():
                message = replace(message, reason=None)
        self._link.send(message)

    def receive(self) -> Message:
        """Returns the next message, or raises `FinishedError` or `PolicyError`."""
        message = self._link.receive()
        match message:
            case protocol.Finish():
                raise FinishedError(message)
            case Train():
                self._check_instruction(message)
            case Post(sender) if sender != self._site:
                try:
                    self._allowance.spend(message.header, message.layouts)
                except ValueError:
                    refuse(f"the use of other {shorten(ascii(message.topic))}")
            case Results():
                is_due = self._updates.answer() == message.layouts
                require(is_due, "the use of a mean of other shapes, or out of turn")
            case Rollback() if self._step is not None:
                pass
            case _:
                refuse(f"{shorten(ascii(message.kind))} out of turn")
        return message

    def _check_instruction(self, message: Train) -> None:
        """Refuses a step that is not the scheme's next, or an evaluation not due."""
        study, given = self._study, message.instruction
        step, batches = given.step, given.shard_ids
        if self._step is None:
            is_saved = step in (0, *(saved for saved, _ in self._list_saved()))
            require(given.restores and is_saved, f"the state of step {step:,}")
        else:
            is_next = self._may_advance and step == self._step + 1
            require(is_next and not given.restores, f"a jump to step {step:,}")
        if not given.ends_run:
            # If the scheme skips batches that gave a NaN or an infinity, later batches
            # replace them, and the site cannot predict which.
            count, replica = study.num_replicas, self._site // study.num_stages
            batch, shard = divmod(batches[0], count) if len(batches) == 1 else (-1, -1)
            is_next = batch == step or (study.skips_batches and batch > step)
            is_due = step < study.num_steps and is_next and shard == replica
            require(is_due, "a step on other examples")
            # A restored state may be evaluated too, as a loss may have cut that short.
            is_due = study.is_evaluated(step)
            require(is_due or not given.evaluates, f"an evaluation at step {step:,}")
        require(not message.arrays, "the use of a foreign model")
        self.history = shorten(str(message.history))
        self._step, self._may_advance = step, False
        self._allowance.grant(given)
        self._updates.grant(given)
