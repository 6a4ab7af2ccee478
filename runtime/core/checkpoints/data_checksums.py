"""Persists checksums of streamed data, so that a resumed run detects modified files.

Large data files are too slow to hash up front. Instead, each block is checksummed as it
is read, and the training loop saves the checksums before every checkpoint:

    blocks/
      0.npz     one uint32 array per data file, written by rank 0

A rank may read different blocks after a restart, so it loads the records of all ranks.

A private run keeps no such records, since the blocks that it has read are its secret
samples. `privacy/fingerprints.py` tells how it recognizes its data instead.
"""

import io
import shutil
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from diamond.runtime.base.storage import files, presence
from diamond.runtime.core.data.blocks import BlockChecksums, Checksums
from diamond.runtime.failures import RunError, SetupError, format_reason, wrap_os_errors

MAX_RECORD_BYTES = 2**30


@dataclass(frozen=True)
class ChecksumStore:
    """Saves and loads the block checksums of one process.

    Attributes:
        directory: Directory shared by the records of all ranks. Created on demand.
        rank: Index of this process.
        data_files: Files that are read block by block, keyed by name. If empty, the
            store does nothing.
        is_secret: Whether nobody may learn which blocks were read.

    Example:
        >>> import tempfile
        >>> from diamond.runtime.core.data.blocks import BlockFile
        >>> directory = Path(tempfile.mkdtemp())
        >>> _ = (directory / "a").write_bytes(b"abc")
        >>> file = BlockFile(directory / "a")
        >>> _ = file.read(0)
        >>> ChecksumStore(directory / "blocks", 0, {"a": file}).write()
        >>> _ = (directory / "a").write_bytes(b"abd")
        >>> modified = BlockFile(directory / "a")
        >>> ChecksumStore(directory / "blocks", 0, {"a": modified}).load()
        >>> modified.read(0)
        Traceback (most recent call last):
        ...
        diamond.runtime.failures.DataError: ...
    """

    directory: Path
    rank: int
    data_files: Mapping[str, BlockChecksums]
    is_secret: bool = False

    def load(self) -> None:
        """Passes the saved checksums to the data files, for verifying their reads.

        Raises:
            DataError: If a block that has already been read does not match.
            SetupError: If a record is unreadable or malformed.
        """
        if not self.data_files or (
            self.is_secret and not presence.exists(self.directory)
        ):
            return
        with wrap_os_errors(f"{self.directory} cannot be read"):
            files.make_directory(self.directory)
            paths = presence.glob(self.directory, "*.npz")
        for path in paths:
            with wrap_os_errors(f"{path} cannot be read"):
                data = files.read_regular(self.directory, path.name, MAX_RECORD_BYTES)
            for name, checksums in _parse_record(path, data).items():
                if name in self.data_files:
                    self.data_files[name].expect(checksums)

    def write(self) -> None:
        """Atomically replaces this rank's record with the checksums known so far.

        Raises:
            RunError: If the record cannot be written.
        """
        if self.is_secret:  # Records of an earlier release would betray its samples.
            shutil.rmtree(self.directory, ignore_errors=True)
        if self.is_secret or not self.data_files:
            return
        checksums: dict[str, Any] = {
            name: file.checksums for name, file in self.data_files.items()
        }
        buffer = io.BytesIO()
        np.savez(buffer, **checksums)
        path = self.directory / f"{self.rank}.npz"
        with wrap_os_errors(f"{path} cannot be written", RunError):
            files.make_directory(self.directory)
            files.write_atomic(self.directory, path.name, buffer.getvalue())


def _parse_record(path: Path, data: bytes) -> dict[str, Checksums]:
    """Parses an untrusted `.npz` record. `path` is only used in error messages."""
    try:
        # Guard against zip bombs. `write` does not compress, so a genuine record never
        # unpacks to more than its own size.
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            if sum(entry.file_size for entry in archive.infolist()) > len(data):
                raise ValueError("its contents are larger than the archive")
        with np.load(io.BytesIO(data), allow_pickle=False) as saved:
            checksums = {name: saved[name] for name in saved.files}
        if any(x.dtype != np.uint32 or x.ndim != 1 for x in checksums.values()):
            raise ValueError("expected one-dimensional uint32 arrays")
    except Exception as error:  # NumPy and zipfile do not document what they raise
        raise SetupError(
            f"{path} cannot be read: {format_reason(error)}; delete it to resume "
            "without checking the data for changes"
        ) from error
    return checksums
