"""Checks every instruction of the coordinator against the scheme that a site accepted.

The site's policy was checked against the scheme, so it protects the site only as long
as the run follows that scheme. The site therefore refuses whatever the scheme does not
call for: other examples, a shorter round, an extra evaluation, or an unscheduled
request for its parameters or its training state. Each of these could reveal more about
its data than the agreed updates do.

This file has what holds for every site. `replicas/guard.py` adds the rules for states
and groups, and `stages/guard.py` those for the messages between stages.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from statistics import fmean

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import NonFinite, Ready
from diamond.runtime.actors.rounds.protocol import (
    Done,
    Instruct,
    Instruction,
    Rollback,
    Train,
)
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import MAX_NUMBER, shorten_saved
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.spec.run_spec import RunSpec

MAX_METRIC_NAMES_LENGTH = 2**16  # This limits all names of an evaluation together.


class FinishedError(Exception):
    """The run has ended with `finish`, while this site was late or waiting."""

    def __init__(self, finish: protocol.Finish) -> None:
        super().__init__()
        self.finish = finish


def receive_answer(link: Link) -> protocol.Gathered:
    """Returns the answer to a site's question, or raises `PolicyError`."""
    if not isinstance(answer := link.receive(), protocol.Gathered):
        refuse("an early start")
    return answer


class GuardedLink[SpecT: RunSpec](ABC):
    """A `Link` whose `receive` raises `PolicyError` in place of a wrong instruction.

    Args:
        link: The connection.
        spec: The spec that the site has agreed to train.
        site: The site's index.
        list_saved: Returns the site's checkpoints.
        policies: The site's policies, which `spec` satisfies.
        norms: The keys of `Done.metrics` that the site has agreed to send.
        lacks_device: Whether to report that the scheme names another device.

    Attributes:
        history: The coordinator's random name for the latest start of training, as the
            latest instruction gave it. The site stores it in its checkpoints.
    """

    def __init__(
        self,
        link: Link,
        spec: SpecT,
        site: int,
        list_saved: Callable[[], list[CheckpointId]],
        policies: Sequence[Policy] = (),
        norms: Collection[str] = (),
        *,
        lacks_device: bool = False,
    ) -> None:
        self._link = link
        self._spec = spec
        self._site = site
        self._list_saved = list_saved
        self._policies = policies
        self._norms = norms
        self._lacks_device = lacks_device
        self.history = ""
        self._instruction = Instruction()
        self._begin()

    def _begin(self) -> None:
        """Forgets all that was due, since training starts anew."""
        # This is the step that the latest instruction leads to, if there has been one.
        self._end: int | None = None
        self._awaited: tuple[type[Message], ...] = (Train,)  # the possible replies

    def send(self, message: Message) -> None:
        """Forwards a message without its private parts."""
        spec = self._spec
        match message:
            # The error's text could reveal data, so it stays at the site.
            case NonFinite():
                message = replace(message, reason=None)
            case Ready():
                self._begin()
                message = protocol.SiteReady(
                    saved=shorten_saved(self._list_saved()),
                    digest=spec.digest,
                    start=spec.start_sketch,
                    held=[],
                    base=spec.base_digests,
                    code=spec.session.probed_code_digests or None,
                    lacks_device=self._lacks_device or None,
                )
            case Done(losses, converged, replica, metrics):
                # Only the round's means leave. The loss of a single step depends on
                # fewer examples than the round's update, and so would reveal more about
                # each.
                loss = fmean(losses) if losses else None
                names = (name for name in metrics if name in self._norms)
                means = {n: min(fmean(metrics[n]), MAX_NUMBER) for n in names}
                message = protocol.SiteDone(
                    converged, replica, means or None, loss=loss
                )
        self._link.send(message)

    def receive(self) -> Message:
        """Returns the next message, or raises `FinishedError` or `PolicyError`."""
        message = self._link.receive()
        if isinstance(message, protocol.Finish):
            raise FinishedError(message)
        if not isinstance(message, (Rollback, *self._awaited)):
            refuse(f"{shorten(ascii(message.kind))} out of turn")
        if isinstance(message, Instruct):
            self.history = shorten(str(message.history))
            # These names reach a terminal, which escape codes could rewrite.
            names = "".join(message.evaluation or ())
            is_text = names.isprintable() and len(names) <= MAX_METRIC_NAMES_LENGTH
            require(is_text, "the display of malformed metrics")
        self._check(message)
        return message

    @abstractmethod
    def _check(self, message: Message) -> None:
        """Refuses an awaited kind of message that is wrong, and notes what is due."""

    def _check_round(self, given: Instruction) -> int:
        """Refuses steps or an evaluation that are not due. Returns the round's end."""
        spec = self._spec
        step = given.step
        if given.restores:
            require(self._end is None, "a checkpoint without a rollback")
        elif not (given.receives_state or given.catches_up):
            require(step == self._end, f"a jump to step {step:,}")
        # A round has to have its full length. With a shorter or empty round, the
        # coordinator could hand the site a crafted state, and have it evaluate or send
        # that state with little or no training in between. The answer could then reveal
        # more about the site's data than an agreed update does.
        end = step if given.ends_run else spec.find_round_end(step)
        batches: Sequence[int] = range(step, end)
        # If the scheme skips batches that gave a NaN or an infinity, later batches
        # replace them. The site cannot predict which, so it only requires the right
        # number of distinct batches, in ascending order.
        if spec.skips_batches:
            asked = sorted({shard // spec.num_replicas for shard in given.shard_ids})
            asked = [batch for batch in asked if batch >= step]
            batches = asked if len(asked) == len(batches) else batches
        rank = spec.grid.locate(self._site).replica
        shard_ids = (batch * spec.num_replicas + rank for batch in batches)
        require(
            given.shard_ids == tuple(shard_ids) and (given.shard_ids or given.ends_run),
            "a round of another length, or on other examples",
        )

        if given.evaluates:
            is_due = spec.is_evaluated(step, given.ends_run)
            require(is_due, f"an evaluation at step {step:,}")
        self._instruction = given
        return end
