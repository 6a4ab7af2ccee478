"""Saves the checkpoints of a run, each whole or not at all.

    checkpoints/
      step-00000100/
        state/          written by Orbax
        MANIFEST.json   renamed in last; without it the step does not exist

A damaged step is renamed to `step-00000100.damaged`, and the run goes on from an older
one. Only files that a store wrote are deleted. The caller must hold the run folder's
lock; to read only, take a `CheckpointReader`. Of several processes each writes the
parts of arrays that it has. The first one does everything else, and writes the manifest
once all parts are there.
"""

import contextlib
import math
import os
import shutil
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
from orbax.checkpoint.experimental import v1 as ocp

from diamond.compiler.program.explain import format_quantity
from diamond.runtime import files
from diamond.runtime.checkpoints import leaves, manifest
from diamond.runtime.checkpoints.manifest import CorruptCheckpointError, Manifest
from diamond.runtime.checkpoints.reader import (
    STATE,
    CheckpointReader,
    explain_io_errors,
)
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.processes import ALONE, Peers


class CheckpointStore(CheckpointReader):
    """Saves, restores and deletes the checkpoints in a folder.

    Attributes:
        folder: The folder.
        max_to_keep: How many complete steps to keep; older ones are deleted.
        best_step: A step that is kept in addition, if any.

    Example:
        >>> import tempfile
        >>> import numpy as np
        >>> store = CheckpointStore(Path(tempfile.mkdtemp()))
        >>> path = store.save(3, {"x": np.arange(4.0)}, {"scheme": "tiny"})
        >>> store.recover(), store.restore(3, {"x": np.zeros(4)})["x"].tolist()
        (3, [0.0, 1.0, 2.0, 3.0])
    """

    def __init__(
        self,
        folder: Path,
        *,
        max_to_keep: int = 2,
        warn: Callable[[str], None] = warnings.warn,
        peers: Peers = ALONE,
    ) -> None:
        """Opens a folder of checkpoints, which need not exist.

        Args:
            folder: The folder.
            max_to_keep: How many complete steps to keep, at least 2: the newest may be
                damaged.
            warn: Called with a message when a damaged step is renamed.
            peers: The processes that save and restore together.
        """
        if max_to_keep < 2:
            raise ValueError(f"at least 2 checkpoints must be kept, not {max_to_keep}")
        super().__init__(folder, warn=warn, peers=peers)
        self.max_to_keep = max_to_keep
        self.best_step: int | None = None

    def recover(self) -> int | None:
        """Returns the step to go on from, or None where none was ever saved.

        What is left of a save that was cut short is deleted. Damaged steps are renamed,
        with a warning that names the damaged file.

        Raises:
            SetupError: If the folder cannot be used.
            RunError: If every step is damaged.
        """
        return self._peers.run_on_first(self._recover)

    def _recover(self) -> int | None:
        with explain_io_errors(f"{self.folder} cannot be used", SetupError):
            files.make_folder(self.folder)
            for step, path in list(self._entries()):
                if not self._is_complete(step):
                    _remove(path)
                if path.is_symlink() or (path.exists() and not path.is_dir()):
                    damage = CorruptCheckpointError(f"{path}: is no folder, or a link")
                    self._set_aside(step, damage)
        try:
            return self._find_newest_undamaged(self._set_aside)
        except RunError as error:
            raise RunError(
                f"{error}; they were set aside and the next start begins at step 0"
            ) from error

    def check_free_space(self, state: Any) -> None:
        """Checks that a checkpoint can be written, before any step is taken.

        Args:
            state: The state to save, or its shapes.

        Raises:
            SetupError: If the folder cannot be written to, or has no room.
        """
        arrays = leaves.to_targets(state).values()
        needed = sum(math.prod(array.shape) * array.dtype.itemsize for array in arrays)

        def check() -> None:
            with (
                explain_io_errors(f"{self.folder} cannot be used", SetupError),
                tempfile.TemporaryFile(dir=self.folder),  # raises if it may not write
            ):
                disk = os.statvfs(self.folder)
            free = disk.f_bavail * disk.f_frsize
            if disk.f_blocks and free < needed:  # 0 blocks: the file system cannot tell
                raise SetupError(
                    f"{self.folder} has no room for one checkpoint, of "
                    f"{format_quantity(needed, 'B')}: {format_quantity(free, 'B')} are "
                    "free; give a folder on another disk with --out"
                )

        self._peers.run_on_first(check)

    def save(self, step: int, state: Any, meta: dict[str, Any]) -> Path:
        """Saves a state and returns its folder, once everything is on the disk.

        Args:
            step: Steps taken.
            state: Any pytree of JAX arrays, NumPy arrays and Python numbers.
            meta: JSON, which `metadata` returns.

        Raises:
            RunError: If it cannot be written; older steps are untouched.
        """
        path = self.path(step)

        def make_folder() -> None:
            _remove(path)  # what is left of a save that was cut short
            files.make_folder(path)

        def complete() -> None:
            records = manifest.record_files(path, STATE)
            content = Manifest(step, meta, leaves.record_leaves(state), records)
            manifest.write_manifest(content, path)
            # Only now, so that there are always `max_to_keep` complete steps.
            for old_step in self.all_steps()[: -self.max_to_keep]:
                if old_step != self.best_step:
                    _remove(self.path(old_step))

        context = ocp.Context()
        if jax.process_count() == 1:
            # Orbax takes a slice of an array from each replica, by a program that it
            # compiles for each shape and device. That pays only for large arrays.
            context.array.saving.min_slice_bytes_for_replica_parallel = 2**20
        with explain_io_errors(f"the checkpoint of step {step} could not be written"):
            self._peers.run_on_first(make_folder)
            with context:
                ocp.save(path / STATE, leaves.to_arrays(state))
            self._peers.all_gather("saved")  # the parts of all processes are there
            self._peers.run_on_first(complete)
        return path

    def _set_aside(self, step: int, damage: CorruptCheckpointError) -> None:
        """Renames a damaged step, so that no later start takes it."""
        path = self.path(step)
        number = 0
        while (
            renamed := path.with_name(f"{path.name}.damaged{number or ''}")
        ).exists():
            number += 1
        path.rename(renamed)
        self._warn(
            f"the checkpoint of step {step} is damaged and was set aside"
            f" as {renamed.name}: {damage}"
        )


def _remove(path: Path) -> None:
    """Deletes a step; first its manifest, without which it does not exist.

    Only files that a store writes are deleted. A folder with other files stays.
    """
    if path.is_symlink() or not path.is_dir():
        return
    (path / manifest.NAME).unlink(missing_ok=True)
    (path / manifest.PARTIAL).unlink(missing_ok=True)
    for entry in path.glob(f"{STATE}*"):
        if entry.is_symlink() or not entry.is_dir():
            entry.unlink()
        else:
            shutil.rmtree(entry)
    with contextlib.suppress(OSError):  # other files are in it
        path.rmdir()
