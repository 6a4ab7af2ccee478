"""Records checksums of the blocks that a run has read of large data files.

    blocks/
      0.npz     by file, the checksum of each block that process 0 has read

So a later start notices when the data have changed. The record is written before each
checkpoint. Next time a process may read other parts of the files, so each start loads
the records of all processes.
"""

import io
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from diamond.runtime import files
from diamond.runtime.data.blocks import BlockChecksums, Checksums
from diamond.runtime.failures import RunError, SetupError, format_reason

MAX_BYTES = 2**30


class ChecksumStore:
    """The checksums of what one process reads.

    Args:
        folder: The folder of the records of all processes.
        rank: The number of this process.
        files: The files that are read in blocks, by name; without any, there is no
            record.

    Example:
        >>> import tempfile
        >>> from diamond.runtime.data.blocks import BlockFile
        >>> folder = Path(tempfile.mkdtemp())
        >>> _ = (folder / "a").write_bytes(b"abc")
        >>> file = BlockFile(folder / "a")
        >>> _ = file.read(0)
        >>> ChecksumStore(folder / "blocks", 0, {"a": file}).write()
        >>> _ = (folder / "a").write_bytes(b"abd")
        >>> again = BlockFile(folder / "a")
        >>> ChecksumStore(folder / "blocks", 0, {"a": again}).load()
        >>> again.read(0)
        Traceback (most recent call last):
        ...
        diamond.runtime.failures.DataError: ...
    """

    def __init__(
        self, folder: Path, rank: int, files: Mapping[str, BlockChecksums]
    ) -> None:
        self._folder = folder
        self._rank = rank
        self._files = files

    def load(self) -> None:
        """Loads the records of earlier starts, which blocks are checked against.

        Raises:
            DataError: If a block that was read already has changed.
            SetupError: If a record cannot be read.
        """
        if not self._files:
            return
        path = self._folder
        try:
            files.make_folder(path)
            for path in sorted(self._folder.glob("*.npz")):
                data = files.read_regular(self._folder, path.name, MAX_BYTES)
                for name, checksums in _parse(path, data).items():
                    if name in self._files:
                        self._files[name].expect(checksums)
        except OSError as error:
            raise SetupError(
                f"{path} cannot be read: {format_reason(error)}"
            ) from error

    def write(self) -> None:
        """Writes the checksums of all blocks that were read so far.

        Raises:
            RunError: If it cannot be written.
        """
        if not self._files:
            return
        checksums: dict[str, Any] = {n: f.checksums for n, f in self._files.items()}
        data, name = io.BytesIO(), f"{self._rank}.npz"
        np.savez(data, **checksums)
        try:
            files.make_folder(self._folder)
            files.write_atomic(self._folder, name, data.getvalue())
        except OSError as error:
            raise RunError(
                f"{self._folder / name} cannot be written: {format_reason(error)}"
            ) from error


def _parse(path: Path, data: bytes) -> dict[str, Checksums]:
    """Returns the checksums of a record, by file."""
    try:
        # `write` compresses nothing: an archive that unpacks to more is no record, and
        # might fill the memory.
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            if sum(entry.file_size for entry in archive.infolist()) > len(data):
                raise ValueError("it holds more than `write` has written")
        with np.load(io.BytesIO(data), allow_pickle=False) as saved:
            checksums = {name: saved[name] for name in saved.files}
        if any(x.dtype != np.uint32 or x.ndim != 1 for x in checksums.values()):
            raise ValueError("it holds something else than checksums")
    except Exception as error:  # NumPy and zipfile do not document what they raise
        raise SetupError(
            f"{path} cannot be read: {format_reason(error)}; delete it to go on "
            "without knowing whether the data have changed"
        ) from error
    return checksums
