"""Reads the files of a text corpus into memory, decompressed and in UTF-8.

Compression and encodings are recognized by a file's first bytes, whatever its name. An
encoding without a byte order mark is never guessed, since most bytes are valid in all.
"""

import bz2
import codecs
import gzip
import lzma
import re
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.system.notes import as_warning

# Opening a corpus holds its files, their concatenation and its split at the same time.
NUM_COPIES = 3
CHUNK_BYTES = 2**20
HEAD_BYTES = 2**13  # This many first bytes are searched for signatures and NUL bytes.
DECOMPRESSORS: dict[bytes, Callable[[Path], Any]] = {
    rb"\x1f\x8b\x08": gzip.open,
    rb"BZh[1-9](1AY&SY|\x17rE8P)": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
}
# The mark of UTF-32 LE begins with that of UTF-16 LE, so it comes first.
ENCODINGS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
# People keep text in these formats, but their bytes are not that text.
CONTAINERS = {
    rb"PAR1\x15": "a Parquet file",
    rb"ARROW1\x00|\xff{4}..\x00\x00\x10\x00": "an Arrow file",
    rb"PK\x03\x04": "a zip archive or an office document",
    rb"\xd0\xcf\x11\xe0": "an office document",
    rb"%PDF-\d": "a PDF file",
    rb"\x28\xb5\x2f\xfd": "compressed with Zstandard",
    rb"\x04\x22\x4d\x18": "compressed with LZ4",
    rb"7z\xbc\xaf|Rar!\x1a": "a compressed archive",
    rb".{257}ustar(\x00|  \x00)": "a tar archive",
}
CHAT_RECORD = re.compile(
    rb'\W{0,32}\{.*"(messages|conversations?|completion|instruction)"\s*:', re.DOTALL
)
READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError)

Bytes = NDArray[np.uint8]
Tokens = NDArray[np.unsignedinteger]


class EncodedCorpus(NamedTuple):
    """Documents as bytes or as a tokenizer's tokens, concatenated.

    Attributes:
        tokens: 1-D array of bytes, or of IDs: uint16 if they fit and otherwise uint32.
        vocab_size: Vocabulary size, including added tokens.
        separator: ID of the token that follows each document, or None.
        tokenizer_json: Contents of any `tokenizer.json`, to be saved for inference.
        first_split: The index of the first document that has the separator in the
            middle of its text, or None.
    """

    tokens: Tokens
    vocab_size: int
    separator: int | None = None
    tokenizer_json: str | None = None
    first_split: int | None = None


def read_documents(
    paths: Sequence[Path], *, needs_utf8: bool, log: LogFn
) -> list[Bytes]:
    """Reads text files.

    Args:
        paths: The files.
        needs_utf8: Whether to reject other bytes. Otherwise they are kept and reported.
        log: Receives that report.

    Raises:
        DataError: If a file is unreadable or no text, or the text exceeds the memory.
    """
    limit = remaining = psutil.virtual_memory().total // NUM_COPIES
    too_large = DataError(
        f"the text exceeds {format_bytes(limit)}, a third of this machine's memory: "
        "select fewer `files`"
    )
    with as_data_error("the text cannot be read"):
        if sum(path.stat().st_size for path in paths) > limit:
            raise too_large
    documents, problems = [], []
    for path in paths:
        with as_data_error(f"{path} cannot be read", READ_ERRORS):
            data = _read_decompressed(path, remaining)
        remaining -= len(data)
        if remaining < 0:
            raise too_large
        data = _decode_marked(data, path)
        if problem := _find_problem(data, path):
            if needs_utf8:
                raise DataError(
                    f"{problem}: exclude it from `files`, or convert it, as with "
                    "`iconv -f WINDOWS-1252 -t UTF-8` if that is its encoding"
                )
            problems.append(problem)
        start = len(codecs.BOM_UTF8) if data.startswith(codecs.BOM_UTF8) else 0
        documents.append(np.frombuffer(data, np.uint8)[start:])
        if CHAT_RECORD.match(data, 0, HEAD_BYTES):
            warning = as_warning(
                f"{path} has conversations, which `data text` learns as JSON, "
                "with braces and quotes: use `data chats`"
            )
            log(warning)
    if problems:
        count = format_count(len(problems), "file")
        log(f"{problems[0]}; training on the raw bytes of {count} of this kind")
    return documents


def _read_decompressed(path: Path, max_bytes: int) -> bytearray:
    """Reads a file to its end, or until it has given more than `max_bytes`."""
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    openers = [opener for key, opener in DECOMPRESSORS.items() if re.match(key, head)]
    data = bytearray()
    with openers[0](path) if openers else path.open("rb") as file:
        while len(data) <= max_bytes and (chunk := file.read(CHUNK_BYTES)):
            data += chunk
    for signature, kind in CONTAINERS.items():
        if re.match(signature, data, re.DOTALL):
            raise DataError(
                f"{path} is {kind}, not UTF-8 text: extract its text, or exclude it "
                "from `files`"
            )
    return data


def _decode_marked(data: bytearray, path: Path) -> bytearray:
    """Converts text to UTF-8 if a byte order mark names another encoding."""
    for encoding, marks in ENCODINGS.items():
        if data.startswith(marks):
            message = f"{path} begins like {encoding.upper()}, but cannot be decoded"
            with as_data_error(message, (UnicodeError,)):
                return bytearray(data.decode(encoding), "utf-8")
    return data


def _find_problem(data: bytearray, path: Path) -> str | None:
    """Says why `data` is not text in UTF-8, or returns None if it is."""
    if data.find(b"\0", 0, HEAD_BYTES) >= 0:
        return f"{path} has NUL bytes, so it is binary or UTF-16, not UTF-8 text"
    start = 0
    # The bytes are decoded in chunks, since a `str` may be 4 times as large.
    while start < len(data):
        stop = start + CHUNK_BYTES
        try:
            start += codecs.utf_8_decode(data[start:stop], None, stop >= len(data))[1]
        except UnicodeDecodeError as error:
            offset = start + error.start
            line = data.count(b"\n", 0, offset) + 1
            return f"{path}, line {line:,}: byte 0x{data[offset]:02X} is not UTF-8"
    return None
