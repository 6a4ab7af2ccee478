"""Connects the sites of a served run to the `RoundCoordinator`, as its members.

The `RoundCoordinator` leads the rounds as it does for local processes, which it calls
*members*. It may ask them for more than a site has agreed to send, such as an extra
evaluation. This `Transport` therefore removes from its instructions whatever would make
a site send more than the scheme calls for, and predicts each site's answers. In the
other direction, it relays the pieces of the exchanges and adds up the sites'
evaluations. A site that fails or sends nonsense counts as a lost member, and does not
end the run.

Two terms recur. A *history* is a random name that is drawn whenever training starts or
resumes, and tells apart checkpoints of the same step. The *means* are the results of an
exchange that all sites get alike, from which a returning site can catch up.
"""

import math
import secrets
import time
from collections import deque
from dataclasses import dataclass, field, replace
from pathlib import Path

from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.runtime.actors.coordination import LogEventFn
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import End, NonFinite, Saved
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.transports.interface import Delivery, LossReason
from diamond.runtime.federation import protocol
from diamond.runtime.federation.coordinator.checkpoint_timer import CheckpointTimer
from diamond.runtime.federation.coordinator.evaluations import OpenEvaluations
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.mean_log import MeanLog, Position
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.expectations import (
    EXPECT_READY,
    Expected,
    RoundExpectations,
)
from diamond.runtime.federation.pieces import Pieces
from diamond.runtime.federation.relay import Relay
from diamond.runtime.federation.robust import describe_few_holders
from diamond.runtime.federation.study import Study
from diamond.runtime.system.notes import as_warning
from diamond.runtime.training.controller import RunController


@dataclass
class _Member:
    """A site that is ready, with the work that it was last given."""

    guest: Guest
    instruction: Instruction = field(default_factory=Instruction)
    history: str = ""
    # This is the instruction under which the site sends its part of the exchange. It
    # equals `instruction`, unless the group of exchanging sites has changed during the
    # round and a Regroup message has brought a new one.
    attempt: Instruction = field(default_factory=Instruction)
    # A batch is here a set of collective operations, such as all-reduces, whose inputs
    # a site uploads together. These batches are still to come in this round.
    batches: deque[Pieces] = field(default_factory=deque)
    evaluates_at: int | None = None
    has_ended: bool = False
    has_trained: bool = False  # whether it has finished a round
    # This is when it was last asked for something, or infinite while it owes nothing.
    asked_at: float = math.inf
    # While the site catches up, this is the state that it has reached.
    position: Position | None = None
    # This has the step at which `attempt` ends, and all the batches of its exchange.
    exchange: tuple[int, list[Pieces]] = (0, [])
    # These are the means of the batches that were answered so far.
    means: list[Array] = field(default_factory=list)


