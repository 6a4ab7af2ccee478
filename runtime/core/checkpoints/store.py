"""Writes and rotates a run's checkpoints so that a crash never leaves a partial one.

    checkpoints/
      step-00000100/
        state/          arrays, written by Orbax
        MANIFEST.json   checksums, renamed into place last to commit the step
      frozen-*/         the frozen weights that the steps share: see `frozen.py`
      .*.partial        a write or deletion is under way: see `unfinished.py`

In a multi-process run, every process writes its own shards, and rank 0 does all other
file operations, unless each has a copy of its own (`buckets/bucket_copy.py`). The
caller must hold the run directory's lock. For read-only access, use `CheckpointReader`.
"""

import contextlib
import errno
import functools
import math
import os
import shutil
import threading
import warnings
from collections.abc import Callable, Collection, Sequence
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any

from diamond.compiler.parallelism.padding import NO_PADDING, Padding
from diamond.compiler.plan import TensorSpec
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.frozen_check import check_frozen
from diamond.runtime.base.processes.peers import gather_results
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.run_layout import (
    ARCHIVED,
    MAX_TO_KEEP,
    list_former_best,
    parse_step_name,
)
from diamond.runtime.base.storage.visibility import is_listed, refresh
from diamond.runtime.core.checkpoints import (
    frozen,
    leaves,
    manifest,
    orbax_writer,
    unfinished,
)
from diamond.runtime.core.checkpoints.io_errors import wrap_io_errors
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.manifest import (
    STATE_DIR,
    CorruptCheckpointError,
    Manifest,
)
from diamond.runtime.core.checkpoints.reader import CheckpointReader
from diamond.runtime.core.checkpoints.stacks import Stacking
from diamond.runtime.failures import RunError, SetupError

_NO_MANIFEST = (
    f"it lacks its {manifest.NAME}; to use it, restore that file and its name"
)


class AllCorruptError(RunError):
    """Every checkpoint was corrupt, and has been renamed."""


