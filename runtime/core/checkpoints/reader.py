"""Read-only access to a run's checkpoints.

Every restore first verifies the files against the step's manifest. The reader takes no
lock, so it can be used while a live run saves new steps and deletes old ones.

Besides parameters and optimizer state, a state holds `rules/` (state of replica
synchronization, e.g. outer momentum), `mixers/` (compression state, e.g. residuals) and
`average/` (a running parameter average). These need special care when a run resumes
with a different mesh or configuration.

Every restore also rearranges a model's blocks if the checkpoint has them in another
layout than the state to restore (`stacks.py`), and adds the state's padding.
"""

import contextlib
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
from orbax.checkpoint.experimental import v1 as ocp

from diamond.compiler.parallelism.padding import NO_PADDING, Padding
from diamond.compiler.plan import Plan
from diamond.compiler.program.batches import put_global_array
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.run_layout import format_step_name, parse_step_name
from diamond.runtime.base.storage.visibility import refresh
from diamond.runtime.core.checkpoints import (
    frozen,
    leaves,
    manifest,
    reshard,
    resize,
    stacks,
)
from diamond.runtime.core.checkpoints.io_errors import wrap_io_errors
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.manifest import CorruptCheckpointError
from diamond.runtime.core.checkpoints.mismatches import (
    Records,
    check_part,
    check_precision,
    collect_names,
    find_mismatches,
    make_mismatch_error,
    resize_records,
    select_targets,
)
from diamond.runtime.core.checkpoints.regions import RegionReader
from diamond.runtime.failures import RunError
from diamond.runtime.upgrade import muon_moments
from diamond.runtime.upgrade.gained_parameters import make_gained


