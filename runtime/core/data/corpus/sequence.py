"""Defines a sequence of tokens that lies in many files, and is read on demand.

The files are not memory-mapped. A mapped file that is truncated kills the process, and
the pages that have been read would count as the process's memory.
"""

import bisect
import contextlib
import functools
import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.failures import DataError, as_data_error

Tokens = NDArray[np.integer]
BLOCK_TOKENS = 2**18  # A pass over all tokens reads this many at a time.
# The base of the checksum is odd, so that none of its powers is 0 modulo 2^64.
_BASE, _MODULUS = 0x9E3779B97F4A7C15, 2**64


class Summary(NamedTuple):
    """What one pass over some tokens has found.

    The checksum is the polynomial in `_BASE` whose coefficients are the tokens. Unlike
    a digest such as SHA-256, it can be put together from those of the parts. It thus
    identifies a corpus however it is divided into files, compressed or stored.

    Example:
        >>> tokens = np.array([7, 0, 3])
        >>> join_summaries(map(summarize, np.split(tokens, [1]))) == summarize(tokens)
        True
    """

    size: int = 0
    checksum: int = 0
    lowest: int = 0
    highest: int = 0


@functools.cache
def _list_powers() -> NDArray[np.uint64]:
    return np.cumprod(np.full(BLOCK_TOKENS, _BASE, np.uint64), dtype=np.uint64)


def summarize(tokens: Tokens) -> Summary:
    """Returns the summary of an array. Its lowest and highest token include 0."""
    blocks = np.split(tokens, range(BLOCK_TOKENS, len(tokens), BLOCK_TOKENS))
    return join_summaries(
        Summary(
            len(block),
            int(block.astype(np.uint64) @ _list_powers()[: len(block)]),
            int(block.min(initial=0)),
            int(block.max(initial=0)),
        )
        for block in blocks
    )


def join_summaries(parts: Iterable[Summary]) -> Summary:
    """Returns the summary of consecutive parts."""
    size = checksum = lowest = highest = 0
    for part in parts:
        checksum = (checksum + part.checksum * pow(_BASE, size, _MODULUS)) % _MODULUS
        size += part.size
        lowest, highest = min(lowest, part.lowest), max(highest, part.highest)
    return Summary(size, checksum, lowest, highest)


@dataclass(frozen=True, slots=True)
class TokenSpan:
    """Consecutive tokens in a file. Slicing it gives a `TokenSpan`, and reads nothing.

    Attributes:
        path: The file.
        dtype: The type of a token in the file.
        offset: The position of the first token, in bytes.
        size: The number of tokens.
        mtime_ns: For a file of the user's, the time of modification that it must keep.
        fetch: For a file that has stayed in a bucket, its `RemoteFile.fetch`.
    """

    path: Path
    dtype: np.dtype[Any]
    offset: int
    size: int
    mtime_ns: int | None = None
    fetch: Callable[[int, int], bytes] | None = None

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice) -> TokenSpan:
        start, stop, _ = part.indices(self.size)
        offset = self.offset + start * self.dtype.itemsize
        return replace(self, offset=offset, size=stop - start)


class TokenSequence:
    """The tokens of several spans, each in a file or in memory, one after the other.

    Example:
        >>> tokens = TokenSequence([np.arange(3), np.arange(10, 14)])
        >>> tokens.read(np.array([2, 0]), 3).tolist(), len(tokens[1:5])
        ([[2, 10, 11], [0, 1, 2]], 4)
    """

    def __init__(self, spans: Iterable[TokenSpan | Tokens]) -> None:
        self.spans = [span for span in spans if len(span)]
        self._starts = [0, *itertools.accumulate(map(len, self.spans))]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, part: slice) -> TokenSequence:
        start, stop, _ = part.indices(len(self))
        first = bisect.bisect_right(self._starts, start) - 1
        indices = range(first, bisect.bisect_left(self._starts, stop))
        return TokenSequence(
            self.spans[i][max(start - self._starts[i], 0) : stop - self._starts[i]]
            for i in indices
        )

    @functools.cached_property
    def is_remote(self) -> bool:
        """Whether any tokens lie in a bucket, from where `read_ahead.py` reads them."""
        return any(isinstance(span, TokenSpan) and span.fetch for span in self.spans)

    def read(self, starts: Integers, length: int) -> NDArray[np.int32]:
        """Returns a row of `length` tokens for each start."""
        rows = np.empty((len(starts), length), np.int32)
        self.read_into([*rows], starts)
        return rows

    def read_into(self, rows: Sequence[Tokens], starts: Integers) -> None:
        """Fills each row with the tokens from its start on.

        Raises:
            DataError: If a file has changed, or cannot be read any more.
        """
        with _open_reader() as read:
            # In this order, each file is opened once, and a disk seeks least.
            for start, number in sorted(zip(starts.tolist(), itertools.count())):
                row, length = rows[number], len(rows[number])
                index, filled = bisect.bisect_right(self._starts, start) - 1, 0
                while filled < length:
                    position = start + filled
                    count = min(length - filled, self._starts[index + 1] - position)
                    offset = position - self._starts[index]
                    row[filled : filled + count] = read(
                        self.spans[index], offset, count
                    )
                    index, filled = index + 1, filled + count

    def iter_blocks(self) -> Iterator[Tokens]:
        """Yields all tokens, a block at a time, in their stored types."""
        with _open_reader() as read:
            for span in self.spans:
                for start in range(0, len(span), BLOCK_TOKENS):
                    yield read(span, start, min(BLOCK_TOKENS, len(span) - start))

    def to_array(self) -> NDArray[np.int32]:
        """Reads all tokens into memory."""
        tokens: NDArray[np.int32] = self.read(np.zeros(1, np.int64), len(self))[0]
        return tokens


def join_sequences(sequences: Iterable[TokenSequence]) -> TokenSequence:
    """Returns the tokens of several sequences, one after the other."""
    return TokenSequence(span for tokens in sequences for span in tokens.spans)


@contextlib.contextmanager
def _open_reader() -> Iterator[Callable[[TokenSpan | Tokens, int, int], Tokens]]:
    """Yields a function that reads a count of a span's tokens from a start.

    Only the last file stays open, since a corpus may have more files than a process is
    allowed to open.
    """
    path, descriptor = None, -1

    def read(span: TokenSpan | Tokens, start: int, count: int) -> Tokens:
        nonlocal path, descriptor
        if not isinstance(span, TokenSpan):
            return span[start : start + count]
        is_intact, width = True, span.dtype.itemsize
        if span.fetch:
            data = span.fetch(span.offset + start * width, count * width)
            return np.frombuffer(data, span.dtype, count)
        try:
            if span.path is not path:
                last_file.close()
                path, descriptor = span.path, os.open(span.path, os.O_RDONLY)
                last_file.callback(os.close, descriptor)
                is_intact = span.mtime_ns in (None, os.fstat(descriptor).st_mtime_ns)
            data = os.pread(descriptor, count * width, span.offset + start * width)
        except OSError:
            # Entering this context takes longer than a read, so it is done only now.
            with as_data_error(f"{span.path} cannot be read any more"):
                raise
        if not is_intact or len(data) < count * width:
            raise DataError(
                f"{span.path} has changed during the run: restore it if its tokens "
                "differ, and repeat the command"
            )
        return np.frombuffer(data, span.dtype)

    with contextlib.ExitStack() as last_file:
        yield read
