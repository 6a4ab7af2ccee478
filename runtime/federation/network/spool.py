"""Keeps large messages on the receiver's disk while they arrive.

A file has the bytes of a message's arrays, as far as they have come, and nothing else.
No piece of it is used unless the sender has the same digest for it. So the files need
neither a format nor `fsync`, and one that is stale, damaged or deleted costs only time.
"""

import contextlib
import mmap
import os
import shutil
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from diamond.runtime.base.storage import files
from diamond.runtime.failures import format_reason
from diamond.runtime.federation.network.certificates import (
    KEYS_FOLDER,
    make_keys_folder,
)
from diamond.runtime.federation.network.errors import TransferError

# A message goes to the disk only if this much stays free, for the logs and the record.
SPARE_BYTES = 64 * 2**20


class Spool:
    """The folder `sites/arriving` of a run directory, which only its owner can open.

    Attributes:
        reserved_bytes: The room that has to stay free for the model's checkpoint.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self.folder = run_dir / KEYS_FOLDER / "arriving"
        self._locks: dict[str, threading.Lock] = {}
        self._mapped = weakref.WeakValueDictionary[str, mmap.mmap]()
        self.reserved_bytes = 0
        self._promised: dict[str, int] = {}  # This is how much each open file may grow.
        self._has_failed = False

    def iter_pieces(self, name: str, size: int) -> Iterator[bytes]:
        """Yields a file in pieces of `size` bytes, as far as it can be read."""
        with contextlib.suppress(OSError), self._open(name, "rb") as file:
            while piece := file.read(size):
                yield piece

    def read_piece(self, name: str, start: int, size: int) -> bytes:
        """Returns some bytes of a file, or none if it cannot be read."""
        with contextlib.suppress(OSError), self._open(name, "rb") as file:
            return os.pread(file.fileno(), size, start)
        return b""

    @contextlib.contextmanager
    def open(self, name: str, size: int) -> Iterator[BinaryIO | None]:
        """Opens the file for a message of `size` bytes, with what it has so far.

        This yields None if the disk has no room, or the file cannot be written.

        Raises:
            TransferError: If a write fails, as under a quota that the free space does
                not show. All later messages then arrive in memory.
        """
        # The thread of a lost connection may still be writing its last piece.
        with self._locks.setdefault(name, threading.Lock()):
            file = None
            with contextlib.suppress(OSError):
                file = None if self._has_failed else self._prepare(name, size)
            try:
                with file or contextlib.nullcontext():
                    yield file
            except ConnectionError, TimeoutError:  # These come from the link.
                raise
            except OSError as error:
                self._has_failed = True
                self.clear()
                reason = f"a message cannot be stored: {format_reason(error)}"
                raise TransferError(reason) from None
            finally:
                self._promised.pop(name, None)

    def _prepare(self, name: str, size: int) -> BinaryIO | None:
        make_keys_folder(self._run_dir)
        files.make_directory(self.folder)
        path = self.folder / name
        is_in_use = name in self._mapped and path.exists()
        reused = path.stat().st_size if path.exists() and not is_in_use else 0
        self._promised[name] = max(size - reused, 0)
        needed = SPARE_BYTES + self.reserved_bytes + sum(self._promised.values())
        if needed > shutil.disk_usage(self.folder).free:
            del self._promised[name]
            return None
        if is_in_use:
            # The arrays of an earlier message are views of this file. They must not
            # change, so a copy takes the file's name.
            files.write_atomic(self.folder, name, self.iter_pieces(name, 2**20))
        self._mapped.pop(name, None)
        return self._open(name, "r+b")

    def _open(self, name: str, mode: str) -> BinaryIO:
        flags = os.O_RDONLY if mode == "rb" else os.O_RDWR | os.O_CREAT
        relative = (self.folder / name).relative_to(self._run_dir).as_posix()
        descriptor = files.open_regular(self._run_dir, relative, flags)
        return os.fdopen(descriptor, mode)  # type: ignore[return-value]

    def map(self, name: str, file: BinaryIO, size: int) -> mmap.mmap | bytes:
        """Returns a file's bytes, which the system reads only as they are used."""
        file.truncate(size)
        try:
            view = mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ)
        except OSError:  # Some file systems cannot map a file.
            file.seek(0)
            return file.read()
        self._mapped[name] = view
        return view

    def remove(self, name: str) -> None:
        """Deletes a file. Its space is freed once no array is a view of it."""
        with contextlib.suppress(OSError):
            (self.folder / name).unlink()

    def clear(self) -> None:
        """Deletes all files."""
        shutil.rmtree(self.folder, ignore_errors=True)