class CheckpointReader:
    """Lists, verifies and restores checkpoints.

    Args:
        directory: Directory of `step-NNNNNNNN` subdirectories. It need not exist.
        warn: Receives warnings, e.g. when a corrupt step is skipped.
        peers: The process group. All of its processes must restore together.
        stacking: How the states to restore stack their blocks. Without it, a state
            with stacks is taken to have them in the order of the checkpoint.
        padding: How those states pad their parameters. Checkpoints have no padding.
    """

    def __init__(
        self,
        directory: Path,
        *,
        warn: Callable[[str], None] = warnings.warn,
        peers: Peers = ALONE,
        stacking: stacks.Stacking | None = None,
        padding: Padding = NO_PADDING,
    ) -> None:
        # Resolve only the parent, so that a symlinked `directory` is rejected later.
        self.directory = directory.parent.resolve() / directory.name
        self._warn, self._stacking, self._padding = warn, stacking, padding
        self._storage = find_run_storage(self.directory.parent)
        self._peers = self._storage.on_each_disk(peers)
        # These frozen weights are in memory already, by the name of their directory.
        self._held: dict[str, Arrays] = {}
        self._trusted_frozen: str | None = None  # Its files have just been verified.

    def path(self, step: int) -> Path:
        """Returns the directory for `step`, whether or not it exists."""
        return self.directory / format_step_name(step)

    def all_steps(self) -> tuple[int, ...]:
        """Returns the steps that have a manifest, oldest first, without verifying."""
        return tuple(sorted(filter(self._is_complete, self._iter_steps())))

    def latest_step(self) -> int | None:
        """Returns the newest intact step, or None if nothing has been saved.

        Raises:
            RunError: If every step is corrupt or the directory cannot be listed.
            SetupError: If an I/O error prevents verifying a step.
        """

        def warn(step: int, reason: str) -> None:
            self._warn(f"the checkpoint of step {step} is corrupt: {reason}")

        return self._peers.run_on_first(lambda: self._find_latest_intact(warn))

    def restore_latest(self, abstract: Any) -> Any:
        """Like `restore` for the newest intact step. Returns None if there is none."""
        # Retry if a live run deletes the step during the read. Deletion starts with the
        # manifest, so if the manifest exists afterwards, no file was missing.
        while (step := self.latest_step()) is not None:
            try:
                with fail_together(self._peers):
                    state = self.restore(step, abstract)
            except Exception:
                if self._is_complete_on_all_ranks(step):
                    raise
            else:
                if self._is_complete_on_all_ranks(step):
                    return state
        return None

    def metadata(self, step: int) -> dict[str, Any]:
        """Returns the `meta` that was given to `save`."""
        meta = manifest.read_manifest(self.path(step)).meta
        return {key: value for key, value in meta.items() if key != frozen.META_KEY}

    def list_metadata(self, key: str) -> list[list[Any]]:
        """Returns `[step, value]` for each step, where a missing value is None.

        A step with a damaged manifest is left out, since it cannot be restored.
        """
        entries = []
        for step in self.all_steps():
            with contextlib.suppress(CorruptCheckpointError):
                entries.append([step, self.metadata(step).get(key)])
        return entries

    def find_readable(self, last: int) -> int | None:
        """Returns the newest step up to `last` whose manifest is intact, if any."""
        for step in reversed(self.all_steps()):
            with contextlib.suppress(CorruptCheckpointError):
                if step <= last:
                    self.metadata(step)
                    return step
        return None

    def matches(self, step: int, abstract: Any) -> bool:
        """Returns whether `step` has the arrays that `restore` would need."""
        return not find_mismatches(self.read_records(step, abstract), abstract)

    def read_records(self, step: int, abstract: Any) -> Records:
        """Describes a step's arrays, in the layout of `abstract` if there is one."""
        if abstract is not None and (regions := self._open_rearranged(step, abstract)):
            return regions.records
        return manifest.read_manifest(self.path(step)).leaves

    def open_separate(self, step: int, abstract: Any = None) -> RegionReader:
        """Opens a step with separate blocks, whether or not it has them in stacks.

        The arrays have the padding of those in `abstract`, if that is given.
        """
        saved = manifest.read_manifest(self.path(step))
        stacking = stacks.read_stacking(saved.meta, self.directory.parent)
        views = self._pad(stacks.view_separate(saved.leaves, stacking), abstract)
        return RegionReader(self.path(step), frozen.read_reference(saved), views)

    def moves_blocks(self, step: int, abstract: Any) -> bool:
        """Returns whether `step` has its blocks in another layout than `abstract`."""
        return (
            self._rearrange(manifest.read_manifest(self.path(step)), abstract)
            is not None
        )

    def restore(self, step: int, abstract: Any, given: Arrays | None = None) -> Any:
        """Restores the state saved at `step`.

        Args:
            step: A saved step, e.g. from `latest_step`.
            abstract: A pytree of arrays or `jax.ShapeDtypeStruct`s with the structure,
                shapes, dtypes and shardings of the result.
            given: Arrays to use in place of the saved ones, by name. These need not
                match the checkpoint, and None drops a saved array.

        Raises:
            CorruptCheckpointError: If a file fails verification.
            SetupError: If the saved arrays do not match `abstract`, or are 64-bit while
                `jax_enable_x64` is off.
        """
        saved = self.verify_collectively(step, abstract)
        given = given or {}
        arrays, _ = self._load_for_conversion(step, saved, abstract, set(given))
        return leaves.from_arrays(abstract, arrays | given)

    def restore_part(
        self,
        step: int,
        abstract: Any,
        given: Arrays | None = None,
        *,
        replica: int | None = None,
    ) -> Any:
        """Restores only some of a step's arrays, such as those of one pipeline stage.

        The files are neither fetched from a bucket nor verified, so the caller must
        have done both, as `latest_step` does. No other process takes part. Beside the
        result, the host holds one shard of one array and a few of its chunks.

        Args:
            step: A saved step, whose blocks may be stacked or separate.
            abstract: As for `restore`, but with separate blocks under their numbers in
                the whole model, and with any arrays left out. A checkpoint with stacks
                offers no state of rules and codecs.
            given: As for `restore`.
            replica: The replica to read. An array of `abstract` whose first dim is 1
                then gets this row of a saved array whose first dim is longer.

        Raises:
            SetupError: If an array is missing, or has another type or shape.
        """
        regions = self.open_separate(step, abstract)
        given = given or {}
        check_part(regions.records, abstract, replica, given)
        targets = {
            k: x for k, x in leaves.to_targets(abstract).items() if k not in given
        }
        with _wrap_read_errors(step):
            arrays = regions.load(targets, replica)
        check_precision(regions.records, arrays)
        return leaves.from_arrays(abstract, arrays | given)

    def restore_resized(
        self, step: int, abstract: Any, axis: str, given: Arrays | None = None
    ) -> Any:
        """Like `restore`, for a new replica count along the outermost mesh `axis`.

        Per-replica arrays are loaded in full on every host and merged as described in
        `resize.py`. Any other difference raises `SetupError`.
        """
        saved = self.verify_collectively(step, abstract)
        residuals = resize.find_residuals(abstract, axis)
        # A saved server residual is needed even if the new state has none, because it
        # is folded into the worker residual.
        names = {*resize.find_per_replica_names(abstract, axis), *residuals.values()}
        # Frozen weights are stored as one replica, which needs no merging.
        regions = self._open_rearranged(step, abstract)
        shared = names.intersection(
            regions.frozen_names if regions else self._read_reference(step).leaves
        )
        saved, names = resize_records(saved, abstract, shared), names - shared
        given = given or {}
        names.update(given)
        arrays, host_arrays = self._load_for_conversion(step, saved, abstract, names)
        targets = select_targets(abstract, names - given.keys())
        try:
            arrays |= resize.resize_arrays(host_arrays, targets, residuals)
        except resize.ResizeError as error:
            raise make_mismatch_error(saved, abstract) from error
        return leaves.from_arrays(abstract, arrays | given)

    def restore_resharded(
        self, step: int, abstract: Any, old_plan: Plan, new_plan: Plan
    ) -> Any:
        """Like `restore`, for a model that is now sharded differently.

        Per-shard arrays are loaded in full on every host and converted from the mesh of
        `old_plan` to the mesh of `new_plan`, as described in `reshard.py`. An array
        that cannot be converted raises `SetupError`.
        """
        saved = self.verify_collectively(step, abstract)
        resharding = reshard.Resharding(old_plan, new_plan)
        names = set(filter(resharding.is_per_shard, collect_names(saved, abstract)))
        arrays, host_arrays = self._load_for_conversion(step, saved, abstract, names)
        residual_prefixes = reshard.find_residual_prefixes(abstract)
        if any(name.startswith(residual_prefixes) for name in names):
            self._warn(
                "resetting the codec's residuals to zero, since they depend on the old "
                "sharding"
            )
        for name, target in select_targets(abstract, names).items():
            if name.startswith(residual_prefixes):
                array = np.zeros(target.shape, target.dtype)
            elif name in host_arrays:
                array = resharding.convert(name, host_arrays[name], target)
            else:
                raise reshard.ReshardError(name)
            arrays[name] = put_global_array(array, target.shape, target.sharding)
        return leaves.from_arrays(abstract, arrays)

    def load_arrays(self, step: int, prefixes: tuple[str, ...]) -> Arrays:
        """Loads the arrays under path `prefixes`, e.g. `("params/",)`, to the host."""
        saved = [x for x in self.verify_collectively(step) if 0 not in x.shape]
        # A placeholder tells Orbax to skip the array.
        targets: Arrays = {leaf.name: ocp.PLACEHOLDER for leaf in saved}
        for leaf in saved:
            if leaf.name.startswith(prefixes):
                targets[leaf.name] = np.empty(leaf.shape, jax.numpy.dtype(leaf.dtype))
        arrays = self._load(step, targets)
        return {name: x for name, x in arrays.items() if name.startswith(prefixes)}

    def verify(self, step: int) -> None:
        """Fetches a step from any bucket, and raises an error unless it is intact."""
        saved = manifest.read_manifest(self.path(step))
        if saved.step != step:
            raise CorruptCheckpointError(f"{self.path(step)}: holds step {saved.step}")
        self._fetch(self.path(step))
        manifest.check_files(saved, self.path(step))
        if name := frozen.read_reference(saved).directory:
            self._fetch(self.directory / name)
            is_known = name in self._held or name == self._trusted_frozen
            frozen.verify(self.directory / name, reads_files=not is_known)

    def verify_collectively(self, step: int, abstract: Any = None) -> Records:
        """Waits for rank 0 to verify a step, and then calls `read_records`."""
        self._peers.run_on_first(lambda: self.verify(step))
        if self._peers.rank:  # This host may remember the step as missing.
            manifest.wait_for_files(self.path(step))
            if name := self._read_reference(step).directory:
                manifest.wait_for_files(self.directory / name)
        return self.read_records(step, abstract)

    def _open_rearranged(self, step: int, abstract: Any) -> RegionReader | None:
        """Opens a step in the layout of `abstract`, unless it was saved in that one."""
        saved = manifest.read_manifest(self.path(step))
        views = self._rearrange(saved, abstract)
        if views is None and not self._padding.shapes:
            return None
        views = self._pad(views or stacks.view_separate(saved.leaves, None), abstract)
        return RegionReader(self.path(step), frozen.read_reference(saved), views)

    def _rearrange(
        self, saved: manifest.Manifest, abstract: Any
    ) -> stacks.Views | None:
        expected = leaves.record_leaves(abstract)
        return stacks.rearrange(saved, expected, self._stacking, self.directory.parent)

    def _pad(self, views: stacks.Views, abstract: Any) -> stacks.Views:
        """Gives the views the padding of the arrays of their names in `abstract`."""
        padded = dict(views)
        for leaf in leaves.record_leaves(abstract) if self._padding.shapes else ():
            true_shape = self._padding.find_true_shape(leaf.name, leaf.shape)
            if leaf.name in views and true_shape != leaf.shape:
                padded[leaf.name] = views[leaf.name].pad(true_shape, leaf.shape)
        return padded

    def _load_for_conversion(
        self, step: int, saved: Records, abstract: Any, names: set[str]
    ) -> tuple[Arrays, Arrays]:
        """Loads a state in which only the arrays in `names` may differ from `abstract`.

        Returns:
            The arrays outside `names`, ready for use, and the saved NumPy values of
            those in `names`.
        """
        targets = leaves.to_targets(abstract)
        expected = (leaf.name for leaf in leaves.record_leaves(abstract))
        moved = muon_moments.find_moved((leaf.name for leaf in saved), expected)
        gained = make_gained(manifest.read_manifest(self.path(step)), abstract)
        own_names, names = names, {*names, *moved, *gained}
        if not find_mismatches(saved, abstract).issubset(names):
            raise make_mismatch_error(saved, abstract)
        host_targets = {}
        for leaf in saved:
            if leaf.name not in names or 0 in leaf.shape:
                continue
            target = targets.get(leaf.name, leaf)
            # A PRNG key is saved as integers with an extra trailing dim.
            is_key = leaf.dtype.startswith("key<")
            shape = leaf.shape + (target.shape[-1:] if is_key else ())
            host_targets[leaf.name] = np.empty(shape, jax.numpy.dtype(target.dtype))
        unchanged = {name: targets[name] for name in targets if name not in names}
        if regions := self._open_rearranged(step, abstract):
            held = {} if self.moves_blocks(step, abstract) else self._find_held(step)
            wanted = unchanged | host_targets
            with _wrap_read_errors(step):
                arrays = regions.load(
                    {k: x for k, x in wanted.items() if k not in held}
                )
            arrays |= {name: x for name, x in held.items() if name in wanted}
            check_precision(regions.records, arrays)
        else:
            arrays = self._load(step, unchanged | host_targets)
        host_arrays = {name: arrays.pop(name) for name in host_targets}
        if moved:
            self._warn(muon_moments.WARNING)
            host_arrays |= muon_moments.convert(moved, host_arrays)
            for name, target in select_targets(abstract, names - own_names).items():
                moment = host_arrays[name].astype(target.dtype)
                arrays[name] = put_global_array(moment, target.shape, target.sharding)
        return arrays | gained, host_arrays

    def _load(self, step: int, targets: Arrays) -> Arrays:
        reference = self._read_reference(step)
        own, shared = dict(targets), {}
        for name in reference.leaves:
            if (target := own.pop(name, ocp.PLACEHOLDER)) is not ocp.PLACEHOLDER:
                shared[name] = target
        with _wrap_read_errors(step):
            arrays: Arrays = ocp.load(self.path(step) / manifest.STATE_DIR, own)
            if held := self._find_held(step):
                arrays |= {name: held[name] for name in shared}
            else:
                arrays |= frozen.load(self.directory / reference.directory, shared)
        check_precision(manifest.read_manifest(self.path(step)).leaves, arrays)
        return arrays

    def _find_held(self, step: int) -> Arrays:
        """Returns a step's frozen arrays by their names, if they are in memory."""
        reference = self._read_reference(step)
        held = self._held.get(reference.directory, {})
        names = reference.leaves if held else ()
        return {name: held[f"params/{frozen.to_stored_name(name)}"] for name in names}

    def _read_reference(self, step: int) -> frozen.Reference:
        return frozen.read_reference(manifest.read_manifest(self.path(step)))

    def _iter_steps(self) -> Iterator[int]:
        """Yields the step of each entry that is named like one, of any file type."""
        if not presence.exists(self.directory):
            return
        files.check_directory(self.directory)
        for path in self.directory.iterdir():
            if (step := parse_step_name(path.name)) is not None:
                yield step

    def _is_complete(self, step: int) -> bool:
        return presence.exists(self.path(step) / manifest.NAME)

    def _is_complete_on_all_ranks(self, step: int) -> bool:
        # Ranks must agree, or a rank that retries would wait for the others forever.
        refresh(self.path(step) / manifest.NAME)
        return all(self._peers.all_gather(self._is_complete(step)))

    def _find_latest_intact(self, on_corrupt: Callable[[int, str], None]) -> int | None:
        """Verifies steps from newest to oldest, and returns the first that passes."""
        corrupt_steps: set[int] = set()
        while True:
            # List again on each attempt, since a live run may have saved newer steps.
            with wrap_io_errors(f"{self.directory} cannot be used"):
                steps = set(self.all_steps()) - corrupt_steps
            if not steps:
                break
            newest = max(steps)
            try:
                self.verify(newest)
            except CorruptCheckpointError as error:
                if self._is_complete(newest):  # Otherwise a live run just deleted it.
                    corrupt_steps.add(newest)
                    on_corrupt(newest, str(error))
            except frozen.CorruptFrozenError:
                # The older steps need the same files, and all work once they are back.
                if self._is_complete(newest):
                    raise
            else:
                return newest
        if corrupt_steps:
            raise RunError(f"every checkpoint in {self.directory} is corrupt")
        return None

    def _fetch(self, path: Path) -> None:
        with contextlib.suppress(CorruptCheckpointError):  # The caller reports it.
            self._storage.fetch(
                path, [x.path for x in manifest.read_manifest(path).files]
            )


def _wrap_read_errors(step: int) -> contextlib.AbstractContextManager[None]:
    # Orbax does not document which exceptions an unreadable file raises.
    message = f"the checkpoint of step {step} could not be read"
    return wrap_io_errors(message, catching=Exception)
