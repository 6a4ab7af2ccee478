"""Carries what sites send each other if they are the stages of a pipeline.

The coordinator relays their posts, and combines the updates of any replicas. This
transport accepts of both only what the instructions so far call for.
"""

import math
from dataclasses import dataclass
from typing import Any

from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import End, Measured, Saved
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.federation import protocol
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.coordinator.transport import Member, SiteTransport
from diamond.runtime.federation.expectations import EXPECT_READY, Expected, expect_done
from diamond.runtime.federation.stages.posts import Allowance
from diamond.runtime.federation.stages.study import StageStudy

# Beside the posts of two steps and the batches of a round, a site's queue may hold this
# many other messages.
SPARE_MESSAGES = 8


@dataclass(kw_only=True)
class _Stage(Member):
    """A site that has been ready, with what it may still send to the others."""

    allowance: Allowance
    instructed_at: float = 0.0


class StageTransport(SiteTransport[StageStudy, _Stage]):
    """The `SiteTransport` of sites that each train one stage."""

    def __init__(
        self, study: StageStudy, reception: Reception, min_sites: int, patience: float
    ) -> None:
        super().__init__(study, reception, min_sites, patience)
        self._num_posts = max(
            len(study.timetable.list_forms(x)) for x in range(study.num_sites)
        )
        # These are traced now, while the sites compile, so that no step waits for it.
        for stage in range(study.num_stages):
            study.get_exchanges(stage)
        self._heard_at = self.now()
        self._longest_save = 0.0  # in seconds, among the sites of the latest checkpoint

    def find_holders(self, ready: list[int], step: int) -> list[int]:
        """Forgets the checkpoints after `step`, which the sites will discard."""
        self._record.saved = [x for x in self._record.saved if x[0] <= step]
        self._reception.save_record()
        return super().find_holders(ready, step)

    def send(self, member: int, message: Message) -> None:
        """Queues a message, and accepts the answers that it calls for."""
        if (site := self._members.get(member)) is None:
            return
        guest, num_batches = site.guest, len(site.instruction.shard_ids)
        max_queued = 2 * self._num_posts + num_batches + SPARE_MESSAGES
        if isinstance(message, rounds.Train):
            self._expect(site, message := self._revise(site, message))
        elif not site.is_training:  # The site has been told to roll back already.
            return
        elif isinstance(message, rounds.Rollback):
            # What the site has sent meanwhile still arrives, so it stays expected.
            site.is_training, site.asked_at = False, self.now()
            guest.owed.allow(EXPECT_READY)
        elif self._reception.hub.count_queued(guest.connection) > max_queued:
            # A site that answered without reading would fill this machine's memory.
            self._reception.drop(guest, "does not read what the other stages send")
        elif isinstance(message, rounds.Results):
            site.allowance.answer()
        self._reception.send(guest, message)

    def _expect(self, site: _Stage, message: rounds.Instruct) -> None:
        """Accepts the answers to an instruction, after those that are still due."""
        given, now = message.instruction, self.now()
        site.instructed_at = self._heard_at = now
        site.allowance.grant(message, only_sent=True)
        if given.saves:
            # If a fast team saved again before a slow one had, its sites could delete
            # the only checkpoint that all have.
            self._timer.note_pause(math.inf, now)
        replica, stage = divmod(site.guest.site, self._study.num_stages)
        is_last, step = stage == self._study.num_stages - 1, {"step": given.step}
        reports = [Expected(Saved.kind, step)] * given.saves
        if is_last and replica == 0 and given.evaluates:
            fields = {**step, "metrics": self._are_metrics}
            reports.append(Expected(Measured.kind, fields))
        in_step = [Expected(rounds.Passed.kind)] * is_last + [expect_done(is_last)]
        reports += [Expected(End.kind)] if given.ends_run else in_step
        site.guest.owed.expect(reports, appends=True)

    def _are_metrics(self, value: Any) -> bool:
        names = self._study.metric_names
        has_names = type(value) is dict and sorted(value) in ([], names)
        return has_names and all(type(x) is float for x in value.values())

    def _watch_sites(self) -> None:
        """Drops a site whose device or disk hangs, although its heartbeats go on.

        One such site silences all stages, so silence does not tell which it is. All are
        therefore told to roll back, and the one that does not answer is dropped.
        """
        reception, patience = self._reception, self._patience
        # One stage's long message keeps all the others waiting, however sound they are.
        stalled = [
            reception.hub.is_stalled(site.guest.connection, self._heard_at, patience)
            for site in self._members.values()
            if site.is_training
        ]
        if stalled and all(stalled):
            reception.note(
                f"no stage has sent or received anything for {patience:g} s, so all go "
                "back to their checkpoint; if they are only slow, raise --patience"
            )
            for member in self._members:
                self.send(member, rounds.Rollback())

    def _welcome(self, member: int, guest: Guest, ready: protocol.SiteReady) -> None:
        """Passes a ready site on, unless it could not resume with the others."""
        is_new = self._members.pop(member, None) is None
        guest.owed.expect([])
        waiting = (x.guest for x in self._members.values() if x.asked_at == math.inf)
        held, recorded = [x.saved or [] for x in (guest, *waiting)], self._record.saved
        # Nobody else has this stage. Starting again from step 0 would make the other
        # sites delete their checkpoints, so the user has to decide on that.
        if recorded and not any(all(entry in x for x in held) for entry in recorded):
            advice = self._record.advise_on_missing(
                "join with the run directory that has it, or serve with another --out"
            )
            reason = f"lacks its stage's checkpoint of step {recorded[-1][0]:,}"
            self._reception.drop(guest, f"{reason}: {advice}")
            return
        allowance = self._study.make_allowance(guest.site)
        guest.owed.delegate(rounds.Post.kind, allowance.spend)
        guest.owed.delegate(rounds.Contribute.kind, allowance.spend_update)
        self._members[member] = _Stage(guest, allowance=allowance)
        if is_new:
            self._note(f"site {self._label(guest.site)} is ready")
        self._deliveries.append((member, ready))

    def _translate(self, member: int, site: _Stage, message: Message) -> Message | None:
        self._heard_at = self.now()
        if not (site.is_training or isinstance(message, Saved | Measured)):
            return None  # It was sent before a rollback.
        if isinstance(message, rounds.Passed):
            # The next instruction allows further posts. Without this check, the last
            # site could have the posts of any number of steps allowed at once.
            team = range(site.guest.site + 1)[-self._study.num_stages :]
            own = (x for x in self._members.values() if x.guest.site in team)
            if any(x.allowance.owes_activations for x in own):
                self._reception.drop(site.guest, "sent a loss before the activations")
                return None
        return super()._translate(member, site, message)

    def _record_checkpoint(self, site: _Stage) -> bool:
        """Also tells the timer how long a complete checkpoint has held up training."""
        self._longest_save = max(self._longest_save, self.now() - site.instructed_at)
        if is_complete := super()._record_checkpoint(site):
            self._timer.note_pause(self._longest_save, self.now())
            self._longest_save = 0.0
        return is_complete
