"""Lets processes that each hold a part of a state write one checkpoint together.

The stages of a pipeline on several hosts are such processes. They are no group of JAX
processes, so Orbax cannot write their arrays for them. The result is nevertheless an
ordinary checkpoint, which anything else can read: the first process has Orbax lay out a
directory for all the names, and each process then fills in its own arrays. In the
same way, one process can write a checkpoint whose arrays reach it one after another.
"""

import hashlib
import json
import warnings
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any

from diamond.compiler.parallelism.padding import NO_PADDING, Padding
from diamond.compiler.plan import TensorSpec
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.core.checkpoints import frozen, orbax_writer
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.manifest import (
    ARRAYS_DIR,
    STATE_DIR,
    FileRecord,
    LeafRecord,
    Manifest,
    record_files,
)
from diamond.runtime.core.checkpoints.store import CheckpointStore


class PartStore(CheckpointStore):
    """The checkpoints of a run, as the process of one part of one replica saves them.

    Args:
        directory: The checkpoint directory, which all processes share.
        peers: All processes, ordered by replica and then by part.
        frozen_tensors: This part's parameters that no step changes.
        num_replicas: The number of processes that hold each part.
        per_replica: The names of the arrays in which replicas differ. Each has a
            leading dim of 1 here, which is that of all replicas in the checkpoint.
        padding: As in `CheckpointStore`.
    """

    def __init__(
        self,
        directory: Path,
        peers: Peers,
        frozen_tensors: Sequence[TensorSpec],
        num_replicas: int,
        per_replica: Collection[str],
        padding: Padding = NO_PADDING,
    ) -> None:
        super().__init__(directory, peers=peers, padding=padding)
        # The processes of a run in a bucket also share one directory, the launcher's
        # copy, whereas each process of a mesh has a copy of its own.
        self._peers = peers
        self._frozen = frozen.FrozenWeights(frozen_tensors, ALONE)
        self._num_replicas, self._per_replica = num_replicas, per_replica

    def trust_frozen_of(self, step: int) -> None:
        """Spares the next save from reading a verified step's frozen weights again."""
        self._intact_frozen = self._read_reference(step).directory

    def _split_frozen(self, arrays: Arrays) -> tuple[frozen.Reference, Arrays]:
        """Names one directory of frozen weights after the digests of all parts."""
        own, stored = super()._split_frozen(arrays)
        digests, names = zip(*self._peers.all_gather(own), strict=True)
        if not any(names):
            return own, stored
        digest = hashlib.sha256(json.dumps(digests).encode()).hexdigest()
        all_names = tuple(sorted(set().union(*names)))
        return frozen.Reference(f"frozen-{digest[:16]}", all_names), stored

    def _write_arrays(
        self, path: Path, arrays: Arrays, content: Manifest, max_bytes: int | None
    ) -> tuple[Manifest, Callable[[], None]]:
        """Writes this process's share, and lists the arrays of all in the manifest."""
        peers = self._peers
        own = [astuple(self._to_global(leaf)) for leaf in content.leaves]
        rows_by_rank, names_by_rank = zip(
            *peers.all_gather([own, list(arrays)]), strict=True
        )
        records = {
            name: LeafRecord(name, dtype, tuple(shape))
            for rows in rows_by_rank
            for name, dtype, shape in rows
        }
        names = sorted(set().union(*names_by_rank))
        peers.run_on_first(lambda: orbax_writer.write_layout(path, names))
        num_parts = peers.num_processes // self._num_replicas
        replica = peers.rank // num_parts
        rows = dict.fromkeys(self._per_replica, (replica, self._num_replicas))

        def is_first_holder(name: str) -> bool:
            # A row has the same values only within its replica.
            start = replica * num_parts if name in rows else 0
            return not any(name in held for held in names_by_rank[start : peers.rank])

        written = {name: x for name, x in arrays.items() if is_first_holder(name)}
        orbax_writer.write_arrays(path, written, rows, self._padding)
        # Each process hashes what it has written, which its disk may still have cached.
        # The first would otherwise read the whole model back over its link.
        root = f"{STATE_DIR}/{ARRAYS_DIR}"
        chunks = tuple(
            f"{root}/{name}/c/{f'{replica}/' * (name in rows)}" for name in written
        )
        hashed = record_files(path.parent, lambda file: file.startswith(chunks))
        gathered = peers.all_gather([astuple(record) for record in hashed])
        self._hashed = [FileRecord(*row) for each in gathered for row in each]
        leaves = tuple(records[name] for name in sorted(records))
        return replace(content, leaves=leaves), lambda: None

    def _record_files(self, path: Path) -> tuple[FileRecord, ...]:
        """Adds the small files that describe the arrays to the chunks' checksums."""
        known = {record.path for record in self._hashed}
        records = *self._hashed, *record_files(path, lambda file: file not in known)
        return tuple(sorted(records, key=lambda record: Path(record.path)))

    def _to_global(self, leaf: LeafRecord) -> LeafRecord:
        if leaf.name not in self._per_replica:
            return leaf
        return replace(leaf, shape=(self._num_replicas, *leaf.shape[1:]))


class StreamedStore(CheckpointStore):
    """Saves states that are never in memory as a whole.

    The state that `save` gets supplies only the names, types and shapes.

    Args:
        directory: The checkpoint directory.
        frozen_names: The arrays that are the same in all states, and are stored once.
        iter_frozen: Yields those, each under the result of `to_stored_name`.
        origin: A text that is the same only for the same frozen values.
        warn: As in `CheckpointStore`.

    Attributes:
        values: Yields each other name with its array, in any order. The caller sets it
            before each save.
    """

    values: Iterable[tuple[str, Any]]

    def __init__(
        self,
        directory: Path,
        frozen_names: Collection[str],
        iter_frozen: Callable[[], Iterable[tuple[str, Any]]],
        origin: str,
        warn: Callable[[str], None] = warnings.warn,
    ) -> None:
        super().__init__(directory, warn=warn)
        self._iter_frozen = iter_frozen
        # A digest of the values would be known only once they have been written.
        name = f"frozen-{hashlib.sha256(origin.encode()).hexdigest()[:16]}"
        self._reference = frozen.Reference(name, tuple(sorted(frozen_names)))

    def _split_frozen(self, arrays: Arrays) -> tuple[frozen.Reference, Arrays]:
        names = self._reference.leaves
        return self._reference, {frozen.to_stored_name(x): arrays[x] for x in names}

    def _write_arrays(
        self, path: Path, arrays: Arrays, content: Manifest, max_bytes: int | None
    ) -> tuple[Manifest, Callable[[], None]]:
        orbax_writer.write_layout(path, sorted(arrays))
        is_frozen = path.parent.name == self._reference.directory
        for name, array in self._iter_frozen() if is_frozen else self.values:
            orbax_writer.write_arrays(path, {name: array}, {})
        return content, lambda: None
