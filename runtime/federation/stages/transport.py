"""Connects the sites of a pipeline to the `StageCoordinator`, as its members.

That coordinator relays the posts, combines the updates of any replicas, and leads the
steps as it does for local processes. This `Transport` adds what sites need. It accepts
from each site only what the instructions so far call for. It also keeps the record of
the checkpoints, since each site saves its stage on its own disk, and a step counts as
saved only once all have.

A *history* is a random name that is drawn whenever training starts or resumes, and
tells apart checkpoints of the same step.
"""

import math
import secrets
import time
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from diamond.runtime.actors.coordination import LogEventFn
from diamond.runtime.actors.messages import Message, is_count
from diamond.runtime.actors.protocol import End, Measured, NonFinite, Saved
from diamond.runtime.actors.rounds.protocol import (
    Contribute,
    Done,
    Instruction,
    Results,
    Rollback,
    Train,
)
from diamond.runtime.actors.stages.coordinator import StageCoordinator
from diamond.runtime.actors.stages.protocol import Post
from diamond.runtime.actors.transports.interface import Delivery, LossReason
from diamond.runtime.federation import protocol
from diamond.runtime.federation.coordinator.checkpoint_timer import CheckpointTimer
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.expectations import EXPECT_READY, Expected, accept_any
from diamond.runtime.federation.stages.exchanges import ExchangeAllowance
from diamond.runtime.federation.stages.posts import Allowance
from diamond.runtime.federation.stages.study import StageStudy
from diamond.runtime.training.controller import RunController

# Beside the posts of two steps, a site's queue may hold this many other messages.
SPARE_MESSAGES = 8


@dataclass
class _Member:
    """A site that has been ready, with the work that it was last given."""

    guest: Guest
    updates: ExchangeAllowance
    allowance: Allowance | None = None  # It has one only while it is training.
    instruction: Instruction = field(default_factory=Instruction)
    has_ended: bool = False
    # This is when it was told to roll back, or infinite once it is ready again.
    recalled_at: float = math.inf


