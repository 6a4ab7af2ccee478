"""Keeps frozen parameters out of the steps' directories, so a run stores them once.

    checkpoints/
      frozen-0123456789abcdef/   one replica's frozen parameters, named by their digest
        state/
        MANIFEST.json
      step-00000100/             lists every array, but holds only the others

The digest is of the values, so a step never refers to other weights than it was saved
with, whatever the plan claims. A parameter that differs between replicas, as in an
ensemble, stays with the step.
"""

import hashlib
import json
import re
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from orbax.checkpoint.experimental import v1 as ocp

from diamond.compiler.plan import TensorSpec
from diamond.compiler.program.buffer_views import (
    reshape_shards,
    shard_one_replica,
    view_one_replica,
)
from diamond.compiler.step.shared_arrays import mark_shared
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.storage import presence
from diamond.runtime.base.storage.untrusted_json import check_type
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.manifest import CorruptCheckpointError, Manifest
from diamond.runtime.failures import RunError

META_KEY = "frozen"
DIRECTORY_PATTERN = re.compile(r"frozen-[0-9a-f]{16}")
_BUFFER_BYTES = 32 * 2**20


class CorruptFrozenError(RunError):
    """The frozen weights of a step are missing or changed. The step may be intact."""


class Reference(NamedTuple):
    """What a step's manifest says about its frozen weights, under `META_KEY`.

    Attributes:
        directory: Name of their directory, which is beside the step's.
        leaves: Paths of the arrays that the step takes from there.
    """

    directory: str = ""
    leaves: tuple[str, ...] = ()


def read_reference(saved: Manifest) -> Reference:
    """Returns a step's reference, which is empty if nothing is frozen."""
    if META_KEY not in saved.meta:
        return Reference()
    try:
        entry = saved.meta[META_KEY]
        names = tuple(check_type(str, name) for name in entry["leaves"])
        if DIRECTORY_PATTERN.fullmatch(entry["directory"]):
            return Reference(entry["directory"], names)
    except ValueError, KeyError, TypeError:
        pass
    raise CorruptCheckpointError(f"step {saved.step}: `{META_KEY}` cannot be read")


def verify(directory: Path, *, reads_files: bool = True) -> None:
    """Raises `CorruptFrozenError` unless `directory` is as it was written.

    Without `reads_files`, only the manifest and the presence of the files are checked.
    """
    try:
        saved = manifest.read_manifest(directory)
        if saved.meta != {META_KEY: directory.name}:
            raise CorruptCheckpointError(f"{directory}: holds other weights")
        if reads_files or not all(
            presence.exists(directory / x.path) for x in saved.files
        ):
            manifest.check_files(saved, directory)
    except CorruptCheckpointError as error:
        raise CorruptFrozenError(
            f"the run's frozen weights are damaged: {error}; copy `{directory.name}` "
            "from a backup, or resume with `diamondc run` and the run's `pretrained` "
            "and sharding, which writes them again"
        ) from error


def to_stored_name(name: str) -> str:
    """Drops `params/` or `average/`: a frozen parameter is its own average."""
    return name.partition("/")[2]


