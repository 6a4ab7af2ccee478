"""Adapts remote sites to the coordinator loop that also drives local processes.

The coordinator leads the rounds as it does for local processes. It may ask them for
more than a site has agreed to send, such as an extra evaluation. This `Transport`
therefore removes from its instructions whatever would make a site send more than the
scheme calls for, and predicts each site's answers. It also keeps the record of the
checkpoints, since each site saves on its own disk. A site that fails or sends nonsense
counts as a lost member, and does not end the run.

Subclasses add what sites send each other: `replicas/transport.py` has the pieces of
exchanges, and `stages/transport.py` the messages of a pipeline.

A *history* is a random name that is drawn whenever training starts or resumes, and
tells apart checkpoints of the same step.
"""

import contextlib
import math
import secrets
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.actors.coordination import LogEventFn
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import End, NonFinite, Repeat, Saved
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.rounds.teams import Teams
from diamond.runtime.actors.transports.interface import Delivery, LossReason
from diamond.runtime.base.processes.frozen_check import MAX_DAMAGES
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.skipped_batches import MAX_ROLLBACKS
from diamond.runtime.federation.coordinator.best_step import BestStepWatch
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.coordinator.save_policy import SavePolicy
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import (
    expect_non_finite,
    expect_repeat,
)
from diamond.runtime.federation.messages.site_connection import (
    SiteConnection,
    list_holdings,
)
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.state.record_backup import BackupSource
from diamond.runtime.federation.state.saved_work import index_holders


@dataclass(frozen=True, kw_only=True)
class TransportSettings:
    """The options of `serve` that apply while the sites train.

    Attributes:
        min_sites: The fewest sites with which the run goes on.
        patience: Seconds without progress, after which a site that owes an answer is
            dropped.
        copy_every: The least seconds between the starts of two copies of the stages.
    """

    min_sites: int
    patience: float
    copy_every: float = 0.0


@dataclass
class Member:
    """A site that has been ready, with the work that it was last given."""

    connection: SiteConnection
    instruction: Instruction = field(default_factory=Instruction)
    history: str = ""
    is_training: bool = False  # from its first instruction until a rollback
    has_ended: bool = False
    first_save: float = 0  # It writes no checkpoint before this step.
    # This is when it was last asked for something, or infinite while it owes nothing.
    asked_at: float = math.inf


