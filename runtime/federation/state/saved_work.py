"""Decides whether a served run may give up steps that it has saved.

The rule is that no machine gives up a saved step unless a person has accepted that
loss. A site deletes its later checkpoints once it is told to train from an earlier
one, so the rule is enforced before training starts. It has two parts.

The coordinator may be behind, as after it was restored from a backup. A site finds
that out with `is_coordinator_behind`, and then follows no offer until
`SavedWork.review` has seen the site's record backup, from which the coordinator catches
up.

Or a site may be behind, as after it has joined in the wrong directory. The run then
waits for as long as `SavedWork.find_unaccepted_loss` finds a step that an earlier start
would cost. A person accepts the loss with a new invitation, or with `--change`.

Three kinds of step go without asking: one that is rotated out by later ones, one that
its only holder has found damaged, and one whose saving a failure may have cut short.
"""

import hmac
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from diamond.runtime.federation.messages.checkpoint_id import (
    CheckpointId,
    have_histories,
)
from diamond.runtime.federation.messages.protocol import (
    DAMAGED,
    Inventory,
    Offer,
)
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.state.record import Record
from diamond.runtime.federation.state.record_backup import (
    RecordBackup,
    encode_for_signature,
    parse_backup,
)
from diamond.runtime.federation.state.timeline import (
    Timeline,
)
from diamond.runtime.system.notes import NoteFn, as_warning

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
    # A record backup of format 4 has no timeline, and older sites have none. Only their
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
    """A saved `step` that the run would give up, since these `sites` do not have it."""

    step: int
    sites: list[int]


class SavedWork:
    """Applies the rule at the coordinator.

    Args:
        record: The run's record.
        authority: Knows the coordinator's signature, and who was newly invited.
        accepts_loss: Whether the user has passed `--change`. That counts only until the
            next checkpoint, since the command may then run on for days.
        note: Receives messages for the user.
        is_rebuilt: Whether the user has passed `--rebuild`. Only then does `--change`
            cover steps that the record lacks, since nobody may have known of those.
    """

    def __init__(
        self,
        record: Record,
        authority: Authority,
        *,
        accepts_loss: bool,
        note: NoteFn,
        is_rebuilt: bool = False,
    ) -> None:
        self._record = record
        self._authority = authority
        self._accepts_loss = accepts_loss
        self._note = note
        self._is_rebuilt = is_rebuilt
        self._new_at_start = authority.list_new()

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
        if not (self._accepts_loss and self._is_rebuilt):
            raise ValueError(
                f"{problem}: to go on from it, restore a newer backup, or serve with "
                "--rebuild and another --out, to which any sites that have trained on "
                "without this one bring empty directories; to do without it, this site "
                "joins with a new invitation and a new --out"
            )
        label = self._authority.label(site)
        self._note(as_warning(f"site {label} {problem}; --change gives it up"))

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
        needs_change: bool = False,
        unfinished: CheckpointId | None = None,
    ) -> Loss | None:
        """Returns the newest loss that forbids a start from `step`, if there is one.

        Args:
            step: The step from which training would start.
            held: What the sites have. Any other site may still have every step.
            parts: For each part of a checkpoint, the sites that could have it.
            num_needed: So many sites must have a part for it to be of use.
            needs_change: Whether an invitation is too little to accept the loss. Under
                masks, a site that is replaced costs the whole run.
            unfinished: A checkpoint whose saving may have been cut short.
        """
        recorded = self._record.list_checkpoints()
        later = [x for x in recorded if x.step > step and x != unfinished]
        if self._accepts_loss or not later:
            return None
        new_sites = set() if needs_change else self._authority.list_new()

        def find_open_loss(loss: Loss, num_missing: int) -> Loss | None:
            """Returns the loss with the sites to ask, or None if the part is gone.

            The part would be of use if `num_missing` more sites brought it.
            """
            is_explained = all(site in held for site in loss.sites) and any(
                site in new_sites or CheckpointId(loss.step, DAMAGED) in held[site]
                for site in loss.sites
            )
            if not is_explained:
                return loss
            # One site's invitation or damage says nothing of another site's directory.
            # A site that has saved before and now has nothing may have joined in the
            # wrong place. One with only older steps is taken to have been away, since
            # the record does not say which sites have saved a step.
            empty = [x for x in loss.sites if not held[x] and x not in new_sites]
            return Loss(loss.step, empty) if len(empty) >= num_missing else None

        for checkpoint in reversed(later):
            losses = []
            for sites in parts:
                lacking = sorted(x for x in sites if checkpoint not in held.get(x, ()))
                num_missing = num_needed - (len(sites) - len(lacking))
                if num_missing > 0:
                    loss = Loss(checkpoint.step, lacking)
                    losses.append(find_open_loss(loss, num_missing))
            # Once one part is gone for good, the others are of no use.
            if losses and None not in losses:
                # A site that is here can be told what to do.
                return max(
                    filter(None, losses), key=lambda x: held.keys() >= set(x.sites)
                )
        return None

    def note_ready(self, site: int, saved: Sequence[CheckpointId]) -> None:
        """Notes that a newly invited site has lost no disk, if it has the last step."""
        if self._record.saved and self._record.saved[-1] in saved:
            self._authority.mark_saved([site])

    def note_holders(self, sites: Collection[int]) -> None:
        """Notes that `sites` have a step of this run, and so accept no later loss."""
        self._authority.mark_saved(sites)

    def note_checkpoint(self, sites: Collection[int]) -> None:
        """Notes that `sites` have saved a step, whose loss nobody has accepted."""
        self._accepts_loss = False
        self._authority.mark_saved(sites)


def advise_on_loss(step: int, *, needs_change: bool = False) -> str:
    """Returns the ways out for a site without which all would go back to `step`."""
    remedy = "`serve --change`"
    if not needs_change:
        remedy = f"a new invitation for the site, or {remedy},"
    return (
        f"join with the run directory that has it; if that is lost, {remedy} sends all "
        f"back to step {step:,}"
    )
