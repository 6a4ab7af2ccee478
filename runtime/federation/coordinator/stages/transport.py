"""Relays activations, gradients and updates between the sites of a pipeline.

The coordinator relays their messages, and combines the updates of any replicas. This
transport accepts of both only what the instructions so far call for. Messages between
stages bypass it where `introductions.py` has brought two sites together.

A site may lack the checkpoint from which it is told to start, because it is new or its
team has been away. Its messages are then kept back until `copies/` has supplied it.
Under `keep`, it first gets its stage of the best step. If other teams are training, it
counts as ready only after that, so that they need not wait.

A site that falls silent keeps its connection, so that it can go on where it was. Under
a `quorum`, it is dropped once the `grace` is over, if enough other teams are whole.
"""

import contextlib
import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import End, Measured, Saved
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.base.storage import presence
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.failures import RunInterruptedError
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.coordinator.save_policy import find_first_save
from diamond.runtime.federation.coordinator.stages.checkpoints import (
    PendingSave,
    Saver,
    StageCheckpoints,
    StartChoice,
)
from diamond.runtime.federation.coordinator.stages.introductions import Introductions
from diamond.runtime.federation.coordinator.transport import (
    Member,
    SiteTransport,
    TransportSettings,
)
from diamond.runtime.federation.copies.collector import CopyCollector
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import (
    EXPECT_READY,
    Expected,
    expect_done,
)
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.site import MAX_RETRY_SECONDS
from diamond.runtime.federation.stages.message_schedule import Allowance
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.record_backup import OWN_BACKUP_FILE, BackupSource

# Beside the messages of two steps and the batches of a round, a site's queue may hold
# this many other messages.
SPARE_MESSAGES = 32
# After an outage of the coordinator's own link, all sites have dialed within this time.
REDIAL_SECONDS = 2 * MAX_RETRY_SECONDS
# A site that is stopped stays this long for a copy, which suffices for adapters.
PAUSE_COPY_SECONDS = 90.0


@dataclass(kw_only=True)
class _Stage(Member):
    """A site that has been ready, with what it may still send to the others."""

    allowance: Allowance
    ready: protocol.SiteReady
    instructed_at: float = 0.0
    is_idle: bool = True  # No instruction has left for it yet.
    first_save: float = math.inf  # `_note_start` lowers this.
    lacking: CheckpointId | None = None  # It has to get this checkpoint first.
    # It is to get this one too, if anybody can send it.
    best: CheckpointId | None = None
    is_announced: bool = False  # The coordinator of rounds knows that it is ready.
    kept_back: list[Message] = field(default_factory=list)


