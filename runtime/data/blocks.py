"""Block-wise reading of large files, with detection of changes during a run.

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

from diamond.runtime.data.sampling import Integers
from diamond.runtime.failures import DataError, as_data_error

# Shuffling costs about one block read per example, so blocks should be small. Changing
# the size would invalidate the checksums of saved runs.
BLOCK_SIZE = 64 * 2**10
# Bytes of host memory for cached blocks, per file.
CACHE_SIZE = 512 * 2**20
# Number of blocks read at startup to check that all processes have the same file.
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

    def check(self, block: int, *parts: bytes | memoryview) -> None:
        """Records a block's checksum on the first read and verifies it afterwards.

        Args:
            block: Block index.
            *parts: Buffers that together hold the contents of the block.

        Raises:
            DataError: If the contents differ from the first read.
        """
        checksum = 0
        for part in parts:
            checksum = zlib.crc32(part, checksum)
        checksum = max(checksum, 1)  # 0 is reserved for unread blocks
        if self.checksums[block] not in (0, checksum):
            raise self._make_change_error(block)
        self.checksums[block] = checksum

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

    def describe_block(self, block: int) -> str:
        """Locates a block for error messages, by default as a block of table rows."""
        return f"block {block:,} of its rows"

    def _make_change_error(self, block: int) -> DataError:
        return DataError(
            f"{self.describe_change(block)}: restore the original file, or start a new "
            "run in another directory with --out"
        )

    def describe_change(self, block: int) -> str:
        """Returns the error text for a changed block."""
        location = self.describe_block(block)
        return f"{self.path} has changed since this run first read it, in {location}"


class BlockFile(BlockChecksums):
    """A file that is read in fixed-size, checksummed blocks.

    Attributes:
        start: Byte offset of the first block.
        size: Bytes per block. The last block may be shorter.
        sources: For a derived file, such as a cache of decoded images, the first source
            file of each block. Error messages then name the source.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "a"
        >>> _ = path.write_bytes(b"abcde")
        >>> file = BlockFile(path, size=2)
        >>> file.read(2), file.checksums > 0
        (b'e', array([False, False,  True]))
    """

    def __init__(
        self,
        path: Path,
        start: int = 0,
        size: int = BLOCK_SIZE,
        sources: Sequence[Path] = (),
    ) -> None:
        self.start = start
        self.size = size
        self.sources = sources
        # Holding the file open keeps the data readable if the path is replaced.
        self._file = path.open("rb", buffering=0)
        status = os.fstat(self._file.fileno())
        self._file_size, self._mtime_ns = status.st_size, status.st_mtime_ns
        super().__init__(path, math.ceil((self._file_size - start) / size))

    def read(self, block: int) -> bytes:
        """Returns the contents of the block with index `block`.

        Raises:
            DataError: If the block is unreadable or has changed.
        """
        offset = self.start + block * self.size
        num_bytes = min(self.size, self._file_size - offset)
        descriptor = self._file.fileno()
        data = b""
        with as_data_error(f"{self.path} cannot be read at byte {offset:,}"):
            # `pread` may return fewer bytes than requested.
            while len(data) < num_bytes:
                part = os.pread(descriptor, num_bytes - len(data), offset + len(data))
                if not part:
                    end = os.fstat(descriptor).st_size
                    raise DataError(
                        f"{self.path} was truncated while being read: it ends at byte "
                        f"{end:,}, expected {self._file_size:,}"
                    )
                data += part
        is_first_read = not self.checksums[block]
        self.check(block, data)
        # A first read has no checksum to compare with, so fall back on the mtime. If
        # the file was truncated, blocks before the new end are assumed to be intact.
        status = os.fstat(descriptor)
        is_modified = status.st_mtime_ns != self._mtime_ns
        if is_first_read and is_modified and status.st_size >= self._file_size:
            raise self._make_change_error(block)
        return data

    def probe(self) -> dict[int, int]:
        """Reads a few evenly spaced blocks and returns their checksums by offset."""
        last_block = len(self.checksums) - 1
        checksums = {}
        for block in np.linspace(0, last_block, NUM_PROBES).astype(int).tolist():
            self.read(block)
            checksums[self.start + block * self.size] = int(self.checksums[block])
        return checksums

    def describe_block(self, block: int) -> str:
        """Describes a block by its byte range."""
        return f"the {self.size:,} bytes at offset {self.start + block * self.size:,}"

    def describe_change(self, block: int) -> str:
        """Returns the error text for a changed block, naming its source if known."""
        if not self.sources:
            return super().describe_change(block)
        return (
            f"{self.sources[block]}, or one of the next few files, has changed since "
            "this run first read it"
        )


class BlockRows:
    """A lazy view of a large `.npy` file that supports indexing by row.

    Recently used blocks are cached, up to `CACHE_SIZE` bytes.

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
        row_size = self.dtype.itemsize * math.prod(self.shape[1:])
        self._rows_per_block = max(1, BLOCK_SIZE // row_size)
        block_size = self._rows_per_block * row_size
        block_sources = sources[:: self._rows_per_block]
        self.file = BlockFile(path, header.offset, block_size, block_sources)
        num_cached = max(1, CACHE_SIZE // block_size)
        self._read_block = functools.lru_cache(num_cached)(self._read_uncached)

    def __len__(self) -> int:
        return int(self.shape[0])

    def __getitem__(self, rows: Integers) -> Array:
        """Gathers the rows at a 1-D array of indices."""
        values = np.empty((len(rows), *self.shape[1:]), self.dtype)
        for i, row in enumerate(rows.tolist()):
            block, index = divmod(row, self._rows_per_block)
            values[i] = self._read_block(block)[index]
        return values

    def blocks(self) -> Iterator[Array]:
        """Reads all rows, block by block."""
        num_blocks = math.ceil(len(self) / self._rows_per_block)
        return map(self._read_block, range(num_blocks))

    def _read_uncached(self, block: int) -> Array:
        start = block * self._rows_per_block
        num_rows = min(self._rows_per_block, len(self) - start)
        # An explicit count ignores any trailing bytes after the array.
        count = num_rows * math.prod(self.shape[1:])
        values = np.frombuffer(self.file.read(block), self.dtype, count)
        return values.reshape(num_rows, *self.shape[1:])
