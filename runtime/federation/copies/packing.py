"""Packs what a stage has trained into one sequence of bytes, a *packed checkpoint*.

A packed checkpoint has the bytes of each array, followed by their SHA-256. Both ends
derive the names, shapes and order of the arrays from their spec, so no peer can bring
in others. The digests are taken as the arrays leave a verified checkpoint, and are
checked as they enter another one. They thus cover every link and every disk in between.
"""

import hashlib
import os
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from diamond.runtime.actors.messages import DTYPES, Array, Message
from diamond.runtime.base.storage import files
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.core.checkpoints.regions import RegionReader
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.saved_arrays import (
    DIGEST_BYTES,
    _squeeze,
    count_packed_bytes,
)
from diamond.runtime.federation.stages.spec import NamedLayouts

INPUTS = "inputs"  # This names the JSON that may end a packed checkpoint.


class DamagedTransferError(RunError):
    """An array of a packed checkpoint is not as it was saved."""


def fingerprint_checkpoint(folder: Path) -> str:
    """Returns a digest of a checkpoint's files, for which it reads only the manifest.

    A step and a history do not determine the values, since replicas differ, and a site
    may have got its checkpoint from another one. The arrays' own digests would not show
    that a transfer was begun from one such checkpoint and completed from
    another.
    """
    checksums = [file.sha256 for file in manifest.read_manifest(folder).files]
    return hashlib.sha256("".join(checksums).encode()).hexdigest()


def pack_array(array: Array) -> Iterator[Array]:
    """Yields an array's bytes, and then their digest."""
    octets = np.ravel(array).view(np.uint8)
    yield octets
    yield np.frombuffer(hashlib.sha256(octets.data).digest(), np.uint8)


def pack_checkpoint(
    regions: RegionReader, layouts: NamedLayouts, saved_names: Mapping[str, str]
) -> Iterator[Array]:
    """Yields the packed bytes of a checkpoint, while holding one array at a time.

    `saved_names` has those arrays that the checkpoint knows by another name.
    """
    records = {leaf.name: leaf for leaf in regions.records}
    for name, (dtype, shape) in layouts.items():
        leaf = records.get(saved := saved_names.get(name, name))
        # A random key is saved as integers with an extra trailing dim.
        dims = leaf.shape + shape[-1:] * leaf.dtype.startswith("key") if leaf else ()
        if leaf is None or _squeeze(dims) != _squeeze(shape):
            raise SetupError(
                f"the checkpoint has no `{name}` that fits this stage: serve with the "
                "former mesh and optimizer"
            )
        target = np.broadcast_to(np.zeros((), DTYPES[dtype]), dims)
        yield from pack_array(regions.load({saved: target})[saved])


class PackedFile:
    """Keeps a packed checkpoint on disk, where one thread may read while another adds.

    All methods may raise `OSError`.

    Args:
        folder: An existing directory.
        name: The name of a file that is to outlast this process, and may have the first
            bytes already. Without one, the bytes are deleted with this object.

    Attributes:
        num_bytes: How many bytes the file has so far.
    """

    def __init__(self, folder: Path, name: str | None = None) -> None:
        if name:
            self._descriptor = files.open_regular(folder, name, os.O_RDWR | os.O_CREAT)
        else:
            with tempfile.TemporaryFile(dir=folder) as file:
                self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        self.num_bytes = os.fstat(self._descriptor).st_size

    def append(self, octets: Array) -> None:
        """Adds bytes to the end."""
        while octets.size:
            count = os.pwrite(self._descriptor, octets.data, self.num_bytes)
            self.num_bytes += count
            octets = octets[count:]

    def truncate(self, size: int) -> None:
        """Keeps only the first bytes, or fills a shorter file up with zeros."""
        os.ftruncate(self._descriptor, size)
        self.num_bytes = size

    def read(self, start: int, size: int) -> Array:
        """Returns some bytes, with zeros for any that the file has lost."""
        octets = np.zeros(size, np.uint8)
        done = 0
        while count := os.preadv(self._descriptor, [octets[done:].data], start + done):
            done += count
        return octets


class CheckpointReceiver:
    """Completes a packed checkpoint on the disk of a site or of the coordinator.

    All methods may raise `OSError`.

    Args:
        file: Has any bytes that an earlier transfer has brought.
        layouts: The packed checkpoint's arrays.

    Attributes:
        size: The size of the whole packed checkpoint.
    """

    def __init__(self, file: PackedFile, layouts: NamedLayouts) -> None:
        self._file = file
        self._layouts = layouts
        self.size = count_packed_bytes(layouts)

    @property
    def offset(self) -> int:
        """The position of the next byte that has to come."""
        return self._file.num_bytes

    def add(self, piece: Message) -> None:
        """Stores the next bytes, or raises `ValueError` if they do not belong here."""
        if piece.layouts != [("uint8", (piece.num_bytes,))]:
            raise ValueError("sent a piece with other arrays than the plan has")
        if self.offset + piece.num_bytes > self.size:
            raise ValueError("sent more of its stage than the plan has")
        self._file.append(piece.arrays[0])

    def unpack(self) -> Iterator[tuple[str, Array]]:
        """Yields each array with its name, or raises `DamagedTransferError`."""
        start = 0
        for name, (dtype, shape) in self._layouts.items():
            size = count_bytes([(dtype, shape)])
            octets, digest = pack_array(self._file.read(start, size))
            if not np.array_equal(digest, self._file.read(start + size, DIGEST_BYTES)):
                raise DamagedTransferError(f"`{name}` does not match its digest")
            array = octets.view(DTYPES[dtype]).reshape(shape)
            # Some optimizers start with an infinity, so only the model is checked.
            is_weight = name.startswith(("params/", "average/", "variables/"))
            if is_weight and not np.isfinite(array).all():
                raise DamagedTransferError(f"`{name}` has values that are not finite")
            yield name, array
            start += size + DIGEST_BYTES
