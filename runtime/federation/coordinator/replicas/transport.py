"""Relays the exchanges between data-parallel sites through the coordinator.

This transport relays the pieces of the exchanges, and adds up the sites' evaluations.
It also logs the *means*, the results of an exchange that all sites get alike, from
which a returning site can catch up.
"""

import itertools
import math
from collections import deque
from dataclasses import dataclass, field, replace

from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Saved
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.coordinator.replicas.evaluations import OpenEvaluations
from diamond.runtime.federation.coordinator.replicas.mean_log import MeanLog, Position
from diamond.runtime.federation.coordinator.transport import (
    Member,
    SiteTransport,
    TransportSettings,
)
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import EXPECT_READY, Expected
from diamond.runtime.federation.messages.site_connection import (
    SiteConnection,
    list_holdings,
)
from diamond.runtime.federation.replicas.drift import have_drifted
from diamond.runtime.federation.replicas.expectations import RoundExpectations
from diamond.runtime.federation.replicas.pieces import Pieces
from diamond.runtime.federation.replicas.relay import Relay
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.spec.robust import describe_few_holders
from diamond.runtime.federation.state.record_backup import BackupSource
from diamond.runtime.federation.state.saved_work import Loss


@dataclass
class Replica(Member):
    """A site that is ready, with its progress through an exchange."""

    # This is the instruction under which the site sends its part of the exchange. It
    # equals `instruction`, unless the group of exchanging sites has changed during the
    # round and a Regroup message has brought a new one.
    attempt: Instruction = field(default_factory=Instruction)
    # A batch is here a set of collective operations, such as all-reduces, whose inputs
    # a site uploads together. These batches are still to come in this round.
    batches: deque[Pieces] = field(default_factory=deque)
    evaluates_at: int | None = None
    has_trained: bool = False  # whether it has finished a round
    # While the site catches up, this is the state that it has reached.
    position: Position | None = None
    # These are the step at which `attempt` ends, and all the batches of its exchange.
    end_step: int = 0
    all_batches: list[Pieces] = field(default_factory=list)
    # These are the means of the batches that were answered so far.
    means: list[Array] = field(default_factory=list)


