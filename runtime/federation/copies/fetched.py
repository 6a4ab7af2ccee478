"""Reads a pipeline's checkpoints from a partial copy of the coordinator's directory.

People fetch the run directory without its folder `sites/`, which has the private keys
but also the coordinator's saved state. `--rebuild` can go on from what is left.
"""

import contextlib
from dataclasses import dataclass

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.checkpoints import (
    CheckpointReader,
    CorruptCheckpointError,
    manifest,
)
from diamond.runtime.core.checkpoints.identity import Meta
from diamond.runtime.federation.copies.store import CUT
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.state.record_backup import (
    OWN_BACKUP_FILE,
    RecordBackup,
    parse_backup,
    read_backup,
)
from diamond.runtime.federation.state.site_store import HISTORY


@dataclass(frozen=True)
class FetchedCopy:
    """What a directory has of a pipeline's run.

    Attributes:
        copies: The intact copies, oldest first.
        meta: The metadata of the newest of them, or nothing if there is none.
        backup: The record backup that the coordinator had for itself, if any.
    """

    copies: list[CheckpointId]
    meta: Meta
    backup: RecordBackup | None

    def belongs_to(self, backup: RecordBackup) -> bool:
        """Returns whether this is from the run of a site's record backup."""
        if self.backup:
            return self.backup.run == backup.run
        # A copy itself does not name its run, but has settings that the run has had.
        metas = [backup.meta, *(x.meta for x in backup.former)]
        return not self.meta or any(
            meta.get("fields", {}).items() >= self.meta["fields"].items()
            for meta in metas
        )


def has_copy(run: RunDirectory) -> bool:
    """Returns whether a directory is that of a pipeline's coordinator, or a copy."""
    return bool(_list_copied_steps(run) or read_backup(run.path, OWN_BACKUP_FILE))


def read_fetched_copy(run: RunDirectory, note: NoteFn) -> FetchedCopy | None:
    """Returns what `run` has of a pipeline, or None unless `has_copy`."""
    if not has_copy(run):
        return None
    copies = []
    meta: Meta = {}
    for step, checkpoints in _list_copied_steps(run):
        folder = checkpoints.path(step)
        try:
            # The coordinator may have deleted a step while it was being fetched.
            manifest.check_files(manifest.read_manifest(folder), folder)
        except CorruptCheckpointError as error:
            note(as_warning(f"the copy of step {step:,} is damaged: {error}"))
        else:
            meta = checkpoints.metadata(step)
            copies.append(CheckpointId(step, meta[HISTORY]))
    backup = None
    with contextlib.suppress(ValueError):
        backup = parse_backup(read_backup(run.path, OWN_BACKUP_FILE))
    return FetchedCopy(copies=copies, meta=meta, backup=backup)


def _list_copied_steps(run: RunDirectory) -> list[tuple[int, CheckpointReader]]:
    """Returns each copy's step with the reader of its folder, oldest first."""
    readers = [CheckpointReader(x.checkpoints) for x in (run.last_copy, run)]
    by_step = {
        step: reader
        for reader in readers
        for step, cut in reader.list_metadata(CUT)
        if cut
    }
    return sorted(by_step.items())
