"""Copies the folder of a checkpoint, for a branch or as a backup while it is replaced.

A checkpoint's files never change, so a copy consists of hard links and takes no space,
wherever the file system has such links.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.run_layout import (
    RunDirectory,
    format_step_name,
    split_checkpoint,
)
from diamond.runtime.core.checkpoints import frozen, manifest, unfinished
from diamond.runtime.failures import Failure, SetupError, wrap_os_errors

# The suffix is not `.backup`, which a user may well have given to a copy of their own.
_BACKUP_SUFFIX = ".being-replaced"


def copy_checkpoint(checkpoint: Path, run: RunDirectory, **meta: Any) -> None:
    """Gives a new run the checkpoint from which it branches, with `meta` added to it.

    Raises:
        SetupError: If the checkpoint is gone, or its files cannot be copied.
    """
    origin_dir, step = split_checkpoint(checkpoint)
    origin = RunDirectory(origin_dir)
    if step not in (steps := origin.list_saved_steps()):
        raise SetupError(f"{checkpoint} is gone: branch from another checkpoint")
    saved = manifest.read_manifest(checkpoint)
    with wrap_os_errors(f"{checkpoint} cannot be copied to {run.path}"):
        # The checksums are those of the data that the origin read last, which may have
        # changed since this checkpoint.
        latest = origin.checkpoints / format_step_name(max(steps))
        fields = manifest.read_manifest(latest).meta.get("fields")
        if presence.exists(origin.blocks) and fields == saved.meta.get("fields"):
            shutil.copytree(origin.blocks, run.blocks, dirs_exist_ok=True)
        # Frozen weights, such as the base under LoRA, lie beside the step's folder.
        if name := frozen.read_reference(saved).directory:
            share_folder(origin.checkpoints / name, run.checkpoints / name)
        target = run.checkpoints / checkpoint.name
        run.checkpoints.mkdir(parents=True, exist_ok=True)
        unfinished.mark(target)
        _share_arrays(checkpoint, target)
        manifest.write_manifest(replace(saved, meta=saved.meta | meta), target)
        unfinished.unmark(target)


def share_folder(source: Path, target: Path) -> None:
    """Copies a checkpoint's folder, replacing what an interrupted copy has left."""
    _share_arrays(source, target)
    files.write_atomic(target, manifest.NAME, (source / manifest.NAME).read_bytes())


def _share_arrays(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    # The manifest comes last, since a folder counts as complete once it has that file.
    all_but_manifest = shutil.ignore_patterns(manifest.NAME)
    shutil.copytree(source, target, ignore=all_but_manifest, copy_function=_share_file)
    # A power cut must not leave a complete folder whose files were never written.
    for folder, _, _ in os.walk(target):
        manifest.fsync_directory(Path(folder))


@contextlib.contextmanager
def keep_backup(step: Path) -> Iterator[None]:
    """Keeps a copy of a step's folder, if it is complete, while the block replaces it.

    Saving a step again begins by deleting it. If the block fails, the copy is put back.
    After a kill, or a `KeyboardInterrupt` that leaves the write going on, that is left
    to `restore_backups` at the next start.
    """
    try:
        if _is_complete(step):
            with wrap_os_errors(f"{step} cannot be copied before it is replaced"):
                share_folder(step, step.with_suffix(_BACKUP_SUFFIX))
        yield
    except Exception:
        # The first error says what went wrong, and the next start tries this again.
        with contextlib.suppress(Failure):
            restore_backups(step.parent)
        raise
    restore_backups(step.parent)


def restore_backups(directory: Path) -> None:
    """Puts back each step whose replacement is incomplete, and deletes all backups."""
    with wrap_os_errors(f"{directory} cannot be used"):
        for backup in presence.glob(directory, f"step-*{_BACKUP_SUFFIX}"):
            step = backup.with_suffix("")
            if _is_complete(backup) and not _is_complete(step):
                share_folder(backup, step)
            # The manifest goes first, so that a half-deleted backup is never put back.
            (backup / manifest.NAME).unlink(missing_ok=True)
            shutil.rmtree(backup, ignore_errors=True)


def _is_complete(folder: Path) -> bool:
    return presence.exists(folder / manifest.NAME)


def _share_file(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
        with Path(target).open("rb") as file:
            files.sync(file.fileno())