class ReplicaTransport(SiteTransport[ReplicaSpec, Replica]):
    """The `SiteTransport` of sites that each train the whole model."""

    _shares_states = True  # A site that lacks a state can get it from the others.

    def __init__(
        self,
        *,
        spec: ReplicaSpec,
        gateway: SiteGateway,
        controller: RunController,
        backups: BackupSource,
        settings: TransportSettings,
    ) -> None:
        super().__init__(
            spec=spec,
            gateway=gateway,
            controller=controller,
            backups=backups,
            settings=settings,
        )
        self._expectations = RoundExpectations(spec)
        self._relay = Relay(gateway.run_dir)
        self._means = MeanLog(spec, self._note)
        self._evaluations = OpenEvaluations(spec, settings.min_sites)
        # This has the first site that was evaluated at each step, and its sketch.
        self._first_sketches: dict[int, tuple[int, list[float]]] = {}
        self._savers = set[int]()  # These sites have reported the latest checkpoint.

    @staticmethod
    def trace_exchanges(spec: ReplicaSpec, min_sites: int) -> None:
        """Prepares for the loss of a site, if the others could go on."""
        if min_sites < spec.num_sites:
            _trace_loss_of_one(spec)

    def find_start(self) -> tuple[int, int]:
        """Chooses the newest recorded checkpoint that enough ready sites have.

        One site is enough, or several under a robust mean. If there is no such
        checkpoint, it is the newest recorded one, and the run waits for its holders.
        """
        held = self._list_held(self._config.num_witnesses)
        step = held[-1].step if held else self._record.saved_step
        return step, step

    def _list_held(self, enough: int | None = None) -> list[CheckpointId]:
        """Returns the recorded checkpoints that `enough` sites have, or all of them."""
        held = [site.connection.saved or [] for site in self._members.values()]
        saved = self._record.list_checkpoints()
        count = enough or len(held)
        return [
            checkpoint
            for checkpoint in saved
            if sum(checkpoint in x for x in held) >= count
        ]

    def _note_saved(self, site: Replica) -> bool:
        """Records a site's checkpoint, and returns whether to log it as an event.

        All sites save the same step, and only the first report counts.
        """
        given = site.instruction
        history = site.history
        # The site has started from this checkpoint, so the record has it.
        if given.restores:
            self._gateway.saved_work.note_holders([site.connection.site])
            return True
        is_new = all(
            x.step < given.step or x.history != history for x in self._record.saved
        )
        if is_new := is_new and history == self._history:
            self._savers = {site.connection.site}
            self._record_checkpoint(
                given.step, history, given.best_step, is_whole=self._num_needed == 1
            )
        elif self._record.saved[-1:] == [CheckpointId(given.step, history)]:
            self._savers.add(site.connection.site)
            is_whole = len(self._savers) >= self._num_needed
            if is_whole and self._record.ordered_step == given.step:
                self._record.ordered_step = 0
                self._save_record()
        return is_new

    @property
    def _num_needed(self) -> int:
        """The number of sites that must have a checkpoint for a start from it."""
        if self._shares_states:
            return self._config.num_witnesses
        return self._spec.num_sites

    def _warn_if_unevaluated(self, step: int) -> None:
        """Stays silent while a site still evaluates the step."""
        if all(site.evaluates_at != step for site in self._members.values()):
            super()._warn_if_unevaluated(step)

    def find_holders(self, ready: list[int], step: int) -> list[int]:
        """Returns the members that can restore `step`, and begins a new history."""
        if loss := self._find_unaccepted_loss(step):
            advice = self._gateway.saved_work.advise(
                loss, counts_invitations=self._shares_states
            )
            self._note(
                f"waiting for site {self._label(*loss.sites)} to bring the checkpoint "
                f"of step {loss.step:,}: {advice}"
            )
            return []
        ready = super().find_holders(ready, step)
        self._first_sketches.clear()
        self._means.begin(step, self._history, self._record.find_history(step))
        for site in self._members.values():
            site.position = None
        if step == 0:
            num_required = min(self._gateway.num_to_start, self.count_awaited())
            if len(ready) < num_required:
                return []
            self._go_back(None)
            return ready
        checkpoint = CheckpointId(step, self._record.find_history(step))
        holders = [
            m for m in ready if checkpoint in (self._members[m].connection.saved or [])
        ]
        needed = self._config.num_witnesses
        if 0 < len(holders) < needed:
            self._note(describe_few_holders(step, len(holders), needed))
        if not holders:
            advice = self._record.advise_on_missing(
                "if all have lost it, start anew in another directory with --out"
            )
            self._note(
                f"waiting for a site that has the checkpoint of step {step:,}; {advice}"
            )
        if len(holders) >= needed:
            self._go_back(checkpoint)
        return holders

    def _go_back(self, checkpoint: CheckpointId | None) -> None:
        """Forgets the checkpoints after a start, which the sites will delete."""
        step = checkpoint.step if checkpoint else 0
        if (last := self._record.saved_step) > step:
            warning = (
                f"too few sites have step {last:,}, so they start at step {step:,}"
            )
            self._note(as_warning(warning))
        self._record.go_back(checkpoint)

    def _find_unaccepted_loss(self, step: int) -> Loss | None:
        """Returns a loss that forbids a start from `step`, if there is one."""
        return self._gateway.saved_work.find_unaccepted_loss(
            step,
            list_holdings(site.connection for site in self._members.values()),
            [range(self._spec.num_sites)],
            num_needed=self._num_needed,
            counts_invitations=self._shares_states,
        )

    def can_catch_up(self, member: int) -> bool:
        """Returns whether the means bring a ready member up to date."""
        return self._means.reaches(self._members[member].position)

    def send(self, member: int, message: Message) -> None:
        """Queues a message, and accepts the answers that it calls for."""
        if (site := self._members.get(member)) is None:
            return
        owed = site.connection.owed
        if isinstance(message, rounds.Results):
            if site.attempt.rank == site.attempt.group[0]:
                self._record_means(member, site)
            message = self._relay.confirm(member)
        # A new message to a site normally ends its upload, so the relay stops waiting
        # for its pieces. AdoptState is the exception: it only supplies the state for a
        # round that was already ordered, and the pieces of that round are still to
        # come.
        if not isinstance(message, rounds.AdoptState):
            self._relay.forget(member)
        if isinstance(message, rounds.Instruct):
            message = self._instruct(member, site, message)
        elif isinstance(message, rounds.Results):
            owed.expect(self._open_next_batch(member, site))
        elif isinstance(message, rounds.Rollback):
            # The logged means belong to steps that are now undone, so no site may catch
            # up by them. Restarting the log beyond the run's last step puts it out of
            # every site's reach.
            if site.history == self._history:
                self._means.forget(self._spec.num_steps + 1)
            self._members[member] = Replica(site.connection)
            owed.expect([EXPECT_READY])
        awaits_state = (
            isinstance(message, rounds.Train) and site.instruction.receives_state
        )
        self._members[member].asked_at = math.inf if awaits_state else self.now()
        self._transmit(site.connection, message)

    def _instruct(
        self, member: int, site: Replica, message: rounds.Instruct
    ) -> rounds.Instruct:
        """Revises an instruction for a site, and notes the answers that are due."""
        message = self._revise(site, message)
        given = message.instruction
        reports = []
        end: int | None = given.clock + 1  # the step at which the round ends, if any
        if isinstance(message, rounds.Train):
            end = given.clock + len(given.shard_ids) if given.shard_ids else None
        needs_mean = end is not None and self._spec.needs_mean(end)
        instruction = replace(given, sends_replica=needs_mean)
        if isinstance(message, rounds.Train):
            if given.catches_up:
                self._send_catch_up(site, reports=False)
            elif given.rank in given.newcomers:
                self._means.explain_transfer(self._label(given.rank))
            if given.sends_state:
                # If the state's receiver is lost, and the run goes back to the same
                # checkpoint, this site need not upload the state again.
                self._gateway.server.expect(
                    connection=site.connection.number,
                    kind=rounds.ShareState.kind,
                    name=f"state-{site.connection.site}",
                )
            site.position = None
            site.instruction = instruction
            site.evaluates_at = instruction.step if instruction.evaluates else None
            reports = self._expectations.list_reports(instruction)
        site.attempt = instruction
        if not instruction.ends_run:
            step = None if end is None else end - 1
            batches = self._expectations.list_batches(step, instruction.group)
            site.batches = deque(batches)
            site.all_batches = batches
            site.end_step = end or 0
            site.means = []
            reports += self._open_next_batch(member, site)
        site.connection.owed.expect(reports)
        if self._spec.session.scheme.train.privacy:
            site.connection.owed.allow(Expected(protocol.Leave.kind))
        return replace(message, instruction=instruction)

    def _record_means(self, member: int, site: Replica) -> None:
        """Collects a batch's means, and logs them all after the exchange's last batch.

        All sites get the same means, so this is called only for the first site of the
        group that exchanges.
        """
        site.means += self._relay.read_means(member)
        if site.batches:
            return
        end = site.end_step
        group = site.attempt.group
        dealt = (
            m.instruction for m in self._members.values() if m.connection.site in group
        )
        if any(given.clock + len(given.shard_ids) == end for given in dealt):
            self._means.add(end, site.all_batches, group, site.means)
        else:
            # Normally some site in an exchange has trained the very round that the
            # exchange ends. Here every site in it is a straggler, whose contribution
            # stems from an earlier round. The run goes on from the state of such a
            # site, which cannot be derived from the logged means, so they are dropped.
            self._means.forget(end)

    def _send_catch_up(self, site: Replica, *, reports: bool) -> None:
        assert site.position is not None
        for message in self._means.make_catch_up(site.position, reports=reports):
            self._transmit(site.connection, message)

    def _open_next_batch(self, member: int, site: Replica) -> list[Expected]:
        """Returns the pieces that a site owes next, or else the end of its round."""
        if not site.batches:
            return [self._expectations.expect_done(site.attempt)]
        pieces = site.batches.popleft()
        self._relay.expect(member, pieces, site.attempt, is_last=not site.batches)
        is_first = site.attempt.rank == site.attempt.group[0]
        if is_first and self._means.accepts(site.all_batches):
            self._relay.watch(member)
        return [Expected(protocol.Piece.kind, {}, layouts) for layouts in pieces.sent]

    def _follow_up(self, member: int) -> None:
        """Reports the evaluations that a site's message, or its loss, has completed."""
        if member not in self._members:
            self._relay.forget(member)
        awaited = [site.evaluates_at for site in self._members.values()]
        self._deliveries += ((member, x) for x in self._evaluations.close(awaited))
        super()._follow_up(member)

    def _watch_sites(self) -> None:
        """Shortens the timeout of a silent site for which enough others are waiting.

        This applies only if the site can later catch up from the means, which makes its
        loss cheap.
        """
        training = [site for site in self._members.values() if site.is_training]
        awaited = [site for site in training if site.connection.owed]
        are_enough = len(training) - len(awaited) >= self._min_sites
        for site in awaited:
            given = site.instruction
            connection = site.connection.number
            is_usual = not (given.sends_replica or given.sends_state or given.ends_run)
            # In a site's first round, the timeout is not shortened, because the delay
            # of its link is still unknown. The site is only asked for heartbeats, and
            # the time that they take to arrive measures that delay.
            if not site.has_trained:
                self._gateway.server.hurry(connection, math.inf)
            elif are_enough and is_usual and self._means.accepts(site.all_batches):
                # Dropping the site would waste its work of this round. It may therefore
                # be silent for at least a tenth of the time that the round has taken so
                # far.
                self._gateway.server.hurry(
                    connection, (self.now() - site.asked_at) / 10
                )

    def _translate(
        self, member: int, site: Replica, message: Message
    ) -> Message | None:
        connection = site.connection
        site.has_trained |= isinstance(message, protocol.SiteDone)
        if not connection.owed:
            site.asked_at = math.inf
        passed_on: Message | None = None
        match message:
            case protocol.Piece():
                replies, passed_on = self._relay.add(member, message)
                for recipient, reply in replies:
                    self._transmit(self._members[recipient].connection, reply)
            case Saved():
                passed_on = message if self._note_saved(site) else None
            case protocol.MetricSums():
                site.evaluates_at = None
                if not self._evaluations.add(connection.site, message):
                    self._gateway.drop(
                        connection, "sent sums that no examples can have"
                    )
                elif message.sketch:
                    self._compare_replica(connection.site, message.step, message.sketch)
            case rounds.ShareState([step, *_]) if step != site.instruction.step:
                self._gateway.drop(connection, "sent the state of another step")
            case _:
                passed_on = super()._translate(member, site, message)
        return passed_on

    def _compare_replica(self, site: int, step: int, sketch: list[float]) -> None:
        """Warns if a replica differs from the first that was evaluated at a step."""
        first, expected = self._first_sketches.setdefault(step, (site, sketch))
        if have_drifted(expected, sketch):
            warning = as_warning(
                f"step {step:,}: the replicas of site {self._label(first)} and site "
                f"{self._label(site)} differ, although they should be equal: check "
                "that their plugins import the same code"
            )
            self._note(warning)

    def _welcome(
        self, member: int, connection: SiteConnection, ready: protocol.SiteReady
    ) -> None:
        """Passes a ready site to the `RoundCoordinator`, unless it has to catch up."""
        is_new = member not in self._members
        position = None if is_new else self._members[member].position
        site = self._members[member] = Replica(connection)
        if self.is_training:
            site.position = position or self._means.locate(ready.held + ready.saved)
        if site.position and self.can_catch_up(member):
            if self._means.needs_catch_up(self._label(connection.site), site.position):
                connection.owed.expect([EXPECT_READY])
                site.asked_at = self.now()
                self._send_catch_up(site, reports=True)
                return
            self._send_catch_up(site, reports=False)
        if is_new or position:
            self._note(f"site {self._label(connection.site)} is ready")
        self._deliveries.append((member, ready))


def _trace_loss_of_one(spec: ReplicaSpec, num_exchanges: int = 16) -> None:
    """Traces the exchanges of a group that lacks one site.

    Tracing yields the shapes of the messages, and takes time. The shapes can depend on
    the number of sites, so losing a site calls for new traces. These are made in
    advance, while the sites compile, so that the others need not wait for them when a
    site drops out.
    """
    steps = filter(spec.ends_round, range(spec.num_steps))
    for step in itertools.islice(steps, num_exchanges):
        spec.island.trace_collectives(step, spec.island.full_group[1:])
