"""Finds the tokens in files that another program has tokenized.

    .npy             NumPy's format. An array of several dims is read row by row.
                     OLMo gives this ending to tokens without any header.
    .bin with .idx   Megatron's indexed data set. The index has the type of the tokens.
    .bin             nanoGPT's tokens. Its successors llm.c and modded-nanogpt begin
                     the file with a header of 256 numbers.
    .ds              datatrove's tokens, whose width is in the `.ds.metadata` beside it.

The tokens are read where they lie. A header is not trusted: whatever it says must agree
with the size of the file, and nothing is allocated by its numbers.
"""

import codecs
import contextlib
import io
import itertools
import math
import os
import re
import struct
import threading
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from diamond.runtime.core.data.corpus.documents import (
    CONTAINERS,
    PASSAGE_BYTES,
    Passage,
)
from diamond.runtime.core.data.corpus.sequence import TokenSequence, TokenSpan
from diamond.runtime.core.data.readers.streams import HEAD_BYTES
from diamond.runtime.failures import DataError, as_data_error

SUFFIXES = (".npy", ".bin", ".ds")
# A header begins with a magic number, a version and the count of the tokens. The first
# two tell the type: GPT-2's tokens take 16 bits, and those of Llama 3 take 32.
HEADER, HEADER_BYTES = struct.Struct("<3i"), 1024
HEADER_TYPES = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
# An index begins with a magic text, a version, the code of the type, and the counts of
# sequences and of documents' bounds. Then follow each sequence's length as int32, each
# one's offset in bytes as int64, and the bounds as int64.
INDEX, INDEX_MAGIC = struct.Struct("<9sQBQQ"), b"MMIDIDX\0\0"
INDEX_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
# No published vocabulary is nearly so large. A larger token comes from a damaged file,
# and a model with an embedding for it might not fit in memory.
MAX_VOCAB_SIZE = 2**20
# Two threads that set the filters of warnings at once would restore the wrong ones.
_warnings_lock = threading.Lock()

# A layout has the type of the tokens, the offset of the first, and their count.
Layout = tuple[np.dtype[Any], int, int]
# This takes a file, an offset and a count. It returns those bytes, and the file's size.
Read = Callable[[Path, int, int], tuple[bytes, int]]


def read_local(path: Path, offset: int, count: int) -> tuple[bytes, int]:
    """The `Read` of files on this machine."""
    with as_data_error(f"{path} cannot be read"), path.open("rb") as file:
        return os.pread(file.fileno(), count, offset), os.fstat(file.fileno()).st_size


def find_tokens(path: Path, read: Read = read_local) -> TokenSpan | None:
    """Returns the tokens in a file, or None if it is no file of tokens.

    Args:
        path: The file.
        read: Reads parts of it and of its index.

    Raises:
        DataError: If the file is cut short, or its header or index is damaged.
    """
    if path.suffix not in SUFFIXES:
        return None
    head, num_bytes = read(path, 0, HEAD_BYTES)
    index, metadata = path.with_suffix(".idx"), path.with_suffix(".ds.metadata")
    is_other = _is_text(head) or re.match(b"|".join(CONTAINERS), head, re.DOTALL)
    # A header of NumPy's counts even if it is damaged, or else it would be learned.
    if path.suffix == ".npy" and (
        is_other or re.search(b"NUMPY|descr|shape| {8}", head)
    ):
        dtype, offset, size = _read_numpy_header(path, head)
    elif has_index(path):
        dtype, offset, size = _read_index(index, read)
    elif path.suffix == ".ds" and metadata.is_file():
        dtype, offset, size = _read_metadata(metadata, num_bytes, read)
    elif is_other:
        return None
    elif _has_narrow_tokens(head):
        dtype, offset, size = np.dtype("u1"), 0, num_bytes
    else:
        dtype, offset, size = _read_header(path, head, num_bytes, read)
    if (expected := offset + size * dtype.itemsize) != num_bytes:
        raise DataError(
            f"{path} has {num_bytes:,} bytes, but its {size:,} tokens of "
            f"{8 * dtype.itemsize} bits should end at byte {expected:,}: copy it again"
        )
    with as_data_error(f"{path} cannot be read"):
        return TokenSpan(path, dtype, offset, size, path.stat().st_mtime_ns)


def has_index(path: Path) -> bool:
    """Returns whether a file has an index of Megatron's beside it."""
    return path.suffix == ".bin" and path.with_suffix(".idx").is_file()


