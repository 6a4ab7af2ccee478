"""Keeps a multi-site run from discarding checkpointed steps without user consent.

The rule is that no start gives up a saved step until a person has been shown that step,
and has accepted the loss. A site deletes its later checkpoints once it has trained on
from an earlier one, so the rule is enforced before training starts. It has two parts.

The coordinator may be behind, as after it was restored from a backup. A site finds
that out with `is_coordinator_behind`, and then follows no offer until
`SavedWork.review` has seen the site's record backup, from which the coordinator catches
up.

Or a site may be behind, as after it has joined in the wrong directory. The run then
waits for as long as `SavedWork.find_unaccepted_loss` finds a step that an earlier start
would cost.

A person accepts a loss with an option of `serve` (`accepted_losses.py`), which a new
cut and a rebuild need too. Or `diamondc invite` has shown the steps, and the site has
joined with that invitation. No other invitation accepts anything.

Three kinds of step go without asking: one that is rotated out by later ones, one that
its only holder has found damaged, and one that too few sites have reported as saved.
"""

import hmac
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.federation.messages.checkpoint_id import (
    CheckpointId,
    have_histories,
)
from diamond.runtime.federation.messages.protocol import DAMAGED, Inventory, Offer
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import Record
from diamond.runtime.federation.state.record_backup import (
    RecordBackup,
    encode_for_signature,
    parse_backup,
)
from diamond.runtime.federation.state.timeline import Timeline

# This has the checkpoints at each site that is ready.
Holdings = Mapping[int, Sequence[CheckpointId]]


def is_coordinator_behind(offer: Offer, own: Inventory) -> bool:
    """Returns whether a site may have saved steps that its coordinator does not know.

    A record backup reaches the site's disk before any checkpoint that is ordered with
    it. So if the coordinator's record includes the record backup, it has ordered all
    those checkpoints.
    """
    if own.run != offer.run:
        return False
    offered = Timeline(offer.revision or 0, tuple(offer.starts or ()))
    backup = _read_own_backup(own)
    if backup and backup.revision:
        return not offered.includes(backup.timeline)
    # This site has no record backup, or a stored one without a timeline. So only the
    # steps can be compared, unless the run has started anew since.
    if own.restarts != offer.restarts:
        return own.restarts > offer.restarts
    saved_step = offer.saved_step or 0
    if backup:
        return any(step > saved_step for step, _ in backup.saved)
    # A single later checkpoint may have been under way when the coordinator ended.
    return len([step for step, _ in own.saved if step > saved_step]) > 1


def _read_own_backup(inventory: Inventory) -> RecordBackup | None:
    """Returns a site's backup, unless that is missing, damaged or of another run."""
    try:
        backup = parse_backup(inventory.memo)
    except ValueError:
        return None
    return backup if backup.run == inventory.run else None


def index_holders(held: Holdings) -> dict[CheckpointId, set[int]]:
    """Returns the sites that have each checkpoint."""
    holders = defaultdict(set)
    for site, checkpoints in held.items():
        for checkpoint in checkpoints:
            holders[checkpoint].add(site)
    return dict(holders)


class BehindError(Exception):
    """The coordinator has to take `backup` for its record, and serve anew on `port`."""

    def __init__(self, backup: RecordBackup, port: int) -> None:
        super().__init__()
        self.backup = backup
        self.port = port


class Loss(NamedTuple):
    """A start would give up `steps`, since these `sites` do not have `step`."""

    step: int
    sites: list[int]
    steps: StepRange


