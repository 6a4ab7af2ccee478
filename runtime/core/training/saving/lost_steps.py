"""Detects missing checkpoints, by comparing a run's log with its directory.

The usual cause is a copy that is incomplete or still arriving. The run's log tells how
far it had got, but not which steps it had saved. So a start is refused only where no
crash can be the cause. In other cases it gets a warning, and the log is kept.
"""

import hashlib

from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.storage.log_pieces import open_log
from diamond.runtime.base.storage.run_layout import MANIFEST_FILE, RunDirectory
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.training.metrics import BLOCK_BYTES, iter_records
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.failures import SetupError, wrap_os_errors

_WAY_OUT = (
    "if it is a copy, let that finish or make it again; to begin anew, choose another "
    "output directory"
)


def check_complete(store: RunStore) -> None:
    """Refuses a run that has lost all its checkpoints, before anything is changed.

    Raises:
        SetupError: If their folder is gone, or all their manifests are.
    """
    run, checkpoints = store.run, store.checkpoints
    # A start creates the folder before the log, but a bucket has no empty folders.
    is_shared = find_run_storage(run.path).is_shared
    is_gone = is_shared and not presence.exists(run.checkpoints)
    if is_gone and (step := _read_logged_step(run)):
        raise SetupError(
            f"{run.path} had reached step {step:,}, but its folder "
            f"`{run.checkpoints.name}` is missing: {_WAY_OUT}"
        )
    with wrap_os_errors(f"{run.checkpoints} cannot be used"):
        steps = [] if checkpoints.all_steps() else checkpoints.list_without_manifest()
    # A single one may be a first save that was killed under an earlier release.
    if len(steps) > 1:
        raise SetupError(
            f"{show_urls(run.path)} had saved step {max(steps):,}, but its "
            f"{len(steps)} checkpoints all lack their {MANIFEST_FILE}: {_WAY_OUT}"
        )


def report_lost_steps(store: RunStore, checkpoint_every: int | None) -> None:
    """Warns if a recovered run begins anew, or goes back further than after a crash.

    A start drops the later records from the log, so the whole log is copied first.
    """
    run, start = store.run, store.latest_step or 0
    logged = _read_logged_step(run)
    if logged <= start:
        return
    # A save is written in the background, and only the next one waits for it.
    has_missed_saves = checkpoint_every and logged > start + 2 * checkpoint_every
    has_damaged = any(start < x <= logged for x in store.checkpoints.list_quarantined())
    if start and not has_missed_saves and not has_damaged:
        return
    outcome = "has no intact checkpoint, and begins anew"
    if start:
        outcome = f"its newest intact checkpoint is of step {start:,}"
    store.warn(
        as_warning(
            f"{show_urls(run.path)} had reached step {logged:,}, but {outcome}; the "
            f"log up to there is kept as {_copy_log(run)}"
        )
    )


def _read_logged_step(run: RunDirectory) -> int:
    """Returns the last step whose training loss is in the log, or 0."""
    with wrap_os_errors(f"{run.metrics} cannot be read"):
        records = iter_records(run.metrics, ["loss"], backwards=True)
        return next((record["step"] for record in records), 0)


def _copy_log(run: RunDirectory) -> str:
    """Copies the log, and returns the copy's name, which only an equal log gets too."""
    with (
        wrap_os_errors(f"{run.metrics} cannot be copied"),
        open_log(run.path, run.metrics.name) as log,
    ):
        digest = hashlib.sha256()
        while block := log.read(BLOCK_BYTES):
            digest.update(block)
        name = f"{run.metrics.stem}-{digest.hexdigest()[:8]}{run.metrics.suffix}"
        log.seek(0)
        files.write_atomic(run.path, name, iter(log))
    return name
