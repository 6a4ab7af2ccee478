"""Read-only access to a run's checkpoints.

Every restore first verifies the files against the step's manifest. The reader takes no
lock, so it can be used while a live run saves new steps and deletes old ones.

Besides parameters and optimizer state, a state holds `rules/` (state of replica
synchronization, e.g. outer momentum), `mixers/` (compression state, e.g. residuals) and
`average/` (a running parameter average). These need special care when a run resumes
with a different mesh or configuration.
"""

import contextlib
import logging
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
from orbax.checkpoint.experimental import v1 as ocp

from diamond.compiler.plan import Plan
from diamond.compiler.program.batches import put_global_array
from diamond.runtime import files
from diamond.runtime.checkpoints import leaves, manifest, reshard, resize
from diamond.runtime.checkpoints.identity import describe_differences
from diamond.runtime.checkpoints.manifest import CorruptCheckpointError, LeafRecord
from diamond.runtime.checkpoints.reshard import get_state_prefix
from diamond.runtime.failures import (
    Failure,
    RunError,
    SetupError,
    format_reason,
    is_out_of_memory,
)
from diamond.runtime.processes import ALONE, Peers
from diamond.runtime.processes.peer_failure import as_peer_failure

STATE = "state"  # The subdirectory of a step that Orbax writes.
# JAX silently narrows these dtypes unless `jax_enable_x64` is set.
_X64_DTYPES = ("float64", "int64", "uint64", "complex128")
# Subtrees of the state that may be reinitialized when the configuration changes.
RESETTABLE_PREFIXES = ("rules/", "mixers/", "average/")
_STEP_FOLDER = re.compile(r"step-(\d{8,})")

_Records = tuple[LeafRecord, ...]


