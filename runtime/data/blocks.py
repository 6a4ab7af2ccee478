"""Reads large files in blocks, and notices when a block has changed.

Such files are not mapped into memory: if a mapped file is cut short, the system kills
the process without a message, and if it changes, the run goes on with other data. So
blocks are read, and each is compared with its checksum of the first time.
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
from diamond.runtime.failures import DataError, format_reason

# Examples are shuffled, so a block is read for almost each of them, and should cost
# little more than the example itself. Changing it would break runs, whose records have
# a checksum for each block.
BLOCK_SIZE = 64 * 2**10
# Bytes of the host's memory that the blocks of a file may take.
CACHE_SIZE = 512 * 2**20
# Blocks that are read at the start, evenly spaced, to compare files of processes.
NUM_PROBES = 8

Array = NDArray[np.generic]
Checksums = NDArray[np.uint32]


class BlockChecksums:
    """The checksums of a file's blocks, none of which may change after it was read.

    Attributes:
        path: The file.
        checksums: The CRC-32 of each block; 0 where it was never read.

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
        """Compares a block that was read with the first time, or records it.

        Raises:
            DataError: If it has changed.
        """
        checksum = 0
        for part in parts:
            checksum = zlib.crc32(part, checksum)
        checksum = checksum or 1  # 0 stands for a block that was never read
        if self.checksums[block] not in (0, checksum):
            raise self._changed(block)
        self.checksums[block] = checksum

    def expect(self, checksums: Checksums) -> None:
        """Takes over the checksums of an earlier start, to compare blocks with.

        Raises:
            DataError: If a block that was read already differs.
        """
        if checksums.shape != self.checksums.shape:
            raise DataError(f"{self.path} has another size than when it was first read")
        differs = (checksums != self.checksums) & (checksums > 0) & (self.checksums > 0)
        if differs.any():
            raise self._changed(int(np.argmax(differs)))
        np.maximum(checksums, self.checksums, out=self.checksums)

    def place(self, block: int) -> str:
        """Returns where a block is, for messages."""
        return f"block {block:,}"

    def _changed(self, block: int) -> DataError:
        return DataError(
            f"{self.describe_change(block)}: bring it back as it was, or begin anew in "
            "another folder with --out"
        )

    def describe_change(self, block: int) -> str:
        """Says that a block has changed."""
        place = self.place(block)
        return f"{self.path} has changed since this run first read it, in {place}"


class BlockFile(BlockChecksums):
    """A file in blocks of bytes, each of which must not change after it was first read.

    Attributes:
        start: The byte at which the first block begins.
        size: Bytes in a block; the last one may be shorter.
        sources: Where the file was made of others, the first of them for each block.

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
        # Kept open, so that the data stay readable when another file takes the name.
        self._file = path.open("rb", buffering=0)
        status = os.fstat(self._file.fileno())
        self._end, self._changed_at = status.st_size, status.st_mtime_ns
        super().__init__(path, math.ceil((self._end - start) / size))

    def read(self, block: int) -> bytes:
        """Returns a block.

        Raises:
            DataError: If it cannot be read or has changed.
        """
        start = self.start + block * self.size
        size = min(self.size, self._end - start)
        data, descriptor = b"", self._file.fileno()
        try:
            while len(data) < size:
                part = os.pread(descriptor, size - len(data), start + len(data))
                if not part:
                    end = os.fstat(descriptor).st_size
                    raise DataError(
                        f"{self.path} was cut short while it was read: it ends at byte "
                        f"{end:,}, and had {self._end:,}"
                    )
                data += part
        except OSError as error:
            raise DataError(
                f"{self.path} cannot be read at byte {start:,}: {format_reason(error)}"
            ) from error
        # A block that is read for the first time has no checksum yet that would tell.
        # One before the place where a file was cut short is as it was.
        status, is_new = os.fstat(descriptor), not self.checksums[block]
        self.check(block, data)
        has_changed = status.st_mtime_ns != self._changed_at
        if is_new and has_changed and status.st_size >= self._end:
            raise self._changed(block)
        return data

    def probe(self) -> dict[int, int]:
        """Returns the checksums of a few blocks, by the byte at which they begin."""
        last_block, checksums = len(self.checksums) - 1, {}
        for block in np.linspace(0, last_block, NUM_PROBES).astype(int).tolist():
            self.read(block)
            checksums[self.start + block * self.size] = int(self.checksums[block])
        return checksums

    def place(self, block: int) -> str:
        """Returns where a block is, for messages."""
        return f"the {self.size:,} bytes from {self.start + block * self.size:,} on"

    def describe_change(self, block: int) -> str:
        """Says that a block has changed, or what it was made of."""
        if not self.sources:
            return super().describe_change(block)
        return (
            f"{self.sources[block]}, or a file soon after it, has changed since this "
            "run first read it"
        )


class BlockRows:
    """The array of a large `.npy` file, whose rows are read when they are indexed.

    Attributes:
        file: The file, in blocks of whole rows.
        shape: The shape of the whole array.
        dtype: Its element type.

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
        """Opens the file.

        Args:
            path: The file.
            header: The same file, mapped; only its type, shape and offset are used.
            sources: The file that each row was made of, if they were made of files.
        """
        self.shape, self.dtype = header.shape, header.dtype
        row_size = self.dtype.itemsize * math.prod(self.shape[1:])
        self._rows_per_block = max(1, BLOCK_SIZE // row_size)
        self.file = BlockFile(
            path,
            header.offset,
            self._rows_per_block * row_size,
            sources[:: self._rows_per_block],
        )
        num_cached = max(1, CACHE_SIZE // self.file.size)
        self._read_block = functools.lru_cache(num_cached)(self._read_uncached)

    def __len__(self) -> int:
        return int(self.shape[0])

    def __getitem__(self, rows: Integers) -> Array:
        """Returns rows by their indices."""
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
        # Counted, since more bytes may follow those of the array.
        count = num_rows * math.prod(self.shape[1:])
        values = np.frombuffer(self.file.read(block), self.dtype, count)
        return values.reshape(num_rows, *self.shape[1:])
