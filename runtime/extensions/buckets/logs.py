"""Uploads a growing log to a bucket incrementally (see `storage/log_pieces.py`).

An object in a bucket cannot grow, so a log is stored as a chain of pieces. Each piece
is named after the length and the checksum of all bytes before it. Replacing one piece
thus cuts off the old pieces after it, because their names no longer fit. So a single
request can merge small pieces, or shorten the log of a run that resumes from an earlier
step. A kill at any moment leaves either the old log or the new one.
"""

import os
import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, NamedTuple

from diamond.runtime.base.storage.bucket_paths import PIECE_BYTES
from diamond.runtime.base.storage.log_pieces import name_piece

LOG = re.compile(r"(student-\d+/)?[^/]+\.jsonl")
# Each upload adds a piece, so small pieces are merged to keep their number low. A piece
# is merged with those after it once they are together this many times as long as it is.
# Merging sends its bytes again, but only each time that the piece grows ninefold, and
# never once it has the largest size, `PIECE_BYTES`.
MERGE_RATIO = 8


class Piece(NamedTuple):
    """A range of a log's bytes, with the log's CRC-32 up to either end of it."""

    start: int
    end: int
    crc_before: int
    crc_after: int


class LogSender:
    """Sends what has changed in one log, holding at most one piece in memory.

    Args:
        folder: A copy of the run, whose log is now equal to the bucket's.
        log: The name of the log.
        sizes: The size of each of its pieces in the bucket, by name.
    """

    def __init__(self, folder: Path, log: str, sizes: Mapping[str, int]) -> None:
        self._log, self._inode = log, 0
        self._pieces: list[Piece] = []
        # These objects may be in the bucket, but are no part of the chain.
        self._leftovers = set(sizes)
        start = crc = 0
        while (name := name_piece(log, start, crc)) in self._leftovers:
            self._leftovers.remove(name)
            with (folder / log).open("rb") as file:
                self._pieces.append(_read_piece(file, start, start + sizes[name], crc))
            _, start, _, crc = self._pieces[-1]

    def send(
        self,
        folder: Path,
        write: Callable[[str, bytes], None],
        delete: Callable[[list[str]], None],
        merges_all: bool = False,
    ) -> None:
        """Makes the bucket's log equal to the one in `folder`.

        With `merges_all`, a log that fits one piece becomes a single object again.
        """
        with (folder / self._log).open("rb") as file:
            status = os.fstat(file.fileno())
            kept = self._list_intact(file, status.st_ino)
            for i, (start, end, _, _) in enumerate(kept):
                size, rest = end - start, status.st_size - end
                is_due = rest >= min(MERGE_RATIO * size, PIECE_BYTES - size)
                is_last = merges_all and status.st_size <= PIECE_BYTES and rest > 0
                if size < PIECE_BYTES and (is_due or is_last):
                    kept = kept[:i]
                    break
            new = list(_cut_pieces(file, kept, status.st_size))
            # A write that fails may still have happened. So the old and the new pieces
            # count as leftovers, to be deleted later, until all writes have succeeded.
            self._leftovers.update(map(self._name, self._pieces[len(kept) :] + new))
            self._pieces, self._inode = kept, status.st_ino
            # A reader follows the chain from the start, and reaches the later new
            # pieces only through the first. That one is written last, so that all
            # appear at once.
            for piece in reversed(new):
                file.seek(piece.start)
                write(self._name(piece), file.read(piece.end - piece.start))
        self._pieces = kept + new
        self._leftovers.difference_update(map(self._name, new))
        delete(sorted(self._leftovers))
        self._leftovers.clear()

    def _name(self, piece: Piece) -> str:
        return name_piece(self._log, piece.start, piece.crc_before)

    def _list_intact(self, file: BinaryIO, inode: int) -> list[Piece]:
        """Returns the pieces before the first one that the file no longer has."""

        def is_intact(piece: Piece) -> bool:
            return _read_piece(file, piece.start, piece.end, piece.crc_before) == piece

        # A run that shortens its log replaces the file, which changes its inode. With
        # the same inode, the log has only grown, so checking the last piece is enough.
        # That spares reading a long log for every checkpoint.
        if inode == self._inode and all(map(is_intact, self._pieces[-1:])):
            return self._pieces
        changed = (i for i, piece in enumerate(self._pieces) if not is_intact(piece))
        return self._pieces[: next(changed, None)]


def _cut_pieces(file: BinaryIO, kept: list[Piece], size: int) -> Iterator[Piece]:
    """Yields the pieces that follow `kept` in a log of `size` bytes."""
    _, end, _, crc = kept[-1] if kept else (0, 0, 0, 0)
    # An empty log is stored as one empty piece.
    for start in range(end, max(size, 1), PIECE_BYTES):
        piece = _read_piece(file, start, min(start + PIECE_BYTES, size), crc)
        crc = piece.crc_after
        yield piece


def _read_piece(file: BinaryIO, start: int, end: int, crc_before: int) -> Piece:
    """Describes a range of a file, or as much of it as the file has."""
    position, crc = file.seek(start), crc_before
    while data := file.read(min(2**20, end - position)):
        position, crc = position + len(data), zlib.crc32(data, crc)
    return Piece(start, position, crc_before, crc)