class CheckpointStore(CheckpointReader):
    """A `CheckpointReader` that can also save, rotate and recover checkpoints.

    Args:
        directory: Checkpoint directory. Created on demand.
        warn: Receives warnings, e.g. when a corrupt step is renamed.
        peers: The process group. All of its processes must save and restore together.
        frozen_tensors: Parameters to store once for all steps and replicas.
        stacking: How the states to restore stack their blocks, if they do.
        padding: How the states to save and to restore pad their parameters.

    Attributes:
        best_step: A step that is exempt from rotation, or None. Set by the caller.
        defers_rotation: Whether a save leaves its old steps for the next save, or
            `finish_rotation`, to delete. The most steps on disk at once stay the same.
        kept_steps: The steps that are exempt from rotation.

    Example:
        >>> import tempfile
        >>> import numpy as np
        >>> store = CheckpointStore(Path(tempfile.mkdtemp()))
        >>> path = store.save(3, {"x": np.arange(4.0)}, {"scheme": "tiny"})
        >>> store.recover(), store.restore(3, {"x": np.zeros(4)})["x"].tolist()
        (3, [0.0, 1.0, 2.0, 3.0])
    """

    best_step: int | None = None
    defers_rotation = False
    kept_steps: Collection[int] = ()

    def __init__(
        self,
        directory: Path,
        *,
        warn: Callable[[str], None] = warnings.warn,
        peers: Peers = ALONE,
        frozen_tensors: Sequence[TensorSpec] = (),
        stacking: Stacking | None = None,
        padding: Padding = NO_PADDING,
    ) -> None:
        super().__init__(
            directory, warn=warn, peers=peers, stacking=stacking, padding=padding
        )
        self._frozen = frozen.FrozenWeights(frozen_tensors, peers)
        self._intact_frozen: str | None = None
        self._corrupt_steps: set[int] = set()
        self._unrotated_step: int | None = None

    def recover(self, init: Callable[[], Any] | None = None) -> int | None:
        """Cleans up after a crash and finds the step to resume from.

        Deletes incomplete saves. Corrupt steps newer than the result, and any that have
        lost their manifest, are renamed to `step-NNNNNNNN.damaged`, with a warning.

        Args:
            init: Returns the initial state, from which damaged frozen weights are
                written again if they are the same.

        Returns:
            The newest intact step, or None if nothing has been saved.

        Raises:
            SetupError: If the directory cannot be used.
            RunError: If every step is corrupt, or the frozen weights are.
        """

        def try_recover() -> tuple[int | None, bool]:
            try:
                return self._recover(), False
            except frozen.CorruptFrozenError:
                return None, True

        step, lacks_frozen = self._peers.run_on_first(try_recover)
        if not lacks_frozen:
            return step
        if init is not None:
            reference, arrays = self._frozen.split(leaves.to_arrays(init()))
            if reference.directory in self._peers.run_on_first(self._list_references):
                with wrap_io_errors("the frozen weights could not be written"):
                    self._save_frozen(reference.directory, arrays)
                self._warn(f"`{reference.directory}` was damaged, and is written again")
        return self._peers.run_on_first(self._recover)

    def restore_recovered(self, step: int, abstract: Any) -> Any:
        """Like `restore`, for the step that `recover` has just verified.

        Its frozen weights may have many gigabytes. They are not hashed again, neither
        now nor for the next save.
        """
        reference = self._read_reference(step)
        self._trusted_frozen = reference.directory
        try:
            state = self.restore(step, abstract)
        finally:
            self._trusted_frozen = None
        self._intact_frozen = reference.directory
        self._frozen.recognize(leaves.to_arrays(state), reference)
        return state

    def hold_frozen(self, params: Any) -> None:
        """Has `restore` reuse these frozen parameters, or with None releases them.

        That applies only to the steps that were saved with the very same values.
        """
        arrays = leaves.to_arrays({"params": params})
        name = self._frozen.split(arrays)[0].directory
        self._held = {name: arrays} if name else {}

    def holds_frozen_of(self, step: int) -> bool:
        """Returns whether `restore` would reuse the arrays of `hold_frozen`."""
        return self._read_reference(step).directory in self._held

    def _recover(self) -> int | None:
        with wrap_io_errors(f"{self.directory} cannot be used", SetupError):
            files.make_directory(self.directory)
            self._discard_incomplete()
            for step in list(self._iter_steps()):
                path = self.path(step)
                if self._is_complete(step):  # A crash may have followed the commit.
                    unfinished.unmark(path)
                if path.is_symlink() or (
                    presence.exists(path) and not presence.is_dir(path)
                ):
                    self.quarantine(step, f"{path}: {files.NOT_A_DIRECTORY}")
        try:
            return self._find_latest_intact(self.quarantine)
        except frozen.CorruptFrozenError:
            raise
        except RunError as error:
            raise AllCorruptError(
                f"{error}; they were renamed, and the next run will start at step 0"
            ) from error

    def check_free_space(self, state: Any, count: int = 1) -> None:
        """Checks that checkpoints fit on disk, to fail before training starts.

        Args:
            state: The state to be saved, concrete or abstract.
            count: How many must fit at once, with those that rotation will replace.

        Raises:
            SetupError: If the directory is read-only, cannot rename a subdirectory, or
                has too little free space.
        """
        needed = {
            name: math.prod(array.shape) * array.dtype.itemsize
            for name, array in leaves.to_targets(state).items()
        }

        records = self._record_leaves(state)
        # Their first dims may count replicas, which share one copy.
        own = {(x.name, x.shape[-1:]) for x in records if x.name in self._frozen}

        def has_frozen(entry: list[Any]) -> bool:
            step, reference = entry
            saved = manifest.read_manifest(self.path(step)).leaves
            names = self._read_reference(step).leaves if reference else ()
            return {(x.name, x.shape[-1:]) for x in saved if x.name in names} == own

        def check_disk() -> None:
            with wrap_io_errors(f"{self.directory} cannot be used", SetupError):
                num_kept = sum(not self._is_archived(x) for x in self.all_steps())
                num_new = max(count - num_kept, 1)
                needed_bytes = num_new * sum(
                    n for x, n in needed.items() if x not in self._frozen
                )
                # Another cut of a pipeline gives a stage other frozen weights.
                if not any(map(has_frozen, self.list_metadata(frozen.META_KEY))):
                    needed_bytes += self._frozen.num_bytes
                _probe_rename(self.directory)
                disk = os.statvfs(self.directory)
            free_bytes = disk.f_bavail * disk.f_frsize
            # File systems that do not track their capacity report zero blocks.
            if disk.f_blocks and free_bytes < needed_bytes:
                what = f"{num_new} checkpoints" if num_new > 1 else "a checkpoint"
                raise SetupError(
                    f"{self.directory} has too little space for {what} "
                    f"({format_bytes(needed_bytes)} needed, "
                    f"{format_bytes(free_bytes)} free); {self._storage.way_to_space}"
                )

        self._peers.run_on_first(check_disk)

    def save(self, step: int, state: Any, meta: dict[str, Any]) -> Path:
        """Like `start_save`, but returns the step's directory once it is durable."""
        self.start_save(step, state, meta)()
        return self.path(step)

    def start_save(
        self,
        step: int,
        state: Any,
        meta: dict[str, Any],
        cancelled: threading.Event | None = None,
    ) -> Callable[[], None]:
        """Copies a state to the host and starts to write it. It may then be donated.

        Args:
            step: Number of completed training steps, at least the newest saved one. An
                existing save of it is deleted first, so a crash falls back to the
                previous step.
            state: A pytree of JAX arrays, NumPy arrays and Python scalars.
            meta: JSON-serializable metadata, later returned by `metadata`.
            cancelled: Once set, the step is not committed.

        Returns:
            A function that blocks until the step is durable, and deletes old steps. It
            uses no device, so another thread may call it. It does use the store's
            peers, and must have returned before the store is used again.

        Raises:
            RunError: If writing fails, also from the returned function. Older steps are
                then left untouched.
        """
        path, arrays = self.path(step), leaves.to_arrays(state)
        reference, frozen_arrays = self._split_frozen(arrays)
        for name in reference.leaves:
            arrays.pop(name, None)
        failure = f"the checkpoint of step {step} could not be written"
        with wrap_io_errors(failure):
            if self.defers_rotation and len(self.all_steps()) > MAX_TO_KEEP:
                self._rotate(step, self.best_step)
            if reference.leaves:
                check = functools.partial(check_frozen, state, step, self._peers)
                self._save_frozen(reference.directory, frozen_arrays, check)
                meta = meta | {frozen.META_KEY: reference._asdict()}
            content = Manifest(step, meta, self._record_leaves(state), ())
            finish_write = self._start_write(path, arrays, content, cancelled=cancelled)
        # The best step is read now. When the write ends, it may be one that is not yet
        # saved.
        best_step = self.best_step

        def finish() -> None:
            with wrap_io_errors(failure):
                finish_write()
                # Rotate after committing, so that a crash never leaves too few steps.
                if self.defers_rotation:
                    self._unrotated_step = step
                else:
                    self._peers.run_on_first(lambda: self._rotate(step, best_step))

        return finish

    def finish_rotation(self) -> None:
        """Deletes the old steps that the last save has left, if it has left any."""
        if (step := self._unrotated_step) is not None:
            self._unrotated_step = None
            with wrap_io_errors("an old checkpoint could not be deleted"):
                self._rotate(step, self.best_step)

    def _start_write(
        self,
        path: Path,
        arrays: Arrays,
        content: Manifest,
        max_bytes: int | None = None,
        cancelled: threading.Event | None = None,
        check: Callable[[], None] = lambda: None,
    ) -> Callable[[], None]:
        """Replaces the directory `path`. The result commits it with `content`.

        Once the arrays are written, `check` may raise an error to prevent that.
        """

        def make_directory() -> None:
            self._storage.check_held()
            is_step = parse_step_name(path.name) is not None
            if is_step and unfinished.lacks_manifest(path):
                self.quarantine(content.step, _NO_MANIFEST)
            _delete_step(path)  # An interrupted save may have left files behind.
            files.make_directory(path)
            unfinished.mark(path)

        def commit() -> None:
            records = self._record_files(path)
            if cancelled and cancelled.is_set():
                raise RunError(f"writing {path} was cancelled")
            manifest.write_manifest(replace(content, files=records), path)
            unfinished.unmark(path)

        self._peers.run_on_first(make_directory)
        refresh(path / STATE_DIR)
        content, wait = self._write_arrays(path / STATE_DIR, arrays, content, max_bytes)

        def finish() -> None:
            wait()
            check()
            self._peers.all_gather("saved")  # Barrier: every shard is now written.
            self._peers.run_on_first(commit)

        return finish

    def _record_leaves(self, state: Any) -> tuple[manifest.LeafRecord, ...]:
        """Describes a state's arrays as they are stored, which is without padding."""
        return tuple(
            replace(leaf, shape=self._padding.find_true_shape(leaf.name, leaf.shape))
            for leaf in leaves.record_leaves(state)
        )

    def _split_frozen(self, arrays: Arrays) -> tuple[frozen.Reference, Arrays]:
        """Returns a step's reference to its frozen weights, and those to be stored."""
        return self._frozen.split(arrays)

    def _write_arrays(
        self, path: Path, arrays: Arrays, content: Manifest, max_bytes: int | None
    ) -> tuple[Manifest, Callable[[], None]]:
        """Starts a write. Returns the arrays' manifest, and a function that waits."""
        is_shared = self._storage.is_shared
        return content, orbax_writer.start_write(
            path, arrays, max_bytes, is_shared, self._padding
        )

    def _record_files(self, path: Path) -> tuple[manifest.FileRecord, ...]:
        """Returns the checksums of a directory whose arrays are all written."""
        return _record_shards(path, ALONE if self._storage.is_shared else self._peers)

    def _save_frozen(
        self, name: str, arrays: Arrays, check: Callable[[], None] = lambda: None
    ) -> None:
        """Writes a directory of frozen weights, unless it is there and intact.

        That can take minutes, and a bit that flipped meanwhile would be in every later
        checkpoint. So `check` must pass after the write.
        """
        path = self.directory / name

        def is_intact() -> bool:
            if not is_listed(path):
                return False
            if name != self._intact_frozen:
                self._fetch(path)
            elif not self._storage.is_shared:  # Other ranks have the other shards.
                return True
            with contextlib.suppress(frozen.CorruptFrozenError):
                # Reading them for every checkpoint would take longer than the rest.
                frozen.verify(path, reads_files=name != self._intact_frozen)
                return True
            return False

        if not self._peers.run_on_first(is_intact):
            meta = {frozen.META_KEY: name}
            content = Manifest(0, meta, self._record_leaves(arrays), ())
            max_bytes = frozen.limit_bytes(arrays)
            self._start_write(path, arrays, content, max_bytes, check=check)()
        self._intact_frozen = name

    def discard_after(self, step: int) -> None:
        """Deletes the later steps, once the run has gone back to before them."""
        with wrap_io_errors(f"{self.directory} cannot be used"):
            for later_step in self.all_steps():
                if later_step > step:
                    _discard_step(self.path(later_step))

    def discard(self, step: int) -> None:
        """Deletes one step."""
        with wrap_io_errors(f"{self.directory} cannot be used"):
            _discard_step(self.path(step))

    def discard_incomplete(self) -> None:
        """Deletes what failed saves have left, and renames other incomplete steps."""
        with wrap_io_errors(f"{self.directory} cannot be used"):
            self._discard_incomplete()

    def _discard_incomplete(self) -> None:
        for step in self.list_without_manifest():
            self.quarantine(step, _NO_MANIFEST)
        for step in set(self._iter_steps()).difference(self.all_steps()):
            _discard_step(self.path(step))

    def list_without_manifest(self) -> list[int]:
        """Returns the steps that lack their manifest, unless a crash explains that."""
        steps = [
            x for x in self._iter_steps() if unfinished.lacks_manifest(self.path(x))
        ]
        return sorted({*steps, *self._storage.list_without_manifest(self.directory)})

    def _rotate(self, step: int, best_step: int | None) -> None:
        """Deletes old steps, and then the frozen weights that only they needed."""
        for old_step in self.all_steps()[:-MAX_TO_KEEP]:
            # Under actors, a slow process must not delete steps that are later than its
            # own.
            if (
                old_step != best_step
                and old_step < step
                and not self._is_archived(old_step)
                and not self._is_former_best(old_step)
            ):
                _discard_step(self.path(old_step))
        # A step without a readable manifest may need any frozen weights.
        with contextlib.suppress(SetupError, CorruptCheckpointError):
            for path in presence.glob(self.directory, "frozen-*"):
                is_ours = frozen.DIRECTORY_PATTERN.fullmatch(path.name)
                if is_ours and path.name not in self._list_references():
                    for file in presence.glob(
                        self.directory, f"step-*/{manifest.NAME}"
                    ):
                        manifest.read_manifest(file.parent)
                    for renamed in presence.glob(self.directory, "step-*.damaged*"):
                        manifest.read_manifest(renamed)
                    _discard_step(path)

    def _is_former_best(self, step: int) -> bool:
        """Returns whether the newest checkpoint may list a step as a former result."""
        try:
            return step in list_former_best(self.metadata(self.all_steps()[-1]))
        except CorruptCheckpointError, SetupError:  # The next rotation can tell.
            return True

    def _is_archived(self, step: int) -> bool:
        """Returns whether a step may be archived, whatever the scheme says by now."""
        if step in self.kept_steps:
            return True
        try:
            return self.metadata(step).get(ARCHIVED) is True
        except CorruptCheckpointError as error:
            # Under actors, the manifest may be missing because another process has just
            # deleted the step.
            if step not in self._corrupt_steps and self._is_complete(step):
                self._corrupt_steps.add(step)
                self._warn(
                    f"the checkpoint of step {step} is corrupt, and is kept because it "
                    f"may be archived: {error}; restore that file, or delete the step"
                )
            return True
        except SetupError:  # The error may pass, and a deletion would not.
            return True

    def _list_references(self) -> list[str]:
        """Returns the frozen weights that steps need, including renamed steps."""
        names = set()
        for path in presence.glob(self.directory, "step-*"):
            with contextlib.suppress(CorruptCheckpointError):
                names.add(frozen.read_reference(manifest.read_manifest(path)).directory)
        return sorted(names - {""})

    def quarantine(self, step: int, reason: str) -> None:
        """Renames a corrupt step so that it is ignored but can still be inspected."""
        path = self.path(step)
        renamed = path.with_suffix(".damaged")
        number = 0
        while presence.exists(renamed):
            number += 1
            renamed = path.with_suffix(f".damaged{number}")
        self._storage.fetch(path, self._storage.list_shards(path))
        path.rename(renamed)
        self._warn(
            f"the checkpoint of step {step} is corrupt and was renamed to "
            f"{renamed.name}: {reason}"
        )

    def list_quarantined(self, *, needs_manifest: bool = False) -> list[int]:
        """Returns the steps that `quarantine` has renamed, in ascending order."""
        paths = [
            path
            for path in presence.glob(self.directory, "step-*.damaged*")
            if not (needs_manifest and unfinished.lacks_manifest(path))
        ]
        numbers = (path.stem.removeprefix("step-") for path in paths)
        return sorted({int(number) for number in numbers if number.isdecimal()})