class SiteTransport[SpecT: RunSpec, MemberT: Member](ABC):
    """Carries the messages of the rounds between the sites and their coordinator.

    A site that reconnects counts as a new member. A member's id is
    `connection * num_sites + site`, so the site can be read from it.

    Args:
        spec: The planned run.
        gateway: Delivers the sites' messages, and has the record of checkpoints.
        controller: Has the run's schedule, and its evaluations so far.
        backups: Has what the sites keep of the record.
        settings: The user's choices.

    Attributes:
        leaver: The site that has asked all to save and pause, if one has.
        best: Follows the checkpoint of `keep`.
    """

    def __init__(
        self,
        *,
        spec: SpecT,
        gateway: SiteGateway,
        controller: RunController,
        backups: BackupSource,
        settings: TransportSettings,
    ) -> None:
        self._spec = spec
        self._gateway = gateway
        self._controller = controller
        self._backups = backups
        self._record = gateway.record
        self._note = gateway.note
        self._label = gateway.label
        self._min_sites = settings.min_sites
        self._patience = settings.patience
        self._config = replace(spec.make_round_config(self._min_sites), has_sites=True)
        self.leaver: int | None = None
        self.best = BestStepWatch(spec, gateway, controller)
        self._members: dict[int, MemberT] = {}
        self._deliveries: deque[Delivery] = deque()
        self._policy = SavePolicy(spec, self._record, controller, self.now())
        self._history = ""
        self._recorded_history = ""  # This follows once a site is told to train.
        self._num_evaluations = 0  # The sites have been told of so many.
        self._withdrawn: CheckpointId | None = None  # This save must not be recorded.
        self._num_repeats = Counter[tuple[int, int]]()  # by site and checkpoint

    @staticmethod
    @abstractmethod
    def trace_exchanges(spec: SpecT, min_sites: int) -> None:
        """Learns the messages' shapes while the sites compile, so no step waits."""

    def make_coordinator(self, log: LogEventFn) -> Teams:
        """Returns the coordinator that leads the sites through this transport."""

        def log_and_check(event: str, **fields: Any) -> None:
            log(event, **fields)
            # Until then, a step that the sites lack may merely have to be repeated.
            if event in ("begun", "joined"):
                self.best.check()

        def make_rounds(log_event: LogEventFn) -> RoundCoordinator:
            return RoundCoordinator(
                config=self._config,
                controller=self._controller,
                ends_round=self._spec.ends_round,
                find_start=self.find_start,
                log_event=log_event,
                find_holders=self.find_holders,
                can_catch_up=self.can_catch_up,
                count_awaited=self.count_awaited,
            )

        return Teams(self._config, make_rounds, log_and_check)

    def start(self, member: int) -> None:  # noqa: B027
        """Does nothing, since a site starts itself."""

    @contextlib.contextmanager
    def closing(self, is_hurried: Callable[[], bool]) -> Iterator[None]:
        """Ends any work in the background along with the block that trains."""
        yield

    def prepare_pause(self, is_hurried: Callable[[], bool]) -> None:  # noqa: B027
        """Gets what is still needed of the `leaver`, once all sites have saved."""

    def list_final_steps(self) -> list[int]:
        """Returns the steps that can be the result, once training has ended."""
        return self.best.list_remaining_steps()

    def now(self) -> float:
        """Returns the monotonic time in seconds."""
        return time.monotonic()

    @abstractmethod
    def find_start(self) -> tuple[int, int]:
        """Returns the `(step, clock)` at which training starts or resumes.

        The clock counts optimizer steps, and equals the step in a served run.
        """

    def find_holders(self, ready: list[int], step: int) -> list[int]:
        """Returns the teams that can restore `step`, and begins a new history."""
        self._history = secrets.token_hex(8)
        self._policy.restart(step, self.now())
        return ready

    def count_awaited(self) -> int:
        """Returns how many teams a start waits for. Revoked sites are left out."""
        num_sites = max(len(self._gateway.server.list_sites()), self._min_sites)
        return num_sites // self._config.num_stages

    def can_catch_up(self, member: int) -> bool:
        """Returns whether a ready team gets up to date without another's state."""
        return False

    @abstractmethod
    def send(self, member: int, message: Message) -> None:
        """Queues a message, and accepts the answers that it calls for."""

    def _transmit(self, connection: SiteConnection, message: Message) -> None:
        """Hands a message to the gateway. A Train also updates the site's backup."""
        if isinstance(message, rounds.Train):
            delta = self._backups.tell(
                connection.site, message.history, connection.backup
            )
            message = replace(message, memo=delta)
        self._gateway.send(connection, message)

    def _revise(self, site: MemberT, message: rounds.Instruct) -> rounds.Instruct:
        """Applies the `SavePolicy` to an instruction, and notes it as the site's."""
        spec = self._spec
        due = self._policy.decide(
            message, site.connection.site, self.now(), first_save=site.first_save
        )
        given = message.instruction.with_due(due)
        if given.saves and not given.restores:
            self._record_order(given.step)
        if isinstance(message, rounds.Train):
            site.instruction = given
            site.history = self._history
            site.is_training = True
            self._record_news()
        # A late replica may have joined any later round by the time it reports.
        limit = given.step + 1 if self._config.is_paced else spec.num_steps
        if spec.allows_repeats:
            site.connection.owed.allow(expect_repeat(limit))
        if spec.skips_batches:
            site.connection.owed.allow(expect_non_finite(limit))
        return replace(message, instruction=given, history=self._history)

    def receive(self, timeout: float) -> Delivery | None:
        """Returns the next message or loss, or None if there was none."""
        if not self._deliveries and (event := self._gateway.receive(timeout)):
            connection, content = event
            member = connection.number * self._spec.num_sites + connection.site
            if isinstance(content, Saved):
                self.best.note_saved(connection.site, content.step)
            if isinstance(content, LossReason):
                self._members.pop(member, None)
                self._deliveries.append((member, content))
            elif isinstance(content, protocol.SiteReady):
                if self._gateway.admit(connection, content, self._spec):
                    if not self._recorded_history:
                        self._adopt_unrecorded(connection)
                    self.best.note_ready(connection)
                    self._welcome(member, connection, content)
            elif isinstance(content, Repeat):
                self._receive_repeat(member, self._members[member], content)
            elif passed_on := self._translate(member, self._members[member], content):
                self._deliveries.append((member, passed_on))
            self._follow_up(member)
        self._watch_sites()
        for site in self._members.values():
            self._gateway.drop_if_hung(site.connection, site.asked_at, self._patience)
        return self._deliveries.popleft() if self._deliveries else None

    def _adopt_unrecorded(self, newcomer: SiteConnection) -> None:
        """Records the checkpoints that were completed after the record had ended."""
        connections = [*(site.connection for site in self._members.values()), newcomer]
        holders = index_holders(list_holdings(connections))
        for checkpoint in self._record.list_unrecorded(holders):
            step = checkpoint.step
            teams = self._config.grid.list_whole_teams(holders[checkpoint])
            if len(teams) >= self._config.min_members and step <= self._spec.num_steps:
                best = self._controller.best_step
                self._record_checkpoint(step, self._record.history, best)
                self._controller.record_save(step)
                self._gateway.saved_work.note_holders(holders[checkpoint])

    def _receive_repeat(self, member: int, site: MemberT, message: Repeat) -> None:
        """Passes on a request to repeat steps, unless the site keeps asking."""
        given = site.instruction
        was_saving = given.saves and not given.restores and given.step == message.step
        if message.is_damaged and was_saving:
            self._withdraw_save(given.step, site.history)
        saved_step = self._record.saved_step
        self._num_repeats[site.connection.site, saved_step] += 1
        # A sound site may ask once before each rollback that skips batches.
        if (
            self._num_repeats[site.connection.site, saved_step]
            > MAX_ROLLBACKS + MAX_DAMAGES
        ):
            self._gateway.drop(site.connection, "keeps asking to repeat the same steps")
        elif passed_on := self._translate(member, site, message):
            self._deliveries.append((member, passed_on))

    def _withdraw_save(self, step: int, history: str) -> None:
        """Voids a checkpoint that others may write, with a damaged site's updates."""
        # The last step is sound, since each replica has passed a check after it.
        if step < self._spec.num_steps:
            self._withdrawn = CheckpointId(step, history)
            record = self._record
            record.saved = [x for x in record.saved if x != self._withdrawn]
            record.archived = [x for x in record.archived if x != self._withdrawn]
            record.history = ""  # Nor may a restart adopt it.
            record.ordered_step = 0
            self._save_record()

    @abstractmethod
    def _welcome(
        self, member: int, connection: SiteConnection, ready: protocol.SiteReady
    ) -> None:
        """Makes a ready site a member, and delivers its message once it can train."""

    @abstractmethod
    def _watch_sites(self) -> None:
        """Acts on sites for which the others have waited too long."""

    def _translate(
        self, member: int, site: MemberT, message: Message
    ) -> Message | None:
        """Handles a site's message, and returns what the coordinator needs of it."""
        match message:
            case End():
                site.has_ended = True
                return None
            case NonFinite(step):
                label = self._label(site.connection.site)
                reason = f"site {label} found a value of step {step:,} not finite"
                if isinstance(message, Repeat) and message.is_damaged:
                    reason = f"site {label} found its frozen weights damaged in memory"
                # Other replicas may have ended the run already, and cannot roll back.
                # The user is therefore warned that this site's metrics are missing.
                if site.instruction.ends_run and not self._config.is_paced:
                    self._note(as_warning(f"{reason}, and gave no metrics"))
                return replace(message, reason=reason)
            case protocol.Leave():
                self.leaver = site.connection.site
                return None
            case protocol.SiteDone(converged, replica, means, loss=loss):
                # A site reports only the means of its round. The event log needs values
                # for each step, so the means are repeated.
                count = 1 if self._config.is_paced else len(site.instruction.shard_ids)
                losses = [] if loss is None else [loss] * count
                metrics = {name: [x] * count for name, x in (means or {}).items()}
                return rounds.Done(
                    losses=losses,
                    converged=converged,
                    arrays=replica,
                    metrics=metrics,
                    posted=message.posted,
                )
        return message

    def _warn_if_unevaluated(self, step: int) -> None:
        """Says so if the run has gone past a step without its metrics."""
        if self._policy.needs_metrics(step):
            warning = (
                f"too few sites have evaluated step {step:,}, so it cannot count as "
                "the best"
            )
            self._note(as_warning(warning))

    def _record_news(self) -> None:
        """Gives the record a new revision before a site hears of a start or metrics."""
        num_evaluations = len(self._controller.evaluations)
        if self._recorded_history != self._history:
            self._recorded_history = self._history
            self._record.add_start(self._history)
            self._save_record()
        elif num_evaluations != self._num_evaluations:
            # A backup from just before would otherwise not count as outdated, and the
            # run would go on from it without metrics that may be the best.
            self._record.revision += 1
            self._save_record()
        self._num_evaluations = num_evaluations

    def _record_order(self, step: int) -> None:
        """Stores that the sites may have `step` from now on, whatever happens here."""
        record = self._record
        if step > max(record.saved_step, record.ordered_step):
            record.ordered_step = step
            self._gateway.save_record()

    def _save_record(self) -> None:
        """Stores the record once training has changed it."""
        self._gateway.save_record()

    def _record_checkpoint(
        self, step: int, history: str, best: int | None, *, is_whole: bool = True
    ) -> None:
        """Records a checkpoint, beside which the sites keep that of step `best`.

        Unless it `is_whole`, a start from it needs more sites than have reported it.
        """
        if CheckpointId(step, history) == self._withdrawn:
            return
        self._warn_if_unevaluated(self._record.saved_step)
        every = self._spec.session.scheme.train.archive
        savers = self._list_savers()
        # Without savers, the checkpoint is from before this command.
        absentees = set(range(self._spec.num_sites)) - set(savers) if savers else ()
        self._record.add_saved(step, history, best, every, absentees)
        if is_whole and self._record.ordered_step <= step:
            self._record.ordered_step = 0
        self._save_record()
        if savers:
            self._gateway.saved_work.note_checkpoint(savers)

    def _list_savers(self) -> list[int]:
        """Returns the sites that may have written the checkpoint that is recorded."""
        return [x.connection.site for x in self._members.values() if x.is_training]

    def _follow_up(self, member: int) -> None:
        """Reports the run's end once every site that was told to end has done so."""
        training = (site for site in self._members.values() if site.is_training)
        ended = [site.has_ended for site in training if site.instruction.ends_run]
        if ended and all(ended):
            self._deliveries.append((member, End()))

    @property
    def is_training(self) -> bool:
        """Whether a round is under way, as opposed to a wait for enough sites."""
        return any(site.is_training for site in self._members.values())

    def list_absent(self) -> list[int]:
        """Returns the sites that are neither training nor ready to."""
        present = {site.connection.site for site in self._members.values()}
        return [site for site in range(self._spec.num_sites) if site not in present]

    def describe_shortage(self) -> str | None:
        """Says for which sites training waits, or returns None if it can go on."""
        absent = self.list_absent()
        teams = {self._config.grid.locate(site).replica for site in absent}
        if self._config.num_ranks - len(teams) >= self._config.min_members:
            return None
        needed = f"{self._min_sites} sites"
        if self._config.num_stages > 1 and self._min_sites < self._spec.num_sites:
            needed = format_count(self._config.min_members, "whole replica")
        return f"training needs {needed}, and waits for site {self._label(*absent)}"
