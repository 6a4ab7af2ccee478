"""Digests a machine's copy of pretrained weights, and compares it with another's.

Each parameter has a digest of its own, which covers all bytes of the tensors that it is
loaded from. A stage of a pipeline thus hashes only what it holds, and it does not
matter how a copy is divided into files. The digests of a large file are kept in the
cache, so it is read only once. Hashing uses all cores, and can share that one reading
with the loading of the weights.

Tensors are hashed with BLAKE3, which is ten times as fast as SHA-256 on a processor
without instructions for SHA. A run that began with SHA-256 keeps it, since no machine
may have all its weights to hash them anew. Each digest shows which of the two it is.

An imported folder lists the digests of its files, and verifies a file when it is first
read (`imported/download.py`). Its parameters' digests follow from that list.
"""

import contextlib
import hashlib
import json
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from blake3 import blake3
from numpy.typing import NDArray

from diamond.compiler.backend.cores import count_cores
from diamond.dsl.diagnostics.wording import format_bytes, format_count, shorten
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.storage.caches.entries import is_cached, load_cached
from diamond.runtime.base.storage.caches.rule import Stamp, stamp_sources
from diamond.runtime.base.system.notes import FIRST_RUN, NoteFn
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.quantized import list_stored
from diamond.runtime.base.weights.safetensors import Extent, locate_tensor
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    group_tensors,
)
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.extensions.external_models.pretrained.slots import BEFORE_LOADING
from diamond.runtime.extensions.external_models.pretrained.start import read_pretrained
from diamond.runtime.failures import InvalidSchemeError, SetupError, as_data_error

CHUNK_BYTES = 2**18  # A file is read in chunks that stay in a core's cache.
MAX_UNCACHED_BYTES = 2**26  # Up to this much of a file is hashed anew, without a note.
NOTE_BYTES = 2**31  # The progress is shown whenever this much more has been read.
BLAKE3 = "blake3"
SHA256 = "sha256"
_BLAKE3_PREFIX = "b3-"


class UnequalBaseError(SetupError):
    """A copy of the pretrained model differs from the one that the run is based on."""


