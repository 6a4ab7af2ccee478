"""Reads large files block by block, and detects if they change during a run.

Large data files are deliberately not memory-mapped. Truncating a mapped file kills the
process with SIGBUS, and modifying it silently changes the training data. Instead,
blocks are read with `pread`, and each is compared with the CRC-32 recorded on its first
read. The checksums are saved with the run, so the check also holds across restarts.
"""

import functools
import math
import os
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.failures import DataError, as_data_error

# Shuffling costs about one block read per example, so blocks should be small. Changing
# the size would invalidate the checksums of saved runs.
BLOCK_BYTES = 64 * 2**10
# The cached blocks of each file may take this much host memory.
CACHE_BYTES = 512 * 2**20
# This many blocks are read at startup, to check that all processes have the same file.
NUM_PROBES = 8

Array = NDArray[np.generic]
Checksums = NDArray[np.uint32]


class BlockChecksums:
    """Tracks one checksum per block of a file and rejects blocks that change.

    Attributes:
        path: File name for error messages.
        checksums: `uint32[num_blocks]`, the CRC-32 of each block, or 0 if unread.

    Example:
        >>> file = BlockChecksums(Path("a.parquet"), num_blocks=2)
        >>> file.check(1, b"ab")
        >>> file.check(1, b"ac")
        Traceback (most recent call last):
        diamond.runtime.failures.DataError: a.parquet has changed since this run ...
    """

    def __init__(self, path: Path, num_blocks: int) -> None:
        self.path = path
        self.checksums: Checksums = np.zeros(num_blocks, np.uint32)

    def check(self, block_index: int, *buffers: bytes | memoryview) -> None:
        """Records a block's checksum on the first read and verifies it afterwards.

        Args:
            block_index: Position of the block in the file.
            *buffers: Buffers that together hold the contents of the block.

        Raises:
            DataError: If the contents differ from the first read.
        """
        checksum = 0
        for buffer in buffers:
            checksum = zlib.crc32(buffer, checksum)
        checksum = max(checksum, 1)  # The value 0 is reserved for unread blocks.
        if self.checksums[block_index] not in (0, checksum):
            raise self._make_change_error(block_index)
        self.checksums[block_index] = checksum

    def expect(self, checksums: Checksums) -> None:
        """Merges in the checksums that were saved before a restart.

        Raises:
            DataError: If the block count differs, or a block read so far has changed.
        """
        if checksums.shape != self.checksums.shape:
            raise DataError(f"{self.path} has changed size since it was first read")
        differs = (checksums != self.checksums) & (checksums > 0) & (self.checksums > 0)
        if differs.any():
            raise self._make_change_error(int(np.argmax(differs)))
        # Each pair is now equal or contains a 0, so the maximum is the known checksum.
        np.maximum(checksums, self.checksums, out=self.checksums)

    def _make_change_error(self, block_index: int) -> DataError:
        return DataError(
            f"{self._describe_change(block_index)}: restore the original file, "
            "start a new run in another output directory, or give the file a new "
            "name and resume with --change"
        )

    def _describe_change(self, block_index: int) -> str:
        return (
            f"{self.path} has changed since this run first read it, in block "
            f"{block_index:,} of its rows"
        )


