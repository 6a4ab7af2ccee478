"""Reads checkpoints, and changes nothing in their folder.

So it needs no lock, and works while a run goes on in the folder. That run deletes its
oldest step when it saves a new one, which is no damage.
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
from diamond.runtime.checkpoints.manifest import CorruptCheckpointError, LeafRecord
from diamond.runtime.checkpoints.reshard import find_key
from diamond.runtime.failures import (
    Failure,
    RunError,
    SetupError,
    format_reason,
    is_out_of_memory,
)
from diamond.runtime.processes import ALONE, Peers
from diamond.runtime.processes.peer_failure import as_peer_failure

STATE = "state"
# The types that JAX narrows to 32 bits, unless 64-bit types are switched on.
WIDE_DTYPES = ("float64", "int64", "uint64", "complex128")
# The parts of a state that may begin anew when a scheme changes.
BEGUN_ANEW = ("rules/", "mixers/", "average/")
_STEP_FOLDER = re.compile(r"step-(\d{8,})")


class CheckpointReader:
    """Reads the checkpoints in a folder.

    Attributes:
        folder: The folder.
    """

    def __init__(
        self,
        folder: Path,
        *,
        warn: Callable[[str], None] = warnings.warn,
        peers: Peers = ALONE,
    ) -> None:
        """Opens a folder of checkpoints, which need not exist.

        Args:
            folder: The folder.
            warn: Called with a message when a damaged step is skipped.
            peers: The processes that restore together.
        """
        # Links above the folder are resolved. One in its own place is not, since it is
        # refused later; see `files`.
        self.folder = folder.parent.resolve() / folder.name
        self._warn = warn
        self._peers = peers

    def path(self, step: int) -> Path:
        """Returns the folder of a step, saved or not."""
        return self.folder / f"step-{step:08d}"

    def all_steps(self) -> tuple[int, ...]:
        """Returns the complete steps, oldest first."""
        steps = (step for step, _ in self._entries() if self._is_complete(step))
        return tuple(sorted(steps))

    def latest_step(self) -> int | None:
        """Returns the newest undamaged step, or None where none was ever saved.

        Damaged steps are skipped with a warning that names the file.

        Raises:
            RunError: If every step is damaged, or the folder cannot be read.
            SetupError: If a file cannot be read now, damaged or not.
        """

        def warn(step: int, damage: CorruptCheckpointError) -> None:
            self._warn(f"the checkpoint of step {step} is damaged: {damage}")

        return self._peers.run_on_first(lambda: self._find_newest_undamaged(warn))

    def restore_latest(self, abstract: Any) -> Any:
        """Returns the newest undamaged state, or None where there is none.

        Args:
            abstract: As for `restore`.
        """
        while (step := self.latest_step()) is not None:
            try:
                state = self.restore(step, abstract)
            except Failure:
                # A run that goes on may have deleted the step while it was read.
                if self._is_complete(step):
                    raise
            else:
                # A step that is deleted loses its manifest first. With the manifest
                # still there, all files were.
                if self._is_complete(step):
                    return state
        return None

    def metadata(self, step: int) -> dict[str, Any]:
        """Returns the `meta` that was given to `save`."""
        return manifest.read_manifest(self.path(step)).meta

    def restore(self, step: int, abstract: Any) -> Any:
        """Returns the state of a step.

        Args:
            step: A step from `latest_step`.
            abstract: A state, or its structure with `jax.ShapeDtypeStruct`s: arrays are
                restored to the shardings of its leaves.

        Raises:
            CorruptCheckpointError: If a file has changed since it was written.
            SetupError: If the saved state has other arrays than `abstract`, or
                JAX would narrow them.
        """
        saved, wanted = self._read_leaves(step), leaves.record_leaves(abstract)
        if saved != wanted:
            raise SetupError(_describe_difference(saved, wanted))
        arrays = self._load(step, leaves.to_targets(abstract))
        return leaves.from_arrays(abstract, arrays)

    def restore_resized(self, step: int, abstract: Any, axis: str) -> Any:
        """Returns the state of a step for more copies than it had, or for fewer.

        Arrays that differ between copies are read whole, into the memory of each host;
        `resize` says how they are merged.

        Args:
            step: A step from `latest_step`.
            abstract: As for `restore`.
            axis: The outermost axis of the mesh, whose size has changed.

        Raises:
            CorruptCheckpointError: As `restore`.
            SetupError: If anything but the number of copies differs.
        """
        saved, wanted = self._read_leaves(step), leaves.record_leaves(abstract)
        targets = leaves.to_targets(abstract)
        names = {leaf.name for leaf in wanted}
        per_copy = resize.find_per_replica_names(abstract, axis)
        shared = names - per_copy
        residuals = resize.find_residuals(abstract, axis)
        # Residuals at servers are added to others, and need not be in the new state.
        used = names | {residuals[name] for name in names & residuals.keys()}
        if any(leaf.name not in used for leaf in saved) or (
            [leaf for leaf in saved if leaf.name in shared]
            != [leaf for leaf in wanted if leaf.name in shared]
        ):
            raise SetupError(_describe_difference(saved, wanted))
        # Shared arrays are restored to their devices. The others have another shape
        # there than in the checkpoint, and are restored to the host first.
        host_targets = resize.make_host_targets(saved, shared, targets)
        device_targets = {name: targets[name] for name in targets if name in shared}
        arrays = self._load(step, {**device_targets, **host_targets})
        copies = {name: arrays.pop(name) for name in host_targets}
        copy_targets = {name: targets[name] for name in targets if name in per_copy}
        try:
            arrays |= resize.resize_arrays(copies, copy_targets, residuals)
        except resize.ResizeError as error:
            raise SetupError(_describe_difference(saved, wanted)) from error
        return leaves.from_arrays(abstract, arrays)

    def restore_resharded(
        self, step: int, abstract: Any, before: Plan, after: Plan
    ) -> Any:
        """Returns the state of a step for other devices that share it.

        Arrays that belong to shards are read whole, into the memory of each host;
        `reshard` says how they are converted.

        Args:
            step: A step from `latest_step`.
            abstract: As for `restore`.
            before: The plan that the checkpoint was trained with.
            after: The plan of `abstract`.

        Raises:
            CorruptCheckpointError: As `restore`.
            SetupError: If an array cannot be converted.
        """
        records = self._read_leaves(step), leaves.record_leaves(abstract)
        saved, wanted = ({leaf.name: leaf for leaf in state} for state in records)
        resharding = reshard.Resharding(before, after)
        moved = {name for name in saved | wanted if resharding.concerns(name)}
        rest = (saved.keys() | wanted.keys()) - moved
        if any(saved.get(name) != wanted.get(name) for name in rest):
            raise SetupError(_describe_difference(*records))
        targets = leaves.to_targets(abstract)
        host = resize.make_host_targets(records[0], saved.keys() - moved, targets)
        direct = {name: targets[name] for name in targets.keys() - moved}
        arrays = self._load(step, {**direct, **host})
        old = {name: arrays.pop(name) for name in host}
        prefixes = reshard.find_residuals(abstract)
        residuals = {name for name in moved if name.startswith(prefixes)}
        if residuals:
            self._warn(
                "the residuals of a codec belong to blocks of the old shards: they "
                "start with zeros"
            )
        try:
            for name in sorted(targets.keys() & moved):
                if name not in old.keys() | residuals:
                    raise reshard.ReshardError(name)
                array = None if name in residuals else old[name]
                arrays[name] = resharding.convert(name, array, targets[name])
        except reshard.ReshardError as error:
            raise SetupError(
                f"`{error}` of the checkpoint belongs to the devices that it was saved "
                "from: go on with the same mesh and parallelism, or give another "
                "folder with --out"
            ) from error
        return leaves.from_arrays(abstract, arrays)

    def restore_changed(
        self, step: int, abstract: Any, fresh: Mapping[str, Any]
    ) -> tuple[Any, set[str]]:
        """Returns the state of a step for a scheme with other settings.

        Parameters and the optimizer's state must have the same arrays, except for
        counts of steps, which a schedule adds. Exchanges whose state has other arrays
        begin with a new one, and so does the average of parameters.

        Args:
            step: A step from `latest_step`.
            abstract: As for `restore`.
            fresh: Initial arrays of exchanges and of the average, by name.

        Returns:
            The state, and the keys of what begins anew, such as `rules/site.0`.

        Raises:
            CorruptCheckpointError: As `restore`.
            SetupError: If other arrays differ.
        """
        records = self._read_leaves(step), leaves.record_leaves(abstract)
        saved, wanted = ({leaf.name: leaf for leaf in state} for state in records)
        names = saved.keys() | wanted.keys()
        differing = {name for name in names if saved.get(name) != wanted.get(name)}
        counts = {name for name in differing if name.endswith("/count")}
        begun = {find_key(name) for name in differing - counts}
        if not all(key.startswith(BEGUN_ANEW) for key in begun):
            raise SetupError(_describe_difference(*records))
        changed = {name for name in names if find_key(name) in begun} | counts
        targets = leaves.to_targets(abstract)
        dropped = resize.make_host_targets(records[0], saved.keys() - changed, targets)
        kept = {name: targets[name] for name in targets.keys() - changed}
        arrays = self._load(step, {**kept, **dropped})
        for name in sorted(changed & targets.keys()):
            target = targets[name]
            value = np.full(target.shape, step, target.dtype)
            arrays[name] = (
                put_global_array(value, target.shape, target.sharding)
                if name in counts
                else fresh[name]
            )
        return leaves.from_arrays(abstract, arrays), begun

    def load_arrays(self, step: int, parts: tuple[str, ...]) -> leaves.Arrays:
        """Returns some arrays of a step by their names, in the host's memory.

        Args:
            step: A step from `latest_step`.
            parts: How the names of the arrays begin, such as `params/`.
        """
        targets = {
            leaf.name: np.empty(leaf.shape, jax.numpy.dtype(leaf.dtype))
            if leaf.name.startswith(parts)
            else ocp.PLACEHOLDER  # is not read
            for leaf in self._read_leaves(step)
            if 0 not in leaf.shape
        }
        arrays = self._load(step, targets)
        return {name: x for name, x in arrays.items() if name.startswith(parts)}

    def _read_leaves(self, step: int) -> tuple[LeafRecord, ...]:
        """Checks the files of a step, and returns the records of its arrays."""
        self._peers.run_on_first(lambda: self._check(step))
        return manifest.read_manifest(self.path(step)).leaves

    def _load(self, step: int, targets: leaves.Arrays) -> leaves.Arrays:
        message = f"the checkpoint of step {step} could not be read"
        # Orbax documents no types of errors for files that it cannot read.
        with explain_io_errors(message, catching=Exception):
            arrays: leaves.Arrays = ocp.load(self.path(step) / STATE, targets)
        for saved in manifest.read_manifest(self.path(step)).leaves:
            array = arrays.get(saved.name)
            if array is None or array is ocp.PLACEHOLDER or array.dtype == saved.dtype:
                continue
            if saved.dtype in WIDE_DTYPES:
                # Orbax restores in threads, which `with jax.enable_x64` does not reach.
                raise SetupError(
                    f"`{saved.name}` of the checkpoint is {saved.dtype} and was "
                    f"restored as {array.dtype}: switch 64-bit types on for the whole "
                    'process, with `jax.config.update("jax_enable_x64", True)`'
                )
        return arrays

    def _entries(self) -> Iterator[tuple[int, Path]]:
        """Yields each path that is named like a step, be it a folder or not."""
        if not self.folder.exists():
            return
        files.check_folder(self.folder)
        for path in self.folder.iterdir():
            match = _STEP_FOLDER.fullmatch(path.name)
            if match and path == self.path(step := int(match[1])):
                yield step, path

    def _is_complete(self, step: int) -> bool:
        return (self.path(step) / manifest.NAME).exists()

    def _find_newest_undamaged(
        self, on_damage: Callable[[int, CorruptCheckpointError], None]
    ) -> int | None:
        damaged: set[int] = set()
        while True:
            with explain_io_errors(f"{self.folder} cannot be used"):
                steps = set(self.all_steps()) - damaged
            if not steps:
                break
            newest = max(steps)
            try:
                self._check(newest)
            except CorruptCheckpointError as damage:
                if self._is_complete(newest):  # else a run has deleted it meanwhile
                    damaged.add(newest)
                    on_damage(newest, damage)
            else:
                return newest
        if damaged:
            raise RunError(f"every checkpoint in {self.folder} is damaged")
        return None

    def _check(self, step: int) -> None:
        content = manifest.read_manifest(self.path(step))
        if content.step != step:
            raise CorruptCheckpointError(
                f"{self.path(step)}: holds step {content.step}"
            )
        manifest.check_files(content, self.path(step), STATE)


def _describe_difference(
    saved: tuple[LeafRecord, ...], wanted: tuple[LeafRecord, ...]
) -> str:
    before, after = (
        {leaf.name: f"{leaf.dtype}[{','.join(map(str, leaf.shape))}]" for leaf in state}
        for state in (saved, wanted)
    )
    lines = [
        f"  {name}: saved {old}, now {new}"
        for name in dict.fromkeys([*before, *after])
        if (old := before.get(name, "nothing")) != (new := after.get(name, "nothing"))
    ]
    if len(lines) > 8:
        lines[8:] = [f"  and {len(lines) - 8} more"]
    title = "the checkpoint holds another state than this scheme trains:"
    return "\n".join([title, *lines])


@contextlib.contextmanager
def explain_io_errors(
    message: str,
    failure: type[Failure] = RunError,
    catching: type[Exception] | tuple[type[Exception], ...] = (OSError, ValueError),
) -> Iterator[None]:
    """Turns errors of the file system or of Orbax into a failure with one line.

    Args:
        message: Says what could not be done; the reason is added to it.
        failure: The type to raise.
        catching: The types to turn into it.
    """
    # Orbax raises errors and logs them as well, with tracebacks.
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
        raise failure(f"{message}: {format_reason(error)}") from error
    finally:
        logger.disabled = was_disabled