class StageTransport(SiteTransport[PipelineSpec, _Stage]):
    """The `SiteTransport` of sites that each train one stage.

    Attributes:
        copies: Keeps the coordinator's copy of the stages, and supplies sites.
    """

    def __init__(
        self,
        *,
        spec: PipelineSpec,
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
        self._num_messages = max(
            len(spec.message_schedule.list_forms(x)) for x in range(spec.num_sites)
        )
        self._heard_at = self.now()
        self.copies = CopyCollector(
            spec, gateway, choose_best=self.best.choose, copy_every=settings.copy_every
        )
        self._introductions = Introductions(spec, gateway, settings.patience)
        self._checkpoints = StageCheckpoints(spec, gateway)
        self._supplied: tuple[int, ...] = ()  # These replicas lacked that checkpoint.
        # This has the checkpoint that each member has last failed to get.
        self._unsupplied: dict[int, CheckpointId] = {}
        self._short_at = self.now()  # This is when too few sites were last in contact.

    @staticmethod
    def trace_exchanges(spec: PipelineSpec, min_sites: int) -> None:
        """Traces what each stage exchanges with its other replicas."""
        for stage in range(spec.num_stages):
            spec.get_exchanges(stage)

    @contextlib.contextmanager
    def closing(self, is_hurried: Callable[[], bool]) -> Iterator[None]:
        """Completes the copy if the user has stopped the run, until `is_hurried`."""
        try:
            yield
        except RunInterruptedError:
            self.copies.complete(is_hurried)
            raise
        finally:
            self.copies.close()

    def prepare_pause(self, is_hurried: Callable[[], bool]) -> None:
        """Brings the copy up to date if that is quick, as the site may never return."""
        deadline = self.now() + PAUSE_COPY_SECONDS
        self.copies.complete(lambda: is_hurried() or self.now() > deadline)

    def list_final_steps(self) -> list[int]:
        """Also offers the best copy, since the sites may have lost a better step."""
        self.copies.close()
        self.best.recall_copies(self.copies.list_copies())
        return super().list_final_steps()

    def _choose_start(self, sites: dict[int, _Stage] | None = None) -> StartChoice:
        """Chooses by what some `sites` have, by default those that wait for a start."""
        sites = sites or {
            x.connection.site: x for x in self._members.values() if x.is_idle
        }
        connections = (x.connection for x in sites.values())
        return self._checkpoints.choose(connections, self.copies.list_copies())

    def find_start(self) -> tuple[int, int]:
        """Chooses the newest checkpoint of which each stage may still be somewhere."""
        checkpoint = self._choose_start().checkpoint
        step = checkpoint.step if checkpoint else 0
        return step, step

    def find_holders(self, ready: list[int], step: int) -> list[int]:
        """Returns the teams that start at once, and forgets all later checkpoints."""
        (checkpoint, awaited) = self._choose_start()
        record = self._record
        self._checkpoints.note_awaited(awaited, step)
        size = self._spec.num_stages
        is_first = not (self._history or record.saved)
        is_short = is_first and len(ready) * size < self._gateway.num_to_start
        if awaited or is_short or (record.saved and not checkpoint):
            return []
        if self._refuse_loss(step):
            return []
        self._checkpoints.start_from(checkpoint, step)
        self.copies.discard_after(step)
        self.best.recall_copies(self.copies.list_copies())
        connections = (x.connection for x in self._members.values())
        holders = {x.site for x in connections if checkpoint in (x.saved or ())}
        whole = self._spec.grid.list_whole_teams(holders)
        # Under a quorum, the other teams catch up while these already train.
        first = [team for team in ready if team % self._config.num_ranks in whole]
        self._supplied = tuple(
            x for x in range(self._config.num_ranks) if x not in whole
        )
        return super().find_holders(
            first if first and self._spec.quorum else ready, step
        )

    def _refuse_loss(self, step: int) -> bool:
        """Returns whether a start from `step` would give up saved steps unasked.

        The sites that lack them are dropped, so that their users learn of it.
        """
        connections = [
            site.connection for site in self._members.values() if site.is_idle
        ]
        if (loss := self._checkpoints.find_unaccepted_loss(connections, step)) is None:
            return False
        reason = f"lacks its stage's checkpoint of step {loss.step:,}"
        advice = self._gateway.saved_work.advise(loss)
        for connection in connections:
            if connection.site in loss.sites and not connection.dropped_for:
                self._gateway.drop(connection, f"{reason}: {advice}")
        return True

    def can_catch_up(self, member: int) -> bool:
        """Returns True, since a team gets its state as a checkpoint."""
        return True

    def send(self, member: int, message: Message) -> None:
        """Queues a message, and accepts the answers that it calls for."""
        if (site := self._members.get(member)) is None:
            return
        connection = site.connection
        num_batches = len(site.instruction.shard_ids)
        max_queued = 2 * self._num_messages + num_batches + SPARE_MESSAGES
        if (
            connection.last_instruction is not None
        ):  # Any site may repeat messages when its routes break.
            max_queued *= 2 * self._spec.num_stages
        if isinstance(message, rounds.Train):
            self._note_start(site, message.instruction)
            message = self._revise(site, self._name_supplied(message))
            self._expect(site, message)
        elif isinstance(message, rounds.Rollback) and site.is_idle:
            # The site knows of no start, and so is as ready as it has said.
            if (member, site.ready) not in self._deliveries:
                self._welcome(member, connection, site.ready)
            return
        elif not site.is_training:  # The site has been told to roll back already.
            return
        elif isinstance(message, rounds.Rollback):
            # What the site has sent meanwhile still arrives, so it stays expected.
            site.is_training = False
            site.asked_at = self.now()
            connection.owed.allow(EXPECT_READY)
        elif self._gateway.server.count_queued(connection.number) > max_queued:
            # A site that answered without reading would fill this machine's memory.
            self._gateway.drop(connection, "does not read what the other stages send")
        elif isinstance(message, rounds.Results):
            site.allowance.answer()
        elif isinstance(message, rounds.Regroup):
            site.allowance.regroup(message.instruction)
            message = replace(message, history=self._history)
        site.kept_back.append(message)
        self._release(site)

    def _release(self, site: _Stage) -> None:
        """Sends a site's messages, unless it still lacks the checkpoint for them."""
        saved = site.connection.saved or []
        for checkpoint in filter(None, (site.best, site.lacking)):
            if checkpoint not in saved:
                return
            self.best.note_saved(site.connection.site, checkpoint.step)
        if site.lacking:
            self._gateway.saved_work.note_holders([site.connection.site])
        site.best = site.lacking = None
        site.is_idle = False
        while site.kept_back:
            self._transmit(site.connection, site.kept_back.pop(0))

    def _note_start(self, site: _Stage, given: rounds.Instruction) -> None:
        """Notes which checkpoints a starting site needs, and when it may first save."""
        if given.restores:
            site.lacking = self._checkpoints.start
        elif given.catches_up:
            site.lacking = CheckpointId(given.step, self._history)
        if given.restores and not given.catches_up:
            site.best = self.best.find_checkpoint()
        if (step := find_first_save(given, previous=site.instruction)) is not None:
            site.first_save = step

    def _name_supplied(self, message: rounds.Train) -> rounds.Train:
        """Names the teams that had to be sent a start's checkpoint as its newcomers."""
        given = message.instruction
        if given.restores and given.step and not self._spec.quorum:
            # A state from another replica upsets the balance of drift corrections.
            given = replace(given, newcomers=self._supplied)
        return replace(message, instruction=given)

    def _expect(self, site: _Stage, message: rounds.Instruct) -> None:
        """Accepts the answers to an instruction, after those that are still due."""
        given = message.instruction
        now = self.now()
        site.instructed_at = self._heard_at = now
        site.allowance.grant(message, only_sent=True)
        self._introductions.allow_relaying(site.connection, given, site.allowance)
        if given.saves:
            save = PendingSave(CheckpointId(given.step, self._history), given.restores)
            self._checkpoints.pending.setdefault(given.step, save)
            self._policy.suspend_clock()
        replica, stage = self._spec.grid.locate(site.connection.site)
        is_last = stage == self._spec.num_stages - 1
        step = {"step": given.step}
        reports = [Expected(Saved.kind, step)] if given.saves else []
        if is_last and given.evaluates and (replica == 0 or self._spec.quorum):
            fields = {**step, "metrics": self._are_metrics}
            reports.append(Expected(Measured.kind, fields))
        has_loss = is_last and not given.catches_up
        if given.ends_run:
            reports.append(Expected(End.kind))
        else:
            if has_loss:
                reports.append(Expected(rounds.Passed.kind))
            reports.append(expect_done(has_loss))
        site.connection.owed.expect(reports, appends=True)

    def _are_metrics(self, value: Any) -> bool:
        names = self._spec.metric_names
        has_names = type(value) is dict and sorted(value) in ([], names)
        return has_names and all(type(x) is float for x in value.values())

    def _list_present(self) -> dict[int, _Stage]:
        """Returns the sites that are ready and not silent, by their numbers."""
        server = self._gateway.server
        sites = self._members.values()
        return {
            x.connection.site: x
            for x in sites
            if not server.get_absence(x.connection.number)
        }

    def _are_enough(self, sites: Collection[int]) -> bool:
        teams = self._spec.grid.list_whole_teams(sites)
        return len(teams) >= self._config.min_members

    def _list_training(self) -> set[int]:
        present = self._list_present().items()
        return {site for site, x in present if x.is_training and not x.is_idle}

    @property
    def is_training(self) -> bool:
        """Whether enough teams are in contact to finish their step, and to save it."""
        return self._are_enough(self._list_training())

    def _watch_sites(self) -> None:
        """Supplies sites that lack their checkpoint, and gives up on silent ones."""
        self.copies.tick()
        self._introductions.update([x.connection for x in self._members.values()])
        if self._deliveries:  # The coordinator of rounds has yet to hear of something.
            return
        self._complete_saves()
        super()._follow_up(min(self._members, default=0))
        for member, site in list(self._members.items()):
            connection = site.connection
            is_awaited = site.lacking or not site.is_announced
            if is_awaited and self._supply_best(site):
                continue
            if not site.is_announced:
                self._announce(member, site, is_new=True)
            if site.lacking and site.lacking.step not in self._checkpoints.unwritten:
                self._release(site)
                if site.lacking and not self.copies.supply(connection, site.lacking):
                    self._give_up_supply(member, site.connection, site.lacking)
        self._watch_absences()
        self._watch_hangs()

    def _supply_best(self, site: _Stage) -> bool:
        """Sends a site more of the best step, and returns False once that is over."""
        connection = site.connection
        best = site.best
        if best is None:
            return False
        if best in (connection.saved or ()):
            self.best.note_saved(connection.site, best.step)
        elif best != site.lacking and best in self._record.saved:
            if self.copies.supply(connection, best, is_needed=False):
                return True
            self.best.check()
            if best.step in self.best.list_remaining_steps():
                warning = (
                    f"nobody can send site {self._label(connection.site)} its stage "
                    f"of step {best.step:,}, the best so far, so a single lost disk "
                    "may cost that step; the next start tries again"
                )
                self._note(as_warning(warning))
        site.best = None
        return False

    def _can_take_over(self) -> bool:
        """Returns whether enough present teams could get the latest checkpoint."""
        present = self._list_present()
        return self._are_enough(present) and not self._choose_start(present).awaited

    def _watch_absences(self) -> None:
        """Drops the silent sites that are not worth waiting for."""
        now = self.now()
        if not (self.is_training or self._can_take_over()):
            self._short_at = now
        grace = self._spec.quorum.grace if self._spec.quorum else math.inf
        can_go_on = now - self._short_at > max(grace, REDIAL_SECONDS)
        for site in self._members.values():
            absence = self._gateway.server.get_absence(site.connection.number)
            # A site that does not train has nothing in memory to wait for.
            is_due = not site.is_training or (can_go_on and absence > grace)
            if absence and is_due and not site.connection.dropped_for:
                self._gateway.drop(site.connection, "has stayed away, and is given up")

    def _give_up_supply(
        self, member: int, connection: SiteConnection, checkpoint: CheckpointId
    ) -> None:
        """Has a site wait for another start, unless that has led here again."""
        grid = self._spec.grid
        sources = grid.list_holders(grid.locate(connection.site).stage)
        are_all_asked = self._list_present().keys() >= set(sources)
        if are_all_asked and self._unsupplied.get(member) == checkpoint:
            self._refuse(connection, checkpoint)
        else:
            self._unsupplied[member] = checkpoint
            self.send(member, rounds.Rollback())

    def _refuse(self, connection: SiteConnection, checkpoint: CheckpointId) -> None:
        # Another replica's site may have this stage, and be in the wrong directory.
        others = " at all sites of this stage" if self._spec.num_replicas > 1 else ""
        advice = self._record.advise_on_missing(
            f"join with the run directory that has it; if that is lost{others}, the "
            "run has to start anew, with another --out at every machine"
        )
        reason = f"lacks its stage's checkpoint of step {checkpoint.step:,}"
        self._gateway.drop(connection, f"{reason}, and nobody can send it: {advice}")

    def _watch_hangs(self) -> None:
        """Drops a site whose device or disk hangs, although its heartbeats go on.

        One such site silences all stages, so silence does not tell which it is. All are
        therefore told to roll back, and the one that does not answer is dropped.
        """
        gateway = self._gateway
        patience = self._patience
        # One stage's long message keeps all the others waiting, however sound they are.
        stalled = [
            gateway.server.is_stalled(site.connection.number, self._heard_at, patience)
            for site in self._members.values()
            if site.is_training
        ]
        if stalled and all(stalled):
            gateway.note(
                f"no stage has sent or received anything for {patience:g} s, so all go "
                "back to their checkpoint; if they are only slow, raise --patience"
            )
            for member, site in list(self._members.items()):
                if site.is_training:
                    self.send(member, rounds.Rollback())

    def _welcome(
        self, member: int, connection: SiteConnection, ready: protocol.SiteReady
    ) -> None:
        """Passes a ready site on, unless it could not resume with the others."""
        is_new = self._members.pop(member, None) is None
        connection.owed.expect([])
        allowance = self._spec.make_allowance(connection.site)
        site = _Stage(
            connection,
            allowance=allowance,
            ready=ready,
            best=self.best.find_checkpoint(),
        )
        self._members[member] = site
        # Nobody else has this stage. Starting again from step 0 would make the other
        # sites delete their checkpoints, so the user has to decide on that.
        if (recorded := self._record.saved) and not self._choose_start().checkpoint:
            del self._members[member]
            self._refuse(connection, recorded[-1])
            return
        self._gateway.server.hold(connection.number)
        connection.owed.allow(Expected(protocol.Leave.kind))
        if connection.last_instruction is None:
            connection.owed.delegate(rounds.StageMessage.kind, allowance.spend)
        connection.owed.delegate(rounds.Contribute.kind, allowance.spend_update)
        lacks_best = site.best not in (None, *(connection.saved or ()))
        # A member that is not new may have a team, which must be broken up at once.
        if not (is_new and lacks_best and self.is_training):
            self._announce(member, site, is_new=is_new)

    def _announce(self, member: int, site: _Stage, *, is_new: bool) -> None:
        """Tells the coordinator of rounds that a site is ready."""
        site.is_announced = True
        if is_new:
            self._note(f"site {self._label(site.connection.site)} is ready")
        self._deliveries.append((member, site.ready))

    def _translate(self, member: int, site: _Stage, message: Message) -> Message | None:
        if self.copies.receive(site.connection, message):
            return None
        self._heard_at = self.now()
        if isinstance(message, Saved):
            checkpoint = CheckpointId(message.step, site.history)
            self._checkpoints.note_saved(
                site.connection, checkpoint, self.now() - site.instructed_at
            )
            return None
        if not (site.is_training or isinstance(message, Measured)):
            return None  # It was sent before a rollback.
        if isinstance(message, protocol.Leave) and self._are_enough(
            self._list_training() - {site.connection.site}
        ):
            self.send(member, rounds.Rollback())  # It exits, and the others train on.
            return None
        if isinstance(message, rounds.Passed):
            # The next instruction allows further messages. Without this check, the last
            # site could have the messages of any number of steps allowed at once.
            grid = self._spec.grid
            team = grid.list_team(grid.locate(site.connection.site).replica)
            own = (x for x in self._members.values() if x.connection.site in team)
            if any(x.allowance.owes_activations for x in own):
                self._gateway.drop(
                    site.connection, "sent a loss before the activations"
                )
                return None
        return super()._translate(member, site, message)

    def _withdraw_save(self, step: int, history: str) -> None:
        """Forgets a save, which is not recorded while a training site still owes it."""
        if history == self._history:
            self._checkpoints.pending.pop(step, None)

    def _complete_saves(self) -> None:
        """Records each checkpoint that all remaining teams have written."""
        training = (x for x in self._members.values() if x.is_training)
        first_saves = [Saver(x.connection.site, x.first_save) for x in training]
        for save, is_complete in self._checkpoints.pop_ended(first_saves):
            step, history = save.checkpoint
            assert history is not None
            if is_complete:
                if not save.is_restored:
                    self._record_checkpoint(step, history, self._controller.best_step)
                self._deliveries.append((min(save.savers), Saved(step)))
            if self._checkpoints.pending:
                self._policy.suspend_clock()
            else:
                self._policy.note_pause(save.seconds, self.now())

    def _list_savers(self) -> list[int]:
        """Leaves out the sites that still wait for their stage, and have nothing."""
        waiting = {x.connection.site for x in self._members.values() if x.lacking}
        return [site for site in super()._list_savers() if site not in waiting]

    def _save_record(self) -> None:
        """Also stores the record backup that goes with the copies."""
        super()._save_record()
        # A start needs it too. Otherwise, a crash could leave a new copy beside a
        # backup that describes the steps which the start has undone.
        if self._record.saved or presence.exists(
            self._gateway.run_dir / OWN_BACKUP_FILE
        ):
            self._backups.write_own()

    def _follow_up(self, member: int) -> None:
        """Leaves the end to `_watch_sites`, as a loss may first have to undo it."""