class CheckpointReader:
    """Lists, verifies and restores checkpoints.

    Args:
        folder: Directory of `step-NNNNNNNN` subdirectories. It need not exist.
        warn: Receives warnings, e.g. when a corrupt step is skipped.
        peers: The process group. All of its processes must restore together.
    """

    def __init__(
        self,
        folder: Path,
        *,
        warn: Callable[[str], None] = warnings.warn,
        peers: Peers = ALONE,
    ) -> None:
        # Resolve only the parent, so that a symlinked `folder` is still rejected later.
        self.folder = folder.parent.resolve() / folder.name
        self._warn = warn
        self._peers = peers

    def path(self, step: int) -> Path:
        """Returns the directory for `step`, whether or not it exists."""
        return self.folder / f"step-{step:08d}"

    def all_steps(self) -> tuple[int, ...]:
        """Returns the steps that have a manifest, oldest first, without verifying."""
        steps = (step for step, _ in self._iter_step_paths() if self._is_complete(step))
        return tuple(sorted(steps))

    def latest_step(self) -> int | None:
        """Returns the newest intact step, or None if nothing has been saved.

        Raises:
            RunError: If every step is corrupt or the directory cannot be listed.
            SetupError: If an I/O error prevents verifying a step.
        """

        def warn(step: int, error: CorruptCheckpointError) -> None:
            self._warn(f"the checkpoint of step {step} is damaged: {error}")

        return self._peers.run_on_first(lambda: self._find_latest_intact(warn))

    def restore_latest(self, abstract: Any) -> Any:
        """Like `restore` for the newest intact step. Returns None if there is none."""
        while (step := self.latest_step()) is not None:
            try:
                state = self.restore(step, abstract)
            except Failure:
                # Retry if a live run deleted the step while we were reading it.
                if self._is_complete(step):
                    raise
            else:
                # Deletion starts with the manifest, so if the manifest still exists,
                # no file was missing during the read.
                if self._is_complete(step):
                    return state
        return None

    def metadata(self, step: int) -> dict[str, Any]:
        """Returns the `meta` that was given to `save`."""
        return manifest.read_manifest(self.path(step)).meta

    def restore(self, step: int, abstract: Any) -> Any:
        """Restores the state saved at `step`.

        Args:
            step: A saved step, e.g. from `latest_step`.
            abstract: A pytree of arrays or `jax.ShapeDtypeStruct`s with the structure,
                shapes, dtypes and shardings of the result.

        Raises:
            CorruptCheckpointError: If a file fails verification.
            SetupError: If the saved arrays do not match `abstract`, or are 64-bit while
                `jax_enable_x64` is off.
        """
        saved, expected = self._read_leaves(step), leaves.record_leaves(abstract)
        if saved != expected:
            raise _make_mismatch_error(saved, expected)
        arrays = self._load(step, leaves.to_targets(abstract))
        return leaves.from_arrays(abstract, arrays)

    def restore_resized(self, step: int, abstract: Any, axis: str) -> Any:
        """Like `restore`, for a new replica count along the outermost mesh `axis`.

        Per-replica arrays are loaded in full on every host and merged as described in
        `resize.py`. Any other difference raises `SetupError`.
        """
        saved, expected = self._read_leaves(step), leaves.record_leaves(abstract)
        targets = leaves.to_targets(abstract)
        names = {leaf.name for leaf in expected}
        per_replica = resize.find_per_replica_names(abstract, axis)
        residuals = resize.find_residuals(abstract, axis)
        # Server residuals are folded into worker residuals, and need no target.
        folded = {residuals[name] for name in names & residuals.keys()} - names
        convertible = per_replica | folded
        if _find_mismatches(saved, expected) - convertible:
            raise _make_mismatch_error(saved, expected)
        arrays, host_arrays = self._load_split(step, saved, targets, convertible)
        new_targets = {name: targets[name] for name in targets if name in per_replica}
        try:
            arrays |= resize.resize_arrays(host_arrays, new_targets, residuals)
        except resize.ResizeError as error:
            raise _make_mismatch_error(saved, expected) from error
        return leaves.from_arrays(abstract, arrays)

    def restore_resharded(
        self, step: int, abstract: Any, old_plan: Plan, new_plan: Plan
    ) -> Any:
        """Like `restore`, for a model that is now sharded differently.

        Per-shard arrays are loaded in full on every host and converted from the mesh of
        `old_plan` to the mesh of `new_plan`, as described in `reshard.py`. An array
        that cannot be converted raises `SetupError`.
        """
        saved, expected = self._read_leaves(step), leaves.record_leaves(abstract)
        resharding = reshard.Resharding(old_plan, new_plan)
        names = {leaf.name for leaf in saved + expected}
        per_shard = set(filter(resharding.is_per_shard, names))
        if _find_mismatches(saved, expected) - per_shard:
            raise _make_mismatch_error(saved, expected)
        targets = leaves.to_targets(abstract)
        arrays, host_arrays = self._load_split(step, saved, targets, per_shard)
        prefixes = reshard.find_residual_prefixes(abstract)
        residuals = {name for name in per_shard if name.startswith(prefixes)}
        if residuals:
            self._warn(
                "the residuals of a codec belong to blocks of the old shards: they "
                "start with zeros"
            )
        # Sorted, so that all processes create their global arrays in the same order.
        for name in sorted(targets.keys() & per_shard):
            if name not in host_arrays.keys() | residuals:
                raise reshard.ReshardError(name)
            array = None if name in residuals else host_arrays[name]
            arrays[name] = resharding.convert(name, array, targets[name])
        return leaves.from_arrays(abstract, arrays)

    def restore_changed(
        self, step: int, abstract: Any, initial: Mapping[str, Any]
    ) -> tuple[Any, set[str]]:
        """Like `restore`, for a run whose training configuration has changed.

        Parameters and optimizer state must still match, apart from step counters. A
        mismatched subtree under `RESETTABLE_PREFIXES` is instead taken from `initial`,
        which maps paths to newly initialized arrays.

        Returns:
            The state, and the prefixes of the reset subtrees, e.g. `rules/site.0`.
        """
        saved, expected = self._read_leaves(step), leaves.record_leaves(abstract)
        mismatches = _find_mismatches(saved, expected)
        # Adding or removing an optax schedule adds or removes a `count` leaf.
        counters = {name for name in mismatches if name.endswith("/count")}
        reset = {get_state_prefix(name) for name in mismatches - counters}
        if not all(prefix.startswith(RESETTABLE_PREFIXES) for prefix in reset):
            raise _make_mismatch_error(saved, expected)
        names = {leaf.name for leaf in saved + expected}
        replaced = counters | {n for n in names if get_state_prefix(n) in reset}
        targets = leaves.to_targets(abstract)
        arrays, _ = self._load_split(step, saved, targets, replaced)
        for name in sorted(replaced & targets.keys()):
            if name in counters:
                target = targets[name]
                count = np.full(target.shape, step, target.dtype)
                arrays[name] = put_global_array(count, target.shape, target.sharding)
            else:
                arrays[name] = initial[name]
        return leaves.from_arrays(abstract, arrays), reset

    def load_arrays(self, step: int, prefixes: tuple[str, ...]) -> leaves.Arrays:
        """Loads the arrays under path `prefixes`, e.g. `("params/",)`, to the host."""
        targets = {
            leaf.name: np.empty(leaf.shape, jax.numpy.dtype(leaf.dtype))
            if leaf.name.startswith(prefixes)
            else ocp.PLACEHOLDER  # Tells Orbax to skip the array.
            for leaf in self._read_leaves(step)
            if 0 not in leaf.shape
        }
        arrays = self._load(step, targets)
        return {name: x for name, x in arrays.items() if name.startswith(prefixes)}

    def _read_leaves(self, step: int) -> tuple[LeafRecord, ...]:
        """Verifies a step on rank 0 and returns the records of its arrays."""
        self._peers.run_on_first(lambda: self._check(step))
        return manifest.read_manifest(self.path(step)).leaves

    def _load_split(
        self, step: int, saved: _Records, targets: leaves.Arrays, on_host: set[str]
    ) -> tuple[leaves.Arrays, leaves.Arrays]:
        """Loads the arrays in `on_host` in their saved shapes, the rest to `targets`.

        Returns:
            The arrays restored to `targets`, and the NumPy arrays named in `on_host`.
        """
        host_targets = {}
        for leaf in saved:
            if leaf.name in on_host and 0 not in leaf.shape:
                shape, dtype = leaf.shape, leaf.dtype
                if (target := targets.get(leaf.name)) is not None:
                    # A PRNG key is saved as integers with an extra trailing dim.
                    shape, dtype = (*shape, *target.shape[len(shape) :]), target.dtype
                host_targets[leaf.name] = np.empty(shape, jax.numpy.dtype(dtype))
        other_targets = {name: targets[name] for name in targets if name not in on_host}
        arrays = self._load(step, other_targets | host_targets)
        host_arrays = {name: arrays.pop(name) for name in host_targets}
        return arrays, host_arrays

    def _load(self, step: int, targets: leaves.Arrays) -> leaves.Arrays:
        message = f"the checkpoint of step {step} could not be read"
        # Orbax does not document which exceptions an unreadable file raises.
        with wrap_io_errors(message, catching=Exception):
            arrays: leaves.Arrays = ocp.load(self.path(step) / STATE, targets)
        for saved in manifest.read_manifest(self.path(step)).leaves:
            array = arrays.get(saved.name)
            if array is None or array is ocp.PLACEHOLDER or array.dtype == saved.dtype:
                continue
            if saved.dtype in _X64_DTYPES:
                # Orbax restores in threads, which `with jax.enable_x64` does not reach.
                raise SetupError(
                    f"`{saved.name}` of the checkpoint is {saved.dtype} and was "
                    f"restored as {array.dtype}: switch 64-bit types on for the whole "
                    'process, with `jax.config.update("jax_enable_x64", True)`'
                )
        return arrays

    def _iter_step_paths(self) -> Iterator[tuple[int, Path]]:
        """Yields `(step, path)` for each entry named like a step, of any file type."""
        if not self.folder.exists():
            return
        files.check_folder(self.folder)
        for path in self.folder.iterdir():
            match = _STEP_FOLDER.fullmatch(path.name)
            if match and path == self.path(step := int(match[1])):
                yield step, path

    def _is_complete(self, step: int) -> bool:
        return (self.path(step) / manifest.NAME).exists()

    def _find_latest_intact(
        self, on_corrupt: Callable[[int, CorruptCheckpointError], None]
    ) -> int | None:
        """Verifies steps from newest to oldest, and returns the first that passes."""
        corrupt: set[int] = set()
        while True:
            # List again on each attempt, since a live run may have saved newer steps.
            with wrap_io_errors(f"{self.folder} cannot be used"):
                steps = set(self.all_steps()) - corrupt
            if not steps:
                break
            newest = max(steps)
            try:
                self._check(newest)
            except CorruptCheckpointError as error:
                if self._is_complete(newest):  # Otherwise a live run just deleted it.
                    corrupt.add(newest)
                    on_corrupt(newest, error)
            else:
                return newest
        if corrupt:
            raise RunError(f"every checkpoint in {self.folder} is damaged")
        return None

    def _check(self, step: int) -> None:
        content = manifest.read_manifest(self.path(step))
        if content.step != step:
            raise CorruptCheckpointError(
                f"{self.path(step)}: holds step {content.step}"
            )
        manifest.check_files(content, self.path(step), STATE)