def _record_shards(path: Path, peers: Peers) -> tuple[manifest.FileRecord, ...]:
    """Records the files on all disks. Of one that several have, the first's counts."""
    by_rank = gather_results(
        peers, lambda: list(map(astuple, manifest.record_files(path)))
    )
    records: dict[str, manifest.FileRecord] = {}
    for rank, rows in enumerate(by_rank):
        for name, num_bytes, digest in rows:
            if name not in records:
                records[name] = manifest.FileRecord(name, num_bytes, digest)
            elif rank == peers.rank:
                (path / name).unlink()
    return tuple(sorted(records.values(), key=lambda record: Path(record.path)))


def _probe_rename(directory: Path) -> None:
    """Renames a subdirectory, as Orbax will. Mounted buckets often refuse that."""
    source, target = directory / ".probe", directory / ".probe.renamed"
    try:
        files.make_directory(source)
        files.rename(source, target)
    finally:
        for path in (source, target):
            with contextlib.suppress(OSError):
                path.rmdir()


def _discard_step(path: Path) -> None:
    """Like `_delete_step`, but leaves files that are in use to the next `recover`."""
    try:
        _delete_step(path)
    except OSError as error:
        # NFS and FUSE keep a deleted file in its directory while a reader has it open.
        if error.errno not in (errno.ENOTEMPTY, errno.EBUSY):
            raise


def _delete_step(path: Path) -> None:
    """Deletes the files that a store wrote for a step, leaving any others in place."""
    if path.is_symlink() or not presence.is_dir(path):
        return
    unfinished.mark(path)
    # The manifest goes first, so that a half-deleted step is incomplete, not corrupt.
    (path / manifest.NAME).unlink(missing_ok=True)
    for partial in presence.glob(path, f"*{files.PARTIAL_SUFFIX}"):
        if files.strip_partial(partial.name) == manifest.NAME:
            partial.unlink(missing_ok=True)
    for entry in (
        path / STATE_DIR,
        *presence.glob(path, f"{STATE_DIR}.orbax-checkpoint-tmp*"),
    ):
        if entry.is_symlink() or not presence.is_dir(entry):
            entry.unlink(missing_ok=True)
        else:
            shutil.rmtree(entry)
    with contextlib.suppress(OSError):  # Not empty: the user has added files.
        path.rmdir()
    unfinished.unmark(path)
