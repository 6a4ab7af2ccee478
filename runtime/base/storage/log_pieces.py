"""Joins a log that a bucket stores in pieces, since an object there cannot grow.

    metrics.jsonl                          the first piece
    metrics.jsonl.000000052311-9c0e41d7    the piece that starts at byte 52,311

A piece's name ends with the length and the CRC-32 checksum of all of the log that
precedes it. A reader starts at the first piece, computes the next name from all that it
has read, and goes on for as long as such a piece exists. A leftover piece that
continued other contents has another name, and is thus never read. A log that is a
single object is simply a first piece that nothing follows. The pieces can also turn up
on a local disk, if the user has downloaded a run with a tool other than Diamond.
"""

import contextlib
import os
import re
import tempfile
import zlib
from pathlib import Path
from typing import BinaryIO

from diamond.runtime.base.storage import files, presence

_ENDING = re.compile(r"(?<=\.jsonl)\.\d{12,}-[0-9a-f]{8}$")


def to_log_name(name: str) -> str:
    """Returns the name of the log that a piece belongs to. Other names stay the same.

    Example:
        >>> to_log_name("metrics.jsonl.000000052311-9c0e41d7")
        'metrics.jsonl'
    """
    return _ENDING.sub("", name)


def name_piece(log: str, start: int, crc: int) -> str:
    """Returns the name of the piece that follows `start` bytes with this CRC-32."""
    return f"{log}.{start:012}-{crc:08x}" if start else log


def open_log(folder: Path, log: str) -> BinaryIO:
    """Opens a whole log for reading, and changes nothing in its folder.

    The folder may be read-only, or a mounted bucket in which a run adds pieces.
    """
    if not (pieces := _list_pieces(folder, f"{log}.*")):
        return os.fdopen(files.open_regular(folder, log), "rb")
    with contextlib.ExitStack() as stack:
        whole = stack.enter_context(tempfile.TemporaryFile())
        _copy_chain(folder, log, pieces, whole)
        whole.seek(0)
        stack.pop_all()
    return whole


def join_pieces(folder: Path) -> None:
    """Replaces the pieces of a run's logs with whole logs.

    This deletes the pieces, so only the process that writes the run may call it.
    """
    pieces = _list_pieces(folder, "*.jsonl.*")
    pieces |= _list_pieces(folder, "student-*/*.jsonl.*")
    for log in set(map(to_log_name, pieces)):
        if not (folder / log).exists():
            continue
        with files.open_atomic(folder / log) as whole:
            _copy_chain(folder, log, pieces, whole)
        for name in pieces:
            if to_log_name(name) == log:
                (folder / name).unlink()


def _list_pieces(folder: Path, pattern: str) -> set[str]:
    names = (
        path.relative_to(folder).as_posix() for path in presence.glob(folder, pattern)
    )
    return set(filter(_ENDING.search, names))


def _copy_chain(folder: Path, log: str, pieces: set[str], whole: BinaryIO) -> None:
    """Writes a log's pieces to `whole` in order, until the next one is missing."""
    name, crc, unread = log, 0, {log, *pieces}
    while name in unread:
        unread.remove(name)
        with os.fdopen(files.open_regular(folder, name), "rb") as piece:
            while data := piece.read(2**20):
                whole.write(data)
                crc = zlib.crc32(data, crc)
        name = name_piece(log, whole.tell(), crc)