def _find_mismatches(saved: _Records, expected: _Records) -> set[str]:
    """Returns the paths that differ in shape or dtype, or exist on only one side."""
    return {leaf.name for leaf in set(saved) ^ set(expected)}


def _make_mismatch_error(saved: _Records, expected: _Records) -> SetupError:
    before, after = (
        {leaf.name: f"{leaf.dtype}[{','.join(map(str, leaf.shape))}]" for leaf in state}
        for state in (saved, expected)
    )
    lines = describe_differences(before, after)
    if len(lines) > 8:
        lines[8:] = [f"  and {len(lines) - 8} more"]
    title = "the checkpoint holds another state than this scheme trains:"
    return SetupError("\n".join([title, *lines]))


@contextlib.contextmanager
def wrap_io_errors(
    message: str,
    cls: type[Failure] = RunError,
    catching: type[Exception] | tuple[type[Exception], ...] = (OSError, ValueError),
) -> Iterator[None]:
    """Re-raises file system and Orbax errors as `cls("<message>: <reason>")`.

    Only exceptions of the types in `catching` are converted. Out-of-memory errors and
    `Failure`s pass through, and errors caused by a lost peer are reported as such.
    """
    # Silence Orbax, which logs a traceback for errors that it also raises.
    logger = logging.getLogger("absl")
    was_disabled, logger.disabled = logger.disabled, True
    try:
        yield
    except catching as error:
        if isinstance(error, Failure) or is_out_of_memory(error):
            raise
        peer_failure = as_peer_failure(error)
        if peer_failure is not None:
            raise peer_failure from error
        raise cls(f"{message}: {format_reason(error)}") from error
    finally:
        logger.disabled = was_disabled