@dataclass(frozen=True)
class BaseWeights:
    """One copy of the weights that a scheme starts from.

    Attributes:
        scheme: A scheme that has `pretrained`, or an imported model.
        root: The directory that the scheme's paths are relative to.
        note: Is told the progress of reading large files.
        unread: The dotted names of the parameters that this machine never loads. It
            may lack the shards that hold only those.
        hash_name: `BLAKE3` or `SHA256`.
    """

    scheme: Scheme
    root: Path
    note: NoteFn
    unread: Collection[str] = ()
    hash_name: str = BLAKE3
    _hashed: dict[Extent, Future[str]] = field(default_factory=dict, init=False)

    @property
    def path(self) -> Path:
        """The file or the directory of the weights."""
        return self.shards.folder

    @cached_property
    def shards(self) -> Shards:
        """The files that the weights are in."""
        return Shards(self.scheme, self.root)

    @cached_property
    def _tensors(self) -> dict[str, list[NDArray[Any]]]:
        """The stored tensors of each parameter that this machine loads."""
        name = str(self.scheme.train.pretrained)
        absent = set()
        if self.unread:
            self.shards.require(self.unread)
            absent = self.shards.list_absent()
        groups = _group_by_parameter(self.scheme, self.root, name, absent)
        return {key: x for key, x in groups.items() if key not in self.unread}

    @cached_property
    def _extents(self) -> dict[Path, list[Extent]]:
        """The places of those tensors in each file, all in ascending order."""
        by_file = defaultdict(list)
        for tensors in self._tensors.values():
            for extent in map(locate_tensor, tensors):
                by_file[extent.file].append(extent)
        return {file: sorted(by_file[file]) for file in sorted(by_file)}

    @cached_property
    def _stamps(self) -> dict[Path, Stamp]:
        """The stamp of each file whose digests are cached, from before it was read."""
        with as_data_error(f"{self.path} cannot be read"):
            return stamp_sources(
                file
                for file, extents in self._extents.items()
                if sum(extent.size for extent in extents) > MAX_UNCACHED_BYTES
            )

    def match_hash(self, digests: Mapping[str, str]) -> BaseWeights:
        """Returns this copy with the hash function that has made any `digests`."""
        hash_name = _identify_hash(digests) if digests else self.hash_name
        # The digests of an imported folder do not depend on that function.
        if hash_name == self.hash_name or self.shards.download:
            return self
        return replace(self, hash_name=hash_name)

    def list_unhashed(self) -> list[Path]:
        """Returns the large files that `digests` would read, or raises as that does."""
        if self.shards.download:
            return []
        return [
            file
            for file, stamp in self._stamps.items()
            if not is_cached(self.root, self._make_key(file), {file: stamp})
        ]

    def select_samples(self) -> BaseWeights:
        """Returns this copy with only one small parameter of each file."""
        sizes = {name: sum(x.nbytes for x in xs) for name, xs in self._tensors.items()}
        samples: dict[Path, str] = {}
        for name in sorted(sizes, key=sizes.__getitem__):
            if sizes[name] <= MAX_UNCACHED_BYTES:
                samples.setdefault(self._locate(name)[0], name)
        return replace(self, unread={*self.unread, *sizes} - {*samples.values()})

    @contextlib.contextmanager
    def hash_while_loading(self) -> Iterator[None]:
        """Hashes each parameter that the block loads, so that `digests` need not.

        A stage's files are often larger than the memory. A pass of its own would thus
        read them from the disk once more, whereas this finds them in the page cache.
        """
        unhashed = self.list_unhashed()
        under_way = deque[Future[str]]()

        def start_hashing(name: str) -> None:
            # An imported model has no such files, and no `_tensors` either.
            tensors = self._tensors.get(name, []) if unhashed else []
            for extent in map(locate_tensor, tensors):
                if extent.file in unhashed:
                    if len(under_way) >= count_cores():  # Loading must not run ahead.
                        under_way.popleft().result()
                    self._hashed[extent] = pool.submit(
                        _hash_extent, extent, self.hash_name
                    )
                    under_way.append(self._hashed[extent])

        with ThreadPoolExecutor(count_cores()) as pool:
            token = BEFORE_LOADING.set(start_hashing)
            try:
                yield
            finally:
                BEFORE_LOADING.reset(token)

    @cached_property
    def digests(self) -> dict[str, str]:
        """The digest of each parameter that this machine loads.

        Raises:
            DataError: If a file is missing or corrupt.
            InvalidSchemeError: If a tensor of the model is missing.
        """
        if download := self.shards.download:
            self.shards.require(self.unread)
            listed = download.layout.files
            return {
                name: _digest_parameter([], sorted(listed[x][1] for x in files), SHA256)
                for name, files in self.shards.by_parameter.items()
                if name not in self.unread
            }
        hashes: dict[Extent, str] = {}
        for file, extents in self._extents.items():
            hashes.update(zip(extents, self._hash_file(file, extents), strict=True))
        return {
            name: _digest_parameter(
                tensors, (hashes[locate_tensor(x)] for x in tensors), self.hash_name
            )
            for name, tensors in self._tensors.items()
        }

    def find_difference(self, expected: Mapping[str, str]) -> str | None:
        """Returns a clause that names any files which differ from `expected`."""
        own = self.match_hash(expected).digests
        # The scheme fixes which parameters a model in shards has. A missing digest
        # thus only means that the other machine has lacked the file.
        if self.shards.by_parameter:
            expected = {**own, **expected}
        names = [
            name
            for name in {**own, **expected}
            if name not in self.unread and own.get(name) != expected.get(name)
        ]
        if not names:
            return None
        files = {str(x) for name in names for x in self._locate(name)}
        places = ", ".join(sorted(files)) or self.path
        # A name may come from a downloaded file, or from another machine.
        subject = f"`{shorten(ascii(names[0])[1:-1], 80)}`"
        if len(names) > 1:
            subject += f" and {format_count(len(names) - 1, 'other parameter')}"
        verb = "differ" if len(names) > 1 else "differs"
        return f"{subject} in {places} {verb}"

    def _locate(self, name: str) -> list[Path]:
        """Returns the files from which this copy loads a parameter."""
        if self.shards.download:
            return [self.path / x for x in self.shards.by_parameter.get(name, ())]
        return [locate_tensor(x).file for x in self._tensors.get(name, ())]

    def _make_key(self, file: Path) -> object:
        """Returns the key under which the cache has the hashes of a file's extents."""
        kind = "tensors by BLAKE3" if self.hash_name == BLAKE3 else "tensors"
        return kind, [(extent.start, extent.size) for extent in self._extents[file]]

    def _hash_file(self, file: Path, extents: list[Extent]) -> list[str]:
        """Returns the hash of each of a file's extents."""
        if file not in self._stamps:
            return [_hash_extent(extent, self.hash_name) for extent in extents]

        def compute() -> list[str]:
            self._hash_with_notes(file, [x for x in extents if x not in self._hashed])
            return [self._hashed[extent].result() for extent in extents]

        stamps = {file: self._stamps[file]}
        with as_data_error(f"{file} cannot be read"):
            return [*load_cached(self.root, self._make_key(file), stamps, compute)]

    def _hash_with_notes(self, file: Path, extents: list[Extent]) -> None:
        """Adds some extents of a file to those that have been hashed."""
        # A path with a commit would fill several lines.
        label = file.name if find_hub_model(self.scheme) else file
        num_left = note_at = sum(extent.size for extent in extents)
        pool = ThreadPoolExecutor(count_cores())
        try:
            futures = {x: pool.submit(_hash_extent, x, self.hash_name) for x in extents}
            for extent, future in futures.items():
                if num_left <= note_at:
                    note_at = num_left - NOTE_BYTES
                    left = format_bytes(num_left)
                    self.note(f"hashing {label}, {left} to go {FIRST_RUN}")
                future.result()
                num_left -= extent.size
        finally:
            pool.shutdown(cancel_futures=True)
        self._hashed.update(futures)