class SavedWork:
    """Applies the rule at the coordinator.

    Args:
        record: The run's record.
        authority: Knows the coordinator's signature, and who was newly invited.
        accepted: What the command's options accept. That counts only until the next
            checkpoint, since the command may then run on for days.
        note: Receives messages for the user.
    """

    def __init__(
        self,
        record: Record,
        authority: Authority,
        *,
        accepted: AcceptedLosses,
        note: NoteFn,
    ) -> None:
        self._record = record
        self._authority = authority
        self._accepted = accepted
        self._note = note
        self._new_at_start = set(authority.list_accepted_losses())

    def review(self, site: int, inventory: Inventory) -> None:
        """Returns if a site that is ahead may follow the record all the same.

        Raises:
            BehindError: If the site has a later version of this very record.
            ValueError: If the site must be dropped, so that it keeps its steps.
        """
        if not have_histories(inventory.saved):
            raise ValueError("sent a malformed list of checkpoints")
        record = self._record
        backup = _read_own_backup(inventory)
        if (
            backup is not None
            and (backup.run, backup.site) == (record.run, site)
            and backup.revision > record.revision
            and backup.timeline.includes(record.timeline)
            and self._has_signed(inventory.memo)
        ):
            # These invitations are as old as the backup, and accept no later loss.
            self._authority.mark_saved(self._new_at_start)
            raise BehindError(backup, self._authority.port)
        known = record.list_checkpoints()
        unknown = [
            checkpoint.step for checkpoint in inventory.saved if checkpoint not in known
        ]
        if not unknown:
            return
        problem = (
            f"has saved step {max(unknown):,}, which this coordinator does not know"
        )
        steps = StepRange(min(unknown), max(unknown))
        # It is not known yet whether `--change` is meant for other data.
        if not self._accepted.covers(steps, counts_change=False):
            raise ValueError(
                f"{problem}: to go on from it, restore a newer backup, or serve with "
                "--rebuild and another --out, to which any sites that have trained on "
                "without this one bring empty directories; to do without it, run "
                f"`serve {self._accepted.ask(steps)}`, or have this site join with a "
                "new invitation and a new --out"
            )
        label = self._authority.label(site)
        self._note(as_warning(f"site {label} {problem}; it is given up"))

    def _has_signed(self, backup: dict[str, Any]) -> bool:
        """Returns whether a backup is genuine, since no site may dictate the record."""
        expected = self._authority.sign_backup(encode_for_signature(backup))
        given = backup.get("signature", "")
        return given.isascii() and hmac.compare_digest(given, expected)

    def find_unaccepted_loss(
        self,
        step: int,
        held: Holdings,
        parts: Sequence[Collection[int]],
        *,
        num_needed: int = 1,
        counts_invitations: bool = True,
    ) -> Loss | None:
        """Returns the newest loss that forbids a start from `step`, if there is one.

        Args:
            step: The step from which training would start.
            held: What the sites have. Any other site may still have every step.
            parts: For each part of a checkpoint, the sites that could have it.
            num_needed: So many sites must have a part for it to be of use.
            counts_invitations: Whether an invitation can accept the loss. Under masks,
                a site that is replaced costs the whole run.
        """
        record = self._record
        later = [
            checkpoint
            for checkpoint in record.list_checkpoints()
            if checkpoint.step > step and checkpoint.step != record.ordered_step
        ]
        if not later:
            return None
        # The sites may also have completed a save of which the record has not heard.
        unrecorded = (x.step for x in record.list_unrecorded(index_holders(held)))
        last = max(record.saved_step, record.ordered_step, *unrecorded)
        steps = StepRange(step + 1, last)
        if self._accepted.covers(steps):
            return None
        invited = self._authority.list_accepted_losses() if counts_invitations else {}

        def may_bring(site: int, checkpoint: CheckpointId) -> bool:
            """Returns whether a site without a checkpoint may have it elsewhere."""
            if site in record.absentees.get(str(checkpoint.step), ()):
                return False
            if site not in held:
                return True
            # One site's invitation or damage says nothing of another site's directory.
            is_accepted = site in invited and invited[site].covers(steps)
            is_damaged = CheckpointId(checkpoint.step, DAMAGED) in held[site]
            return not (is_accepted or is_damaged)

        for checkpoint in reversed(later):
            awaited: list[list[int]] = []
            for sites in parts:
                lacking = sorted(x for x in sites if checkpoint not in held.get(x, ()))
                if (num_missing := num_needed - (len(sites) - len(lacking))) > 0:
                    asked = [x for x in lacking if may_bring(x, checkpoint)]
                    awaited.append(asked if len(asked) >= num_missing else [])
            # Once one part is gone for good, the others are of no use.
            if awaited and all(awaited):
                # A site that is here can be told what to do.
                asked = max(awaited, key=lambda xs: held.keys() >= set(xs))
                return Loss(checkpoint.step, asked, steps)
        return None

    def advise(self, loss: Loss, *, counts_invitations: bool = True) -> str:
        """Returns the ways out for a site that lacks the step of `loss`."""
        first, last = loss.steps
        remedy = f"`serve {self._accepted.ask(loss.steps)}`"
        if counts_invitations:
            remedy += ", or a new invitation for the site from `diamondc invite`,"
        return (
            f"join with the run directory that has it; if that is lost, {remedy} sends "
            f"all back from step {last:,} to step {first - 1:,}"
        )

    def note_ready(self, site: int, saved: Sequence[CheckpointId]) -> None:
        """Notes that a newly invited site has lost no disk, if it has the last step."""
        if self._record.saved and self._record.saved[-1] in saved:
            self._authority.mark_saved([site])

    def note_holders(self, sites: Collection[int]) -> None:
        """Notes that `sites` have a step of this run, and so accept no later loss."""
        self._authority.mark_saved(sites)
        self._record.absentees = {
            step: [site for site in absentees if site not in sites]
            for step, absentees in self._record.absentees.items()
        }

    def note_checkpoint(self, sites: Collection[int]) -> None:
        """Notes that `sites` have saved a step, whose loss nobody has accepted."""
        self._accepted.expire()
        self._authority.mark_saved(sites)
