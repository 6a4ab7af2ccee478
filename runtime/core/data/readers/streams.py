"""Opens a file of text as a stream of bytes, decompressed and in UTF-8.

Compression and encodings are recognized by a file's first bytes, whatever its name. An
encoding without a byte order mark is never guessed, since most bytes are valid in all.
"""

import codecs
import contextlib
import io
import re
from collections.abc import Callable, Iterator
from compression import bz2, gzip, lzma, zlib, zstd
from functools import partial
from pathlib import Path
from typing import Any

from diamond.runtime.failures import as_data_error

HEAD_BYTES = 2**13  # This many first bytes are searched for signatures and NUL bytes.
# The mark of UTF-32 LE begins with that of UTF-16 LE, so it comes first.
ENCODINGS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError)
# Some public corpora are compressed with `zstd --long=31`, which is refused by default.
_LONG_WINDOWS: Any = {zstd.DecompressionParameter.window_log_max: 31}
DECOMPRESSORS: dict[bytes, Callable[[Path], Any]] = {
    rb"\x1f\x8b\x08": gzip.open,
    rb"BZh[1-9](1AY&SY|\x17rE8P)": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
    # The second signature begins a frame to be skipped, which `pzstd` writes first.
    rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18": partial(
        zstd.open, options=_LONG_WINDOWS
    ),
}


def open_decompressed(path: Path) -> Any:
    """Opens a file as bytes. Opening and reading may raise one of `READ_ERRORS`."""
    with path.open("rb") as file:
        head = file.read(16)
    openers = [x for key, x in DECOMPRESSORS.items() if re.match(key, head)]
    return openers[0](path) if openers else path.open("rb")


class _Utf8Stream(io.RawIOBase):
    """Reads a stream of bytes, and converts it if it has a mark of UTF-16 or UTF-32."""

    def __init__(self, source: Any, path: Path) -> None:
        self._source, self._path = source, path
        head = source.read(HEAD_BYTES)
        marked = (name for name, marks in ENCODINGS.items() if head.startswith(marks))
        self._encoding = name = next(marked, "")
        self._decoder = codecs.getincrementaldecoder(name)() if name else None
        self._pending = self._convert(head).removeprefix(codecs.BOM_UTF8)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._pending:
            data = self._source.read(len(buffer))
            self._pending = self._convert(data)
            if not data:
                break
        data, self._pending = self._pending[: len(buffer)], self._pending[len(buffer) :]
        buffer[: len(data)] = data
        return len(data)

    def _convert(self, data: bytes) -> bytes:
        if self._decoder is None:
            return data
        fact = f"{self._path} begins like {self._encoding.upper()}"
        with as_data_error(f"{fact}, but cannot be decoded", (UnicodeError,)):
            return self._decoder.decode(data, final=not data).encode()


@contextlib.contextmanager
def open_stream(path: Path) -> Iterator[io.BufferedReader]:
    """Yields a file's text in UTF-8, without a byte order mark.

    Raises:
        DataError: If the file cannot be read, also while the `with` block reads it.
    """
    with (
        as_data_error(f"{path} cannot be read", READ_ERRORS),
        open_decompressed(path) as source,
    ):
        yield io.BufferedReader(_Utf8Stream(source, path), 2**16)