def read_indexed(span: TokenSpan) -> Iterator[Passage]:
    """Yields the documents of Megatron's file, by the bounds in its index."""
    path = span.path.with_suffix(".idx")
    *_, count, num_bounds = INDEX.unpack(read_local(path, 0, INDEX.size)[0])
    # The offsets of the sequences are followed by each document's first sequence.
    numbers = np.memmap(path, "<i8", "r", INDEX.size + 4 * count, count + num_bounds)
    tokens, start = TokenSequence([span]), 0
    for number, bound in enumerate(itertools.chain(numbers[count + 1 :], [count]), 1):
        stop = span.size
        if 0 <= bound < count:
            stop = min(int(numbers[bound]) // span.dtype.itemsize, stop)
        while start < stop:
            found = tokens[start : min(start + PASSAGE_BYTES, stop)].to_array().tolist()
            start += len(found)
            yield Passage(b"", start == stop, f"document {number}", tokens=found)


def _is_text(head: bytes) -> bool:
    """Returns whether a file begins with text, which a file of tokens never does."""
    with contextlib.suppress(UnicodeError):
        codecs.utf_8_decode(head, None, False)
        return b"\0" not in head
    return False


def _has_narrow_tokens(head: bytes) -> bool:
    """Returns whether a file without a header has a small vocabulary in single bytes.

    The bytes at even and at odd places then have the same few values, about equally
    often. In wider tokens, the lower byte takes all values or the upper one is zero.
    """
    values = np.frombuffer(head, np.uint8)
    even, odd = (np.bincount(values[x::2], minlength=256)[1:] for x in (0, 1))
    are_alike = abs(even - odd).sum() < (even + odd).sum() / 4
    return bool(are_alike and 1 < np.count_nonzero(even + odd) < 200)


def _read_metadata(path: Path, num_bytes: int, read: Read) -> Layout:
    """Returns the layout in datatrove's lines `TOKENIZER|WIDTH` and `COUNT`."""
    text, _ = read(path, 0, HEAD_BYTES)
    if not (match := re.match(rb".*?(?:\|([24]))?\r?\n(\d{1,18})\b", text)):
        raise DataError(f"{path} does not count the tokens of its file: copy it again")
    size = int(match[2])
    width = int(match[1] or (4 if num_bytes == 4 * size else 2))
    return np.dtype(f"<u{width}"), 0, size


def _read_numpy_header(path: Path, head: bytes) -> Layout:
    file, formats = io.BytesIO(head), np.lib.format
    hint = "copy it again, or if it has no header, give it the ending .bin"
    # NumPy parses the header as Python, so damage can raise or warn of anything.
    with (
        as_data_error(f"{path} is not a NumPy array", (Exception,), hint),
        _warnings_lock,
        warnings.catch_warnings(action="ignore"),
    ):
        if formats.read_magic(file) == (1, 0):
            shape, is_by_columns, dtype = formats.read_array_header_1_0(file)
        else:
            shape, is_by_columns, dtype = formats.read_array_header_2_0(file)
    if dtype.kind not in "iu" or is_by_columns or min(shape, default=0) < 0:
        raise DataError(
            f"{path} has {dtype} of the shape {shape}, but tokens are integers, "
            "stored row by row: save `numpy.ascontiguousarray(tokens, 'int32')`"
        )
    return dtype, file.tell(), math.prod(shape)


def _read_index(path: Path, read: Read) -> Layout:
    """Returns the layout that Megatron's index gives its `.bin` file."""
    head, num_bytes = read(path, 0, INDEX.size)
    magic, version, code, count, num_bounds = INDEX.unpack(head.ljust(INDEX.size))
    # The index of multimodal data ends with one more byte for each sequence.
    spare = num_bytes - INDEX.size - 12 * count - 8 * num_bounds
    is_known = (magic, version) == (INDEX_MAGIC, 1) and code in INDEX_TYPES
    if not is_known or spare not in (0, count):
        raise DataError(
            f"{path} is cut short, or is no index of Megatron's: copy it again"
        )
    dtype = np.dtype(INDEX_TYPES[code])
    if not count:
        return dtype, 0, 0
    # The sequences follow each other, so the last one tells where the tokens end.
    length = int.from_bytes(read(path, INDEX.size + 4 * count - 4, 4)[0], "little")
    offset = int.from_bytes(read(path, INDEX.size + 12 * count - 8, 8)[0], "little")
    return dtype, 0, offset // dtype.itemsize + length


def _read_header(path: Path, head: bytes, num_bytes: int, read: Read) -> Layout:
    """Returns the layout of a file without an index."""
    magic, version, size = HEADER.unpack(head.ljust(HEADER.size)[: HEADER.size])
    if name := HEADER_TYPES.get((magic, version)):
        return np.dtype(name), HEADER_BYTES, size
    is_padded = not head[HEADER.size : HEADER_BYTES].strip(b"\0")
    has_count = size > 0 and num_bytes - HEADER_BYTES in (2 * size, 4 * size)
    if magic in dict(HEADER_TYPES.keys()) or (is_padded and has_count):
        raise DataError(
            f"{path} has a header with the magic number {magic} and the version "
            f"{version}, which is unknown: copy it again, or cut off its 1,024 bytes"
        )
    width = _guess_width(path, num_bytes, read)
    return np.dtype(f"<u{width}"), 0, -(-num_bytes // width)


def _guess_width(path: Path, num_bytes: int, read: Read) -> int:
    """Returns the bytes of a token in a file that does not say it.

    nanoGPT writes 16 bits, but a vocabulary of more than 65,536 needs 32, and NumPy
    writes 64 by default. The bits above the lowest 16 then are nearly all zero.
    """
    offsets = (num_bytes // 64 * 8 * eighth for eighth in range(8))
    samples = [read(path, offset, HEAD_BYTES)[0] for offset in offsets]
    parts = np.concatenate([np.frombuffer(x, "<u2", len(x) // 8 * 4) for x in samples])
    first, second, third, fourth = parts.reshape(-1, 4).max(axis=0, initial=0).tolist()
    lower, upper = max(first, third), max(second, fourth)
    if upper >= 16 or lower <= 16 * upper:
        return 2
    return 4 if third or fourth or num_bytes % 8 else 8