def _identify_hash(digests: Mapping[str, str]) -> str:
    """Returns the name of the hash function that has made a run's digests."""
    has_prefix = any(str(x).startswith(_BLAKE3_PREFIX) for x in digests.values())
    return BLAKE3 if has_prefix else SHA256


def has_weights(scheme: Scheme, path: Path, expected: Mapping[str, str]) -> bool:
    """Returns whether any file or directory has the weights with these digests.

    This is for a place that most likely has other weights. It stops reading at the
    first difference, and writes no cache. It raises what `BaseWeights.digests` does.
    """
    groups = _group_by_parameter(scheme, path.parent, path.name)
    hash_name = _identify_hash(expected)

    def digest(tensors: list[NDArray[Any]]) -> str:
        hashes = (_hash_extent(locate_tensor(x), hash_name) for x in tensors)
        return _digest_parameter(tensors, hashes, hash_name)

    return groups.keys() == expected.keys() and all(
        digest(tensors) == expected[name] for name, tensors in groups.items()
    )


def _group_by_parameter(
    scheme: Scheme, root: Path, name: str, absent: Collection[str] = ()
) -> dict[str, list[NDArray[Any]]]:
    if absent:
        tensors = read_weights(root / name, skips_missing=True)
    else:
        tensors = read_pretrained(root, name)
    if not isinstance(scheme.model, Transformer) or not (root / name / CONFIG).exists():
        return {key: list_stored(tensor) for key, tensor in tensors.items()}
    try:
        groups = group_tensors(scheme.model, tensors, absent)
    except ValueError as error:
        raise InvalidSchemeError(f"`{name}`: {error}") from error
    return {key: list_stored(*group) for key, group in groups.items()}


def _digest_parameter(
    tensors: list[NDArray[Any]], hashes: Iterable[str], hash_name: str
) -> str:
    layouts = [(tensor.dtype.name, tensor.shape) for tensor in tensors]
    # Half of the digest is ample, and a site is sent hundreds on each connection.
    digest = hashlib.sha256(json.dumps([layouts, *hashes]).encode()).hexdigest()[:32]
    return _BLAKE3_PREFIX + digest if hash_name == BLAKE3 else digest


def _hash_extent(extent: Extent, hash_name: str) -> str:
    digest = blake3() if hash_name == BLAKE3 else hashlib.sha256()
    # Reading through the memory map would make the whole tensor resident.
    with as_data_error(f"{extent.file} cannot be read"), extent.file.open("rb") as file:
        file.seek(extent.start)
        for num_left in range(extent.size, 0, -CHUNK_BYTES):
            digest.update(file.read(min(num_left, CHUNK_BYTES)))
    return digest.hexdigest()