class SiteTransport:
    """Carries the messages of the rounds between the sites and their coordinator.

    A site that reconnects counts as a new member. A member's id is
    `connection * num_sites + site`, so the site can be read from it.

    Args:
        study: The planned run.
        reception: Delivers the sites' messages, and has the record of checkpoints.
        min_sites: The fewest sites with which the run goes on.
        patience: Seconds without progress, after which a site that owes an answer is
            dropped.
        folder: Where the pieces of a large exchange await those of slower sites.

    Attributes:
        leaver: The site that has asked all to save and pause, if one has.
    """

    def __init__(
        self,
        study: Study,
        reception: Reception,
        min_sites: int,
        patience: float,
        folder: Path,
    ) -> None:
        self._study, self._reception = study, reception
        self._record, self._note = reception.record, reception.note
        self._label = reception.label
        self._min_sites, self._patience = min_sites, patience
        self._num_witnesses = count_witnesses(study.session.scheme)
        self._expectations = RoundExpectations(study)
        self._relay, self._means = Relay(folder), MeanLog(study, self._note)
        self._members: dict[int, _Member] = {}
        self._deliveries: deque[Delivery] = deque()
        self._evaluations = OpenEvaluations(study, min_sites)
        self._timer = CheckpointTimer(study.session.scheme, self.now())
        self._history = ""
        self.leaver: int | None = None

    def make_coordinator(
        self, controller: RunController, log_event: LogEventFn
    ) -> RoundCoordinator:
        """Returns the coordinator that leads the sites through this transport."""
        config = rounds.make_round_config(self._study.session.scheme, self._min_sites)
        return RoundCoordinator(
            replace(config, has_sites=True),
            controller,
            self._study.has_exchange,
            self.find_start,
            log_event,
            self.find_holders,
            self.can_catch_up,
            self.count_awaited,
        )

    def start(self, member: int) -> None:
        """Does nothing, since a site starts itself."""

    def now(self) -> float:
        """Returns the monotonic time in seconds."""
        return time.monotonic()

    def find_start(self) -> tuple[int, int]:
        """Returns the `(step, clock)` at which training starts or resumes.

        The step is that of the newest recorded checkpoint that enough ready sites have:
        one site, or several under a robust mean. If there is no such checkpoint, it is
        the newest recorded one, and the run waits for sites that have it. The clock
        counts optimizer steps, and equals the step in a served run.
        """
        held = [m.guest.saved or [] for m in self._members.values()]
        recorded = self._record.saved
        entries = [
            e for e in recorded if sum(e in x for x in held) >= self._num_witnesses
        ]
        step = (entries or recorded or [[0]])[-1][0]
        return step, step

    def find_holders(self, ready: list[int], step: int) -> list[int]:
        """Returns the members that can restore `step`, and begins a new history."""
        self._history = secrets.token_hex(8)
        self._timer.restart(step, self.now())
        self._means.begin(step, self._history, self._record.find_history(step))
        for site in self._members.values():
            site.position = None
        if step == 0:
            num_required = min(self._reception.num_to_start, self.count_awaited())
            return ready if len(ready) >= num_required else []
        entry = [step, self._record.find_history(step)]
        holders = [m for m in ready if entry in (self._members[m].guest.saved or [])]
        if 0 < len(holders) < self._num_witnesses:
            self._note(describe_few_holders(step, len(holders), self._num_witnesses))
        if not holders:
            advice = self._record.advise_on_missing(
                "if all have lost it, start anew in another directory with --out"
            )
            self._note(
                f"waiting for a site that has the checkpoint of step {step:,}; {advice}"
            )
        return holders

    def count_awaited(self) -> int:
        """Returns how many sites a start waits for. Revoked sites are left out."""
        return max(len(self._reception.hub.list_sites()), self._min_sites)

    def can_catch_up(self, member: int) -> bool:
        """Returns whether the means bring a ready member up to date."""
        return self._means.reaches(self._members[member].position)

    def send(self, member: int, message: Message) -> None:
        """Queues a message, and accepts the answers that it calls for."""
        if (site := self._members.get(member)) is None:
            return
        owed = site.guest.owed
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
                self._means.forget(self._study.num_steps + 1)
            self._members[member] = _Member(site.guest)
            owed.expect([EXPECT_READY])
        awaits_state = (
            isinstance(message, rounds.Train) and site.instruction.receives_state
        )
        self._members[member].asked_at = math.inf if awaits_state else self.now()
        self._reception.send(site.guest, message)

    def _instruct(
        self, member: int, site: _Member, message: rounds.Instruct
    ) -> rounds.Instruct:
        """Revises an instruction for a site, and notes the answers that are due."""
        given, reports = message.instruction, []
        if isinstance(message, rounds.Regroup):
            end: int | None = given.clock + 1
            instruction = self._revise(given, end)
        else:
            end = given.clock + len(given.shard_ids) if given.shard_ids else None
            instruction = self._revise(given, end)
            if given.catches_up:
                self._send_lap(site, reports=False)
            elif given.rank in given.newcomers:
                self._means.explain_transfer(self._label(given.rank))
            if given.sends_state:
                # If the state's receiver is lost, and the run goes back to the same
                # checkpoint, this site need not upload the state again.
                kept = rounds.ShareState.kind, f"state-{site.guest.site}"
                self._reception.hub.expect(site.guest.connection, *kept)
            site.position = None
            site.instruction, site.history = instruction, self._history
            site.evaluates_at = instruction.step if instruction.evaluates else None
            reports = self._expectations.list_reports(instruction)
        site.attempt = instruction
        if not instruction.ends_run:
            step = None if end is None else end - 1
            batches = self._expectations.list_batches(step, instruction.group)
            site.batches = deque(batches)
            site.exchange, site.means = (end or 0, batches), []
            reports += self._open_next_batch(member, site)
        site.guest.owed.expect(reports)
        if self._study.session.scheme.train.privacy:
            site.guest.owed.allow(Expected(protocol.Leave.kind))
        if self._study.skips_batches:
            site.guest.owed.allow(self._expectations.expect_non_finite())
        return replace(message, instruction=instruction, history=self._history)

    def _record_means(self, member: int, site: _Member) -> None:
        """Collects a batch's means, and logs them all after the exchange's last batch.

        All sites get the same means, so this is called only for the first site of the
        group that exchanges.
        """
        site.means += self._relay.read_means(member)
        if site.batches:
            return
        (end, batches), group = site.exchange, site.attempt.group
        dealt = (m.instruction for m in self._members.values() if m.guest.site in group)
        if any(given.clock + len(given.shard_ids) == end for given in dealt):
            self._means.add(end, batches, group, site.means)
        else:
            # Normally some site in an exchange has trained the very round that the
            # exchange ends. Here every site in it is a straggler, whose contribution
            # stems from an earlier round. The run goes on from the state of such a
            # site, which cannot be derived from the logged means, so they are dropped.
            self._means.forget(end)

    def _send_lap(self, site: _Member, *, reports: bool) -> None:
        assert site.position is not None
        for message in self._means.make_lap(site.position, reports=reports):
            self._reception.send(site.guest, message)

    def _open_next_batch(self, member: int, site: _Member) -> list[Expected]:
        """Returns the pieces that a site owes next, or else the end of its round."""
        if not site.batches:
            return [self._expectations.expect_done(site.attempt)]
        pieces = site.batches.popleft()
        self._relay.expect(member, pieces, site.attempt, is_last=not site.batches)
        is_first = site.attempt.rank == site.attempt.group[0]
        if is_first and self._means.accepts(site.exchange[1]):
            self._relay.watch(member)
        return [Expected(protocol.Piece.kind, {}, layouts) for layouts in pieces.sent]

    def _revise(self, given: Instruction, end: int | None) -> Instruction:
        """Limits an instruction to what the scheme calls for, and may add a checkpoint.

        `end` is the step at which the round ends, or None if it has no steps.
        """
        study, is_due = self._study, self._timer.is_due(given.step, self.now())
        is_timed = is_due and not (given.receives_state or given.catches_up)
        return replace(
            given,
            saves=(given.saves or is_timed) and given.step > 0,
            evaluates=given.evaluates
            and study.is_evaluated(given.step, given.ends_run),
            sends_replica=end is not None and study.needs_mean(end),
        )

    def receive(self, timeout: float) -> Delivery | None:
        """Returns the next message or loss, or None if there was none."""
        if not self._deliveries and (event := self._reception.receive(timeout)):
            guest, content = event
            member = guest.connection * self._study.num_sites + guest.site
            if isinstance(content, LossReason):
                del self._members[member]
                self._relay.forget(member)
                self._deliveries.append((member, content))
            else:
                self._translate(member, guest, content)
            awaited = [site.evaluates_at for site in self._members.values()]
            self._deliveries += ((member, x) for x in self._evaluations.close(awaited))
            self._deliver_end(member)
        for site in self._members.values():
            self._reception.drop_if_hung(site.guest, site.asked_at, self._patience)
        self._leave_quiet_sites()
        return self._deliveries.popleft() if self._deliveries else None

    def _leave_quiet_sites(self) -> None:
        """Shortens the timeout of a silent site for which enough others are waiting.

        This applies only if the site can later catch up from the means, which makes its
        loss cheap.
        """
        training = [site for site in self._members.values() if site.history]
        awaited = [site for site in training if site.guest.owed]
        are_enough = len(training) - len(awaited) >= self._min_sites
        for site in awaited:
            given, connection = site.instruction, site.guest.connection
            is_usual = not (given.sends_replica or given.sends_state or given.ends_run)
            # In a site's first round, the timeout is not shortened, because the delay
            # of its link is still unknown. The site is only asked for heartbeats, and
            # the time that they take to arrive measures that delay.
            if not site.has_trained:
                self._reception.hub.hurry(connection, math.inf)
            elif are_enough and is_usual and self._means.accepts(site.exchange[1]):
                # Dropping the site would waste its work of this round. It may therefore
                # be silent for at least a tenth of the time that the round has taken so
                # far.
                self._reception.hub.hurry(connection, (self.now() - site.asked_at) / 10)

    def _translate(self, member: int, guest: Guest, message: Message) -> None:
        """Handles a site's message, and passes on what the `RoundCoordinator` needs."""
        if isinstance(message, protocol.SiteReady):
            if self._reception.admit(guest, message, self._study):
                self._welcome(member, guest, message)
            return
        site = self._members[member]
        if not guest.owed:
            site.asked_at = math.inf
        passed_on: Message | None = None
        match message:
            case protocol.Piece():
                replies, passed_on = self._relay.add(member, message)
                for recipient, reply in replies:
                    self._reception.send(self._members[recipient].guest, reply)
            case protocol.Leave():
                self.leaver = guest.site
            case End():
                site.has_ended = True
            case protocol.MetricSums():
                site.evaluates_at = None
                if not self._evaluations.add(guest.site, message):
                    self._reception.drop(guest, "sent sums that no examples can have")
            case rounds.ShareState([step, *_]) if step != site.instruction.step:
                self._reception.drop(guest, "sent the state of another step")
            case NonFinite(step):
                label = self._label(guest.site)
                reason = f"site {label} found a value of step {step:,} not finite"
                passed_on = replace(message, reason=reason)
                # Other sites may have ended the run already, and cannot roll back. The
                # user is therefore warned that this site's metrics are missing.
                if site.instruction.ends_run:
                    self._note(as_warning(f"{reason}, and gave no metrics"))
            case Saved():
                passed_on = message if self._record_checkpoint(site) else None
            case protocol.SiteDone(converged, replica, loss=loss):
                site.has_trained = True
                # A site reports only the mean loss of its round. The event log needs a
                # loss for each step, so the mean is repeated.
                ids = site.instruction.shard_ids
                losses = [] if loss is None else [loss] * len(ids)
                passed_on = rounds.Done(losses, converged, replica)
            case _:
                passed_on = message
        if passed_on is not None:
            self._deliveries.append((member, passed_on))

    def _welcome(self, member: int, guest: Guest, ready: protocol.SiteReady) -> None:
        """Passes a ready site to the `RoundCoordinator`, unless it has to catch up."""
        is_new = member not in self._members
        position = None if is_new else self._members[member].position
        site = self._members[member] = _Member(guest)
        if self.is_training:
            site.position = position or self._means.locate(ready.held + ready.saved)
        if site.position and self.can_catch_up(member):
            if self._means.needs_lap(self._label(guest.site), site.position):
                guest.owed.expect([EXPECT_READY])
                site.asked_at = self.now()
                self._send_lap(site, reports=True)
                return
            self._send_lap(site, reports=False)
        if is_new or position:
            self._note(f"site {self._label(guest.site)} is ready")
        self._deliveries.append((member, ready))

    def _record_checkpoint(self, site: _Member) -> bool:
        """Records a site's checkpoint, and returns whether to log it as an event.

        All sites save the same step, and only the first report of it counts.
        """
        entry = [site.instruction.step, site.history]
        # The site has started from this checkpoint, so the record has it.
        if site.instruction.restores:
            return True
        is_new = all(step < entry[0] or h != entry[1] for step, h in self._record.saved)
        if not is_new or site.history != self._history:
            return False
        given, every = site.instruction, self._study.session.scheme.train.archive
        self._record.add_saved(given.step, site.history, given.best_step, every)
        self._reception.save_record()
        return True

    def _deliver_end(self, member: int) -> None:
        """Reports the run's end once every site that was told to end has done so."""
        ending = [site for site in self._members.values() if site.instruction.ends_run]
        if ending and all(site.has_ended for site in ending):
            self._deliveries.append((member, End()))

    @property
    def is_training(self) -> bool:
        """Whether a round is under way, as opposed to a wait for enough sites."""
        return any(site.history for site in self._members.values())

    def list_absent(self) -> list[int]:
        """Returns the sites that are neither training nor ready to."""
        present = {site.guest.site for site in self._members.values()}
        return [site for site in range(self._study.num_sites) if site not in present]
