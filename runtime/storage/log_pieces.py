"""Joins a log that a bucket stores in pieces, since an object there cannot grow.

    metrics.jsonl                          the first piece
    metrics.jsonl.000000052311-9c0e41d7    the piece that starts at byte 52,311

A piece's name has the length and the CRC-32 of all that precedes it. A reader starts at
the first piece, computes the next name from all that it has read, and goes on for as
long as such a piece exists. A log that is a single object is thus a chain of one. A run
that was copied from a bucket with another tool has these pieces on a disk, too.
"""

import os
import re
import zlib
from pathlib import Path

from diamond.runtime.storage import files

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


def join_pieces(folder: Path) -> None:
    """Replaces the downloaded pieces of a run's logs with whole logs."""
    paths = [*folder.glob("*.jsonl.*"), *folder.glob("student-*/*.jsonl.*")]
    names = {x.relative_to(folder).as_posix() for x in paths if _ENDING.search(x.name)}
    for log in set(map(to_log_name, names)):
        if not (folder / log).exists():
            continue
        with files.open_atomic(folder / log) as whole:
            name, crc, unread = log, 0, {log, *names}
            while name in unread:
                unread.remove(name)
                with os.fdopen(files.open_regular(folder, name), "rb") as piece:
                    while data := piece.read(2**20):
                        whole.write(data)
                        crc = zlib.crc32(data, crc)
                name = name_piece(log, whole.tell(), crc)
        for name in names:
            if to_log_name(name) == log:
                (folder / name).unlink()
