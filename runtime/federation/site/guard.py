"""Checks every instruction of the coordinator against the scheme that a site accepted.

The site's policy was checked against the scheme, so it protects the site only as long
as the run follows that scheme. The site therefore refuses whatever the scheme does not
call for: other examples, a shorter round, an extra evaluation, or an unscheduled
request for its parameters or its training state. Each of these could reveal more about
its data than the agreed updates do.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from statistics import fmean

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary import NoCompression, Policy, Quorum
from diamond.dsl.vocabulary.queries.members import find_outer_replicas
from diamond.runtime.actors.check import find_group_problem
from diamond.runtime.actors.job import NonFiniteLossError
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import NonFinite, Ready
from diamond.runtime.actors.rounds.protocol import (
    AdoptState,
    Contribute,
    Done,
    Instruct,
    Instruction,
    Regroup,
    Results,
    Rollback,
    Train,
)
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.federation import protocol
from diamond.runtime.federation.expectations import check_finite
from diamond.runtime.federation.protocol import refuse, require
from diamond.runtime.federation.study import Study
from diamond.runtime.training.skipped_batches import NonFiniteError


class FinishedError(Exception):
    """The run has ended while this site was late or waiting.

    The only argument is the coordinator's Finish message.
    """


def receive_answer(link: Link) -> protocol.Gathered:
    """Returns the answer to a site's question, or raises `PolicyError`."""
    if not isinstance(answer := link.receive(), protocol.Gathered):
        refuse("an early start")
    return answer


