"""Protects the cache entries that a process uses from deletion, until it exits.

A shared file system may have no locks, so the process puts an empty file beside the
entry, its *mark*. Its own host can tell whether it is alive. For other hosts, it keeps
touching the mark.

A user first sets its mark, and then waits for any deletion in that folder. Whoever
deletes first claims the folder, and then reads the marks. So one always sees the other.
"""

import atexit
import contextlib
import fcntl
import functools
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.visibility import refresh

TOUCH_SECONDS = 60.0
ABANDONED_SECONDS = 3600.0
_CLAIM = "clearing"
_marks: set[Path] = set()


def mark_in_use(entry: Path, *, may_lock: bool = True) -> None:
    """Protects an entry, which need not exist yet. Call this before looking into it.

    Args:
        entry: The file or folder to protect.
        may_lock: Whether to lock the folder around it if no mark can be set.

    Raises:
        OSError: If no mark can be set, and `may_lock` is false.
    """
    folder = entry.parent.absolute()
    mark = folder / f".{entry.name}.{_start_marking(os.getpid())}{files.CLAIM_SUFFIX}"
    try:
        os.close(files.open_regular(folder, mark.name, os.O_WRONLY | os.O_CREAT))
        _marks.add(mark)
    except OSError:
        if not may_lock:
            raise
        with contextlib.suppress(OSError):
            _share_lock(folder)
    refresh(mark)
    if os.path.lexists(folder / f"{_CLAIM}{files.CLAIM_SUFFIX}"):
        # A reader who may not write cannot take over the claim of a killed process.
        with contextlib.suppress(OSError), files.hold_claim(folder, _CLAIM):
            pass


@functools.cache
def _share_lock(folder: Path) -> None:
    """Protects a whole folder on this host, for a process that cannot set a mark."""
    fcntl.flock(os.open(folder, os.O_RDONLY | os.O_DIRECTORY), fcntl.LOCK_SH)


@functools.cache
def _start_marking(pid: int) -> str:
    """Returns the ID in this process's marks, and keeps them fresh until it ends."""

    def keep_touching() -> None:
        while not threading.Event().wait(TOUCH_SECONDS):
            for mark in list(_marks):
                with contextlib.suppress(OSError):
                    os.utime(mark, follow_symlinks=False)

    threading.Thread(target=keep_touching, daemon=True).start()
    # A forked child inherits this handler, and must leave its parent's marks alone.
    atexit.register(lambda: remove_marks() if os.getpid() == pid else None)
    return files.make_writer_id()


def remove_marks() -> None:
    """Gives up all entries that this process has marked."""
    while _marks:
        with contextlib.suppress(OSError):
            _marks.pop().unlink()


def list_used(folder: Path) -> set[str]:
    """Returns the names of a folder's entries in use, and deletes abandoned marks."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        files.try_flock(descriptor, wait=False)
    except BlockingIOError:
        return {path.name for path in folder.iterdir()}
    finally:
        os.close(descriptor)
    used = set()
    host = files.make_writer_id().partition("-")[0]
    for mark in folder.glob(f".*.*-*-*{files.CLAIM_SUFFIX}"):
        name, _, writer = mark.stem[1:].rpartition(".")
        with contextlib.suppress(OSError):
            is_old = time.time() - mark.lstat().st_mtime > ABANDONED_SECONDS
            if files.has_exited(writer) or (is_old and not writer.startswith(host)):
                mark.unlink()
            else:
                used.add(name)
    return used


@contextlib.contextmanager
def keep_users_out(folder: Path) -> Iterator[set[str]]:
    """Yields the names of the entries in use, while no process can mark another."""
    with files.hold_claim(folder, _CLAIM):
        yield list_used(folder)