class BlockFile(BlockChecksums):
    """A file that is read in fixed-size, checksummed blocks.

    Attributes:
        start: Byte offset of the first block.
        block_bytes: Bytes per block. The last block may be shorter.
        sources: For a derived file, such as a cache of decoded images, the first source
            file of each block. Error messages then name the source.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "a"
        >>> _ = path.write_bytes(b"abcde")
        >>> file = BlockFile(path, block_bytes=2)
        >>> file.read(2), file.checksums > 0
        (b'e', array([False, False,  True]))
    """

    def __init__(
        self,
        path: Path,
        start: int = 0,
        block_bytes: int = BLOCK_BYTES,
        sources: Sequence[Path] = (),
    ) -> None:
        self.start = start
        self.block_bytes = block_bytes
        self.sources = sources
        # Holding the file open keeps the data readable if the path is replaced.
        self._file = path.open("rb", buffering=0)
        status = os.fstat(self._file.fileno())
        self._file_bytes, self._mtime_ns = status.st_size, status.st_mtime_ns
        super().__init__(path, math.ceil((self._file_bytes - start) / block_bytes))

    def read(self, block_index: int) -> bytes:
        """Returns the contents of one block.

        Raises:
            DataError: If the block is unreadable or has changed.
        """
        offset = self.start + block_index * self.block_bytes
        num_bytes = min(self.block_bytes, self._file_bytes - offset)
        with as_data_error(f"{self.path} cannot be read at byte {offset:,}"):
            data = self._read_exactly(offset, num_bytes)
        is_first_read = not self.checksums[block_index]
        self.check(block_index, data)
        # A first read has no checksum to compare with, so fall back on the mtime. If
        # the file was truncated, blocks before the new end are assumed to be intact.
        status = os.fstat(self._file.fileno())
        is_modified = status.st_mtime_ns != self._mtime_ns
        if is_first_read and is_modified and status.st_size >= self._file_bytes:
            raise self._make_change_error(block_index)
        return data

    def probe(self) -> dict[int, int]:
        """Reads a few evenly spaced blocks and returns their checksums by offset."""
        last_index = len(self.checksums) - 1
        checksums = {}
        for block_index in np.linspace(0, last_index, NUM_PROBES).astype(int).tolist():
            self.read(block_index)
            offset = self.start + block_index * self.block_bytes
            checksums[offset] = int(self.checksums[block_index])
        return checksums

    def _read_exactly(self, offset: int, num_bytes: int) -> bytes:
        descriptor = self._file.fileno()
        data = b""
        # `pread` may return fewer bytes than requested.
        while len(data) < num_bytes:
            chunk = os.pread(descriptor, num_bytes - len(data), offset + len(data))
            if not chunk:
                raise DataError(
                    f"{self.path} was truncated while being read: it ends at byte "
                    f"{os.fstat(descriptor).st_size:,}, expected {self._file_bytes:,}"
                )
            data += chunk
        return data

    def _describe_change(self, block_index: int) -> str:
        if self.sources:
            return (
                f"{self.sources[block_index]}, or one of the next few files, has "
                "changed since this run first read it"
            )
        offset = self.start + block_index * self.block_bytes
        return (
            f"{self.path} has changed since this run first read it, in the "
            f"{self.block_bytes:,} bytes at offset {offset:,}"
        )


class BlockRows:
    """A lazy view of a large `.npy` file that supports indexing by row.

    Recently used blocks are cached, up to `CACHE_BYTES`.

    Attributes:
        file: The underlying file. No row is split between two blocks.
        shape: Shape of the full array.
        dtype: Element type on disk.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "a.npy"
        >>> np.save(path, np.arange(6).reshape(3, 2))
        >>> rows = BlockRows(path, np.load(path, mmap_mode="r"))
        >>> rows[np.array([2, 0])].tolist(), len(rows)
        ([[4, 5], [0, 1]], 3)
    """

    def __init__(
        self, path: Path, header: np.memmap[Any, Any], sources: Sequence[Path] = ()
    ) -> None:
        """Opens the file without reading any rows.

        Args:
            path: A C-contiguous `.npy` file.
            header: Memory map of that file, used only for its dtype, shape and offset.
            sources: Optional source file of each row, for error messages.
        """
        self.shape, self.dtype = header.shape, header.dtype
        row_bytes = self.dtype.itemsize * math.prod(self.shape[1:])
        self._rows_per_block = max(1, BLOCK_BYTES // row_bytes)
        block_bytes = self._rows_per_block * row_bytes
        block_sources = sources[:: self._rows_per_block]
        self.file = BlockFile(path, header.offset, block_bytes, block_sources)
        num_cached = max(1, CACHE_BYTES // block_bytes)
        self._read_block = functools.lru_cache(num_cached)(self._read_uncached)

    def __len__(self) -> int:
        return int(self.shape[0])

    def __getitem__(self, rows: Integers) -> Array:
        """Gathers the rows at a 1-D array of indices."""
        values = np.empty((len(rows), *self.shape[1:]), self.dtype)
        for i, row in enumerate(rows.tolist()):
            block_index, row_in_block = divmod(row, self._rows_per_block)
            values[i] = self._read_block(block_index)[row_in_block]
        return values

    def read_blocks(self) -> Iterator[Array]:
        """Reads all rows, block by block."""
        num_blocks = math.ceil(len(self) / self._rows_per_block)
        return map(self._read_block, range(num_blocks))

    def _read_uncached(self, block_index: int) -> Array:
        start = block_index * self._rows_per_block
        num_rows = min(self._rows_per_block, len(self) - start)
        # An explicit count ignores any trailing bytes after the array.
        num_values = num_rows * math.prod(self.shape[1:])
        values = np.frombuffer(self.file.read(block_index), self.dtype, num_values)
        return values.reshape(num_rows, *self.shape[1:])