class FrozenWeights:
    """Separates the frozen parameters from a state's other arrays.

    Args:
        tensors: Result of `find_frozen_tensors`.
        peers: The process group. All of its processes must call `split` together.

    Attributes:
        num_bytes: Size of one replica's frozen parameters.
    """

    def __init__(self, tensors: Sequence[TensorSpec], peers: Peers) -> None:
        self._ranks = {
            f"{field}/{tensor.path}": len(tensor.shape)
            for field in ("params", "average")
            for tensor in tensors
        }
        self.num_bytes = sum(t.nbytes for t in tensors)
        self._peers = peers
        self._reference = Reference()
        self._hashed: dict[str, weakref.ref[Any]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._ranks

    def recognize(self, arrays: Arrays, reference: Reference) -> None:
        """Spares `split` from hashing arrays that were just read from `reference`."""
        frozen = {name: x for name, x in arrays.items() if name in self}
        # Other parameters may have been frozen when the step was saved.
        if frozen.keys() == set(reference.leaves):
            self._reference = reference
            self._hashed = {name: weakref.ref(x) for name, x in frozen.items()}

    def split(self, arrays: Arrays) -> tuple[Reference, Arrays]:
        """Returns a step's reference, and views of the arrays that it refers to."""
        frozen = {name: x for name, x in arrays.items() if name in self}
        # A JAX array never changes, and a program hands the frozen ones on as they are.
        if frozen.keys() != self._hashed.keys() or not all(
            isinstance(x, jax.Array) and self._hashed[name]() is x
            for name, x in frozen.items()
        ):
            self._reference = self._make_reference(frozen)
            self._hashed = {name: weakref.ref(x) for name, x in frozen.items()}
        stored = {}
        for name in self._reference.leaves:
            if name.startswith("params/"):
                x = frozen[name]
                num_dims = x.ndim - self._ranks[name]
                shape = (1,) * num_dims + x.shape[num_dims:]
                stored[to_stored_name(name)] = _select_one_replica(x, shape)
        return self._reference, stored

    def _make_reference(self, frozen: Arrays) -> Reference:
        local = {
            name: sorted(set(_hash_shards(x, x.ndim - self._ranks[name])))
            for name, x in frozen.items()
        }
        gathered = self._peers.all_gather(local)
        contents = {}
        for name, x in frozen.items():
            shards = {
                (part, digest) for rank in gathered for part, digest in rank[name]
            }
            if len(shards) == len(dict(shards)):  # The replicas agree on every part.
                contents[name] = x.ndim, str(x.dtype), sorted(shards)
        names = tuple(
            name
            for name, content in contents.items()
            if content == contents.get(f"params/{to_stored_name(name)}")
        )
        stored = {to_stored_name(name): contents[name] for name in names}
        digest = hashlib.sha256(json.dumps(stored, sort_keys=True).encode()).hexdigest()
        return Reference(f"frozen-{digest[:16]}", names) if names else Reference()


def _hash_shards(array: Any, num_replica_dims: int) -> Iterator[tuple[str, str]]:
    """Yields the place within a replica and the digest of each local shard."""
    shards: Any = [((slice(None),) * array.ndim, array)]
    if isinstance(array, jax.Array):
        # An accelerator's array keeps its copy on the host, so read a temporary view.
        view = view_one_replica(array, array.shape)
        shards = [
            (s.index, s.data) for s in view.addressable_shards if not s.replica_id
        ]
    for index, data in shards:
        bounds = [part.indices(n) for part, n in zip(index, array.shape, strict=True)]
        values = np.asarray(data)
        for replica in np.ndindex(values.shape[:num_replica_dims]):
            octets = np.ravel(values[replica]).view(np.uint8)
            yield (
                str(bounds[num_replica_dims:]),
                hashlib.sha256(octets.data).hexdigest(),
            )


def _select_one_replica(array: Any, shape: tuple[int, ...]) -> Any:
    if isinstance(array, jax.Array):
        return view_one_replica(array, shape)
    return array[(*map(slice, shape), ...)]


def load(directory: Path, targets: Arrays) -> Arrays:
    """Restores the arrays of `targets`, each with the same values for all replicas."""
    if not targets:
        return {}
    # `params/` sorts last and wins: an average that is being dropped has a host target.
    stored = {to_stored_name(name): targets[name] for name in sorted(targets)}
    wanted = {
        leaf.name: _make_target(stored.get(leaf.name), leaf.shape)
        for leaf in manifest.read_manifest(directory).leaves
    }
    context = ocp.Context()
    context.memory.read_concurrent_bytes = limit_bytes(wanted)
    with context:
        arrays = ocp.load(directory / manifest.STATE_DIR, wanted)
    for name, target in stored.items():
        arrays[name] = _repeat_for_replicas(arrays[name], target)
    return mark_shared({name: arrays[to_stored_name(name)] for name in targets})


def limit_bytes(arrays: Arrays) -> int:
    """Returns how much Orbax may buffer: by default, that is a copy of the model."""
    sizes = (x.size * x.dtype.itemsize for x in arrays.values() if hasattr(x, "size"))
    return max(sizes, default=0) + _BUFFER_BYTES  # The largest array has to fit.


def _make_target(target: Any, shape: tuple[int, ...]) -> Any:
    """Returns the target with which Orbax reads one replica of `target`, if any."""
    if target is None:
        return ocp.PLACEHOLDER
    if isinstance(target, np.ndarray):
        return np.empty(shape, target.dtype)
    return jax.ShapeDtypeStruct(
        shape, target.dtype, sharding=shard_one_replica(target, shape)
    )


def _repeat_for_replicas(array: Any, target: Any) -> Any:
    if isinstance(array, jax.Array):
        return reshape_shards(array, target.shape, target.sharding)
    return (
        array if array.shape == target.shape else np.broadcast_to(array, target.shape)
    )