class StageTransport:
    """Carries the messages between the stages of a pipeline and their coordinator.

    A site that reconnects counts as a new member. A member's id is
    `connection * num_sites + site`, so the site can be read from it.

    Args:
        study: The planned run.
        reception: Delivers the sites' messages, and has the record of checkpoints.
        patience: Seconds for which no message of any site may make progress.

    Attributes:
        leaver: None, since only the sites of a private run ask for a pause.
    """

    leaver: int | None = None

    def __init__(
        self, study: StageStudy, reception: Reception, patience: float
    ) -> None:
        self._study, self._reception, self._patience = study, reception, patience
        self._record, sites = reception.record, range(study.num_sites)
        self._members: dict[int, _Member] = {}
        self._deliveries: deque[Delivery] = deque()
        num_posts = max(len(study.timetable.list_forms(site)) for site in sites)
        self._max_queued = 2 * num_posts + SPARE_MESSAGES
        # These are traced now, while the sites compile, so that no step waits for it.
        self._exchanges = [study.get_exchanges(x % study.num_stages) for x in sites]
        self._history, self._heard_at = "", self.now()
        self._savers: set[int] = set()  # the sites that have the latest checkpoint
        self._timer = CheckpointTimer(study.session.scheme, self.now())
        self._save_began = 0.0
        self._posted_bytes = Counter[str]()

    def make_coordinator(
        self, controller: RunController, log_event: LogEventFn
    ) -> StageCoordinator:
        """Returns the coordinator that leads the sites through this transport."""

        def log_with_senders(event: str, **fields: Any) -> None:
            # Posts are too many to log, so each step has the bytes of each site's.
            if event == "met":
                fields["posted_by"], self._posted_bytes = self._posted_bytes, Counter()
            log_event(event, **fields)

        job = self._study.job
        return StageCoordinator(
            job.hosted,
            controller,
            self.find_start,
            log_with_senders,
            has_sites=True,
            shows_start=job.shows_start,
        )

    def start(self, member: int) -> None:
        """Does nothing, since a site starts itself."""

    def now(self) -> float:
        """Returns the monotonic time in seconds."""
        return time.monotonic()

    @property
    def is_training(self) -> bool:
        """Whether steps are under way, as opposed to a wait for sites."""
        return any(site.allowance for site in self._members.values())

    def list_absent(self) -> list[int]:
        """Returns the sites that are neither training nor ready to."""
        present = {site.guest.site for site in self._members.values()}
        return [site for site in range(self._study.num_sites) if site not in present]

    def find_start(self) -> tuple[int, int]:
        """Begins a new history, and returns the newest step that all have, twice."""
        step = max((step for step, _ in self._list_common()), default=0)
        self._history = secrets.token_hex(8)
        self._timer.restart(step, self.now())
        self._record.saved = [x for x in self._record.saved if x[0] <= step]
        self._reception.save_record()
        return step, step

    def _list_common(self) -> list[list[Any]]:
        """Returns the recorded checkpoints that all the sites that are ready have."""
        ready = [x for x in self._members.values() if x.recalled_at == math.inf]
        held = [site.guest.saved or [] for site in ready]
        return [entry for entry in self._record.saved if all(entry in x for x in held)]

    def send(self, member: int, message: Message) -> None:
        """Queues a message, and accepts the answers that it calls for."""
        if (site := self._members.get(member)) is None:
            return
        guest = site.guest
        if isinstance(message, Train):
            message = self._instruct(site, message.instruction)
        elif site.allowance is None:  # The site has been told to roll back already.
            return
        elif isinstance(message, Rollback):
            # What the site has sent meanwhile still arrives, so it stays expected.
            site.allowance, site.recalled_at = None, self.now()
            guest.owed.allow(EXPECT_READY)
        elif self._reception.hub.count_queued(guest.connection) > self._max_queued:
            # A site that answered without reading would fill this machine's memory.
            self._reception.drop(guest, "does not read what the other stages send")
        elif isinstance(message, Results):
            site.updates.answer()
        self._reception.send(guest, message)

    def _instruct(self, site: _Member, given: Instruction) -> Train:
        """Adds any timed checkpoint to an instruction, and notes the answers due."""
        study, owed, now = self._study, site.guest.owed, self.now()
        saves = given.saves or self._timer.is_due(given.step, now)
        given = site.instruction = replace(given, saves=saves)
        self._heard_at = now
        if saves:
            self._savers, self._save_began = set(), now
        index = site.guest.site
        if site.allowance is None:
            site.allowance = Allowance(study.timetable, index, study.num_replicas)
        site.allowance.grant(given, only_sent=True)
        site.updates.grant(given)
        owed.delegate(Post.kind, site.allowance.spend)
        owed.delegate(Contribute.kind, site.updates.spend)
        replica, stage = divmod(index, study.num_stages)
        is_last, step = stage == study.num_stages - 1, {"step": given.step}
        reports = [Expected(Saved.kind, step)] * given.saves
        if is_last and replica == 0 and given.evaluates:
            fields = {**step, "metrics": self._are_metrics}
            reports.append(Expected(Measured.kind, fields))
        if given.ends_run:
            reports.append(Expected(End.kind))
        elif is_last:
            fields = {"loss": lambda loss: type(loss) is float}
            reports.append(Expected(protocol.SiteDone.kind, fields))
        owed.expect(reports)
        if study.skips_batches:
            is_step = partial(is_count, limit=given.step + 1)
            fields = {"step": is_step, "is_state": accept_any}
            owed.allow(Expected(NonFinite.kind, fields))
        return Train(given, history=self._history)

    def _are_metrics(self, value: Any) -> bool:
        names = self._study.metric_names
        has_names = type(value) is dict and sorted(value) in ([], names)
        return has_names and all(type(x) is float for x in value.values())

    def receive(self, timeout: float) -> Delivery | None:
        """Returns the next message or loss, or None if there was none."""
        if not self._deliveries and (event := self._reception.receive(timeout)):
            guest, content = event
            self._heard_at = self.now()
            member = guest.connection * self._study.num_sites + guest.site
            if isinstance(content, LossReason):
                self._members.pop(member, None)
                self._deliveries.append((member, content))
            elif isinstance(content, protocol.SiteReady):
                self._welcome(member, guest, content)
            elif passed_on := self._translate(self._members[member], content):
                self._deliveries.append((member, passed_on))
        self._find_hung_sites()
        return self._deliveries.popleft() if self._deliveries else None

    def _find_hung_sites(self) -> None:
        """Drops a site whose device or disk hangs, although its heartbeats go on.

        One such site silences all stages, so silence does not tell which it is. All are
        therefore told to roll back, and the one that does not answer is dropped.
        """
        reception, patience = self._reception, self._patience
        # One stage's long message keeps all the others waiting, however sound they are.
        stalled = [
            reception.hub.is_stalled(site.guest.connection, self._heard_at, patience)
            for site in self._members.values()
            if site.allowance
        ]
        if stalled and all(stalled):
            reception.note(
                f"no stage has sent or received anything for {patience:g} s, so all go "
                "back to their checkpoint; if they are only slow, raise --patience"
            )
            for member in self._members:
                self.send(member, Rollback())
        for site in self._members.values():
            reception.drop_if_hung(site.guest, site.recalled_at, patience)

    def _welcome(self, member: int, guest: Guest, ready: protocol.SiteReady) -> None:
        """Passes a ready site on, unless it could not resume with the others."""
        if not self._reception.admit(guest, ready, self._study):
            return
        is_new = member not in self._members
        updates = ExchangeAllowance(self._exchanges[guest.site])
        self._members[member] = _Member(guest, updates)
        guest.owed.expect([])
        # Nobody else has this stage. Starting again from step 0 would make the other
        # sites delete their checkpoints, so the user has to decide on that.
        if self._record.saved and not self._list_common():
            del self._members[member]
            step = self._record.saved[-1][0]
            advice = self._record.advise_on_missing(
                "join with the run directory that has it, or serve with another --out"
            )
            reason = f"lacks its stage's checkpoint of step {step:,}: {advice}"
            self._reception.drop(guest, reason)
            return
        if is_new:
            self._reception.note(f"site {self._reception.label(guest.site)} is ready")
        self._deliveries.append((member, ready))

    def _translate(self, site: _Member, message: Message) -> Message | None:
        """Handles a site's message, and returns what the `StageCoordinator` needs."""
        guest, members = site.guest, self._members.values()
        match message:
            case Saved():
                return message if self._record_checkpoint(site) else None
            case Measured():
                return message
            case _ if site.allowance is None:  # It was sent before a rollback.
                return None
            case Post():
                self._posted_bytes[f"site {guest.site}"] += message.num_bytes
            case protocol.SiteDone(loss=float(loss)):
                # The next instruction allows further posts. Without this check, the
                # last site could have the posts of any number of steps allowed at once.
                first = guest.site + 1 - self._study.num_stages
                own = (x for x in members if first <= x.guest.site < guest.site)
                if any(x.allowance and x.allowance.owes_activations for x in own):
                    self._reception.drop(guest, "sent a loss before the activations")
                    return None
                return Done([loss])
            case NonFinite(step):
                label = self._reception.label(guest.site)
                reason = f"site {label} found a value of step {step:,} not finite"
                return replace(message, reason=reason)
            case End():
                site.has_ended = True
                return message if all(x.has_ended for x in members) else None
        return message

    def _record_checkpoint(self, site: _Member) -> bool:
        """Notes a site's checkpoint, and returns whether all sites have it now."""
        self._savers.add(site.guest.site)
        if len(self._savers) < self._study.num_sites:
            return False
        given, now = site.instruction, self.now()
        self._timer.note_pause(now - self._save_began, now)
        # The record already has a checkpoint from which the sites have started.
        if not (given.restores and given.step):
            every = self._study.session.scheme.train.archive
            self._record.add_saved(given.step, self._history, given.best_step, every)
            self._reception.save_record()
        return True
