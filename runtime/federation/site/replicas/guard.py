"""Validates the coordinator's requests to a replica for its state or a new group.

`site/guard.py` says why a site refuses whatever its scheme does not call for.
"""

from functools import cache

from diamond.dsl.vocabulary import NoCompression, Quorum
from diamond.dsl.vocabulary.queries.members import find_outer_replicas
from diamond.runtime.actors.check import find_group_problem
from diamond.runtime.actors.job import NonFiniteLossError
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.rounds.protocol import AdoptState, Instruction, Train
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.federation.messages.expectations import check_finite
from diamond.runtime.federation.messages.protocol import require
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.site.guard import GuardedLink


class ReplicaGuard(GuardedLink[ReplicaSpec]):
    """The `GuardedLink` of a site that trains the whole model."""

    def _begin(self) -> None:
        super()._begin()
        scheme = self._spec.session.scheme
        self._allows_replicas = all(
            not policy.compression or NoCompression() in policy.compression
            for policy in self._policies
        )
        self._has_quorum = isinstance(find_outer_replicas(scheme).redundancy, Quorum)
        self._find_problem = cache(lambda size: find_group_problem(scheme, size))
        self._has_sent_replica = False

    def send(self, message: Message) -> None:
        """Forwards a message, and notes the replies that are due."""
        is_update = isinstance(message, rounds.Contribute | rounds.Done)
        if self._spec.skips_batches or (is_update and self._spec.allows_repeats):
            self._check_finite(message)
        if isinstance(message, rounds.Contribute):
            self._awaited = rounds.Results, rounds.Regroup
        elif isinstance(message, rounds.Done):
            self._awaited = (Train,)
            self._has_sent_replica = bool(message.arrays)
        super().send(message)

    def _check_finite(self, message: Message) -> None:
        """Raises `NonFiniteError` for a message with a NaN, infinity or huge number.

        The coordinator would drop a site that sent it. The error makes the site ask for
        a rollback instead.
        """
        try:
            check_finite(message)
        except ValueError as error:
            if self._end and isinstance(message, rounds.Contribute | rounds.Done):
                raise NonFiniteLossError(str(error), self._end) from None
            raise NonFiniteError(str(error), self._instruction.step) from None

    def _check(self, message: Message) -> None:
        # Results need no check, as `PiecewiseLink` has compared their shapes.
        match message:
            case Train():
                self._check_train(message)
            case rounds.Regroup():
                self._check_regroup(message)
            case AdoptState(arrays):
                step = self._instruction.clock
                is_whole = message.layouts == self._spec.list_common_layouts(step)
                # The first array is the state's step. With a false step, the site could
                # be made to exchange early, after fewer examples than agreed.
                is_current = is_whole and arrays[0] == step
                require(is_current, "the adoption of a foreign state")
                self._awaited = (Train,)

    def _read(self, message: rounds.Instruct) -> Instruction:
        """Returns a message's instruction, once its rank and group are checked."""
        instruction = message.instruction
        if not instruction.ends_run:
            group = instruction.group
            ranks = range(self._spec.num_sites)
            require(instruction.rank == self._site, "the work of another site")
            is_group = list(group) == [rank for rank in ranks if rank in group]
            require(
                is_group and self._site in group and not self._find_problem(len(group)),
                "an exchange with an impossible group",
            )
        return instruction

    def _check_train(self, message: Train) -> None:
        """Refuses a round that is not the scheme's next, or that asks for too much."""
        spec = self._spec
        given = self._read(message)
        step = given.clock
        require(
            # A round normally begins right after an exchange. A round that restores a
            # checkpoint need not, because a run may have ended between two exchanges,
            # and resumes there if it is given more steps.
            given.step == step and (spec.is_round_end(step) or given.restores),
            f"a round that begins between two exchanges, at step {step:,}",
        )
        if given.receives_state or given.catches_up:
            duties = given.sends_state, given.evaluates, given.saves, given.ends_run
            require(
                not any(duties) and not given.restores,
                "a report on a state that it has supplied",
            )
        elif not given.restores:  # The state that it has waited for must have come.
            require(AdoptState not in self._awaited, f"a jump to step {step:,}")
        end = self._end = self._check_round(given)
        if given.sends_state:
            is_common = spec.sites_agree(step)
            require(
                is_common or self._allows_replicas, "this site's uncompressed state"
            )
        if given.sends_replica:
            require(
                given.shard_ids and spec.needs_mean(end) and self._allows_replicas,
                "this site's uncompressed parameters",
            )
        if message.arrays:
            is_mean = message.layouts == spec.replica_layouts
            require(is_mean and self._has_sent_replica, "the use of a foreign model")
        self._has_sent_replica = False
        # A site that waits for another site's state may get a new instruction instead,
        # if that other site is lost.
        self._awaited = (AdoptState, Train) if given.receives_state else (Train,)

    def _check_regroup(self, message: rounds.Regroup) -> None:
        """Refuses to contribute again, except to this exchange or to a later one."""
        spec = self._spec
        given = self._read(message)
        assert self._end is not None
        end = given.clock + 1
        # Under a quorum, the others may have gone on without this site, which then
        # contributes to a later exchange.
        is_later = self._has_quorum and self._end < end <= spec.num_steps
        require(
            not given.ends_run
            and (end == self._end or is_later)
            and spec.ends_round(given.clock),
            f"an exchange at step {end:,}",
        )
        if given.sends_replica:
            is_due = spec.needs_mean(end) and self._allows_replicas
            require(is_due, "this site's uncompressed parameters")
        self._instruction = given
        self._end = end