class GuardedLink:
    """A `Link` whose `receive` raises `PolicyError` in place of a wrong instruction.

    Args:
        link: The connection.
        study: The study that the site has agreed to train.
        site: The site's index.
        policies: The site's policies, which `study` satisfies.

    Attributes:
        history: The coordinator's random name for the latest start of training, as the
            latest instruction gave it. The site stores it in its checkpoints.
    """

    def __init__(
        self, link: Link, study: Study, site: int, policies: Sequence[Policy]
    ) -> None:
        self._link, self._study, self._site = link, study, site
        scheme = study.session.scheme
        self._allows_replicas = all(
            not policy.compression or NoCompression() in policy.compression
            for policy in policies
        )
        self._has_quorum = isinstance(find_outer_replicas(scheme).redundancy, Quorum)
        self._find_problem = cache(lambda size: find_group_problem(scheme, size))
        self.history = ""
        self._instruction = Instruction()
        # This is the step at which the current round ends, or None before the first
        # round.
        self._end: int | None = None
        self._awaited: tuple[type[Message], ...] = (Train,)  # the possible replies
        self._has_sent_replica = False

    def send(self, message: Message) -> None:
        """Forwards a message without its private parts, and notes the replies due."""
        if self._study.skips_batches:
            self._check_finite(message)
        match message:
            # The error's text could reveal data, so it stays at the site.
            case NonFinite():
                message = replace(message, reason=None)
            case Ready():
                self._awaited, self._end, self._has_sent_replica = (Train,), None, False
            case Contribute():
                self._awaited = Results, Regroup
            case Done(losses, converged, replica):
                self._awaited, self._has_sent_replica = (Train,), bool(replica)
                # Only the round's mean loss leaves. The loss of a single step depends
                # on fewer examples than the round's update, and so would reveal more
                # about each.
                loss = fmean(losses) if losses else None
                message = protocol.SiteDone(converged, replica, loss=loss)
        self._link.send(message)

    def _check_finite(self, message: Message) -> None:
        """Raises `NonFiniteError` for a message with a NaN, infinity or huge number.

        The coordinator would drop a site that sent it. The error makes the site ask for
        a rollback instead.
        """
        try:
            check_finite(message)
        except ValueError as error:
            if self._end and isinstance(message, Contribute | Done):
                raise NonFiniteLossError(str(error), self._end) from None
            raise NonFiniteError(str(error), self._instruction.step) from None

    def receive(self) -> Message:
        """Returns the next message, or raises `FinishedError` or `PolicyError`."""
        message = self._link.receive()
        if isinstance(message, protocol.Finish):
            raise FinishedError(message)
        if not isinstance(message, (Rollback, *self._awaited)):
            refuse(f"{shorten(ascii(message.kind))} out of turn")
        # Results need no check, as `PiecewiseLink` has compared their shapes.
        match message:
            case Train():
                self._check_round(message)
            case Regroup():
                self._check_regroup(message)
            case AdoptState(arrays):
                step = self._instruction.clock
                is_whole = message.layouts == self._study.list_common_layouts(step)
                # The first array is the state's step. With a false step, the site could
                # be made to exchange early, after fewer examples than agreed.
                is_current = is_whole and arrays[0] == step
                require(is_current, "the adoption of a foreign state")
                self._awaited = (Train,)
        return message

    def _read(self, message: Instruct) -> Instruction:
        """Returns a message's instruction, once its rank and group are checked."""
        instruction = message.instruction
        self.history = shorten(str(message.history))
        if not instruction.ends_run:
            group, ranks = instruction.group, range(self._study.num_sites)
            require(instruction.rank == self._site, "the work of another site")
            is_group = list(group) == [rank for rank in ranks if rank in group]
            require(
                is_group and self._site in group and not self._find_problem(len(group)),
                "an exchange with an impossible group",
            )
        return instruction

    def _check_round(self, message: Train) -> None:
        """Refuses a round that is not the scheme's next, or that asks for too much."""
        study, given = self._study, self._read(message)
        step = given.clock
        has_state = self._end is not None and AdoptState not in self._awaited
        require(
            # A round normally begins right after an exchange. A round that restores a
            # checkpoint need not, because a run may have ended between two exchanges,
            # and resumes there if it is given more steps.
            given.step == step and (study.is_round_end(step) or given.restores),
            f"a round that begins between two exchanges, at step {step:,}",
        )
        if given.receives_state or given.catches_up:
            duties = given.sends_state, given.evaluates, given.saves, given.ends_run
            require(
                not any(duties) and not given.restores,
                "a report on a state that it has supplied",
            )
        elif given.restores:
            require(self._end is None, "a checkpoint without a rollback")
        else:
            require(has_state and step == self._end, f"a jump to step {step:,}")
        # A round has to have its full length. With a shorter or empty round, the
        # coordinator could hand the site a crafted state, and have it evaluate or send
        # that state with little or no training in between. The answer could then reveal
        # more about the site's data than an agreed update does.
        end = step if given.ends_run else study.find_round_end(step)
        batches: Sequence[int] = range(step, end)
        # If the scheme skips batches that gave a NaN or an infinity, later batches
        # replace them. The site cannot predict which, so it only requires the right
        # number of distinct batches, in ascending order.
        if study.skips_batches:
            asked = sorted({shard // study.num_sites for shard in given.shard_ids})
            batches = asked if len(asked) == len(batches) else batches
        shard_ids = (batch * study.num_sites + self._site for batch in batches)
        require(
            given.shard_ids == tuple(shard_ids) and (given.shard_ids or given.ends_run),
            "a round of another length, or on other examples",
        )

        if given.evaluates:
            is_due = study.is_evaluated(step, given.ends_run)
            require(is_due, f"an evaluation at step {step:,}")
        if given.sends_state:
            is_common = study.sites_agree(step)
            require(
                is_common or self._allows_replicas, "this site's uncompressed state"
            )
        if given.sends_replica:
            require(
                given.shard_ids and study.needs_mean(end) and self._allows_replicas,
                "this site's uncompressed parameters",
            )
        if message.arrays:
            is_mean = message.layouts == study.replica_layouts
            require(is_mean and self._has_sent_replica, "the use of a foreign model")
        self._instruction, self._end = given, end
        self._has_sent_replica = False
        # A site that waits for another site's state may get a new instruction instead,
        # if that other site is lost.
        self._awaited = (AdoptState, Train) if given.receives_state else (Train,)

    def _check_regroup(self, message: Regroup) -> None:
        """Refuses to contribute again, except to this exchange or to a later one."""
        study, given = self._study, self._read(message)
        assert self._end is not None
        end = given.clock + 1
        # Under a quorum, the others may have gone on without this site, which then
        # contributes to a later exchange.
        is_later = self._has_quorum and self._end < end <= study.num_steps
        require(
            not given.ends_run
            and (end == self._end or is_later)
            and study.has_exchange(given.clock),
            f"an exchange at step {end:,}",
        )
        if given.sends_replica:
            is_due = study.needs_mean(end) and self._allows_replicas
            require(is_due, "this site's uncompressed parameters")
        self._instruction, self._end = given, end
