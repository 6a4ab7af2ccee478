"""Defines the location, permissions and invalidation of caches.

What is made from data lies in `.diamond/` in the data's folder, called `root` here, so
that all who read the data share the work. If that cannot be written, it lies in the
user's cache directory, as does all that is not made from data. Nobody may read an entry
who may not read its sources.

An entry is *stale* once the `Stamp` of one of its sources has changed. Stamps decide
only whether work is done again. They must never enter what a run stores, since a copy
of the same data has other stamps.
"""

import contextlib
import errno
import functools
import os
import re
import stat
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches.marks import mark_in_use
from diamond.runtime.base.storage.caches.seals import (
    read_sealed_json,
    write_sealed_json,
)

CACHE_DIR = ".diamond"
# A party to a joined table keeps its means and categories in such a file. Predictions
# need it, so it is never deleted, although it lies in a cache.
PARTY_FILES = "party*.json"
# This file in an entry's folder names its sources and their stamps.
ORIGIN = "sources.origin"
# Reading an entry raises one of these if it is missing, incomplete or damaged.
READ_ERRORS = (OSError, ValueError, TypeError)
WRITE_HINT = (
    "free up space with `diamondc cache --clear`, and make sure that the data's "
    "folder or XDG_CACHE_HOME can be written"
)


class Stamp(NamedTuple):
    """What tells one version of a file from another, without reading it.

    An archive sets the time of modification, but no program can set that of change.
    Files that were unpacked together may share even that, and keep it when their
    folders swap names. The inode tells those apart.
    """

    size: int
    mtime_ns: int
    ctime_ns: int
    inode: int


def stamp_file(path: Path) -> Stamp:
    """Returns the present stamp of a file."""
    status = path.stat()
    inode = status.st_ino if _keeps_inodes(status.st_dev) else 0
    return Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns, inode)


def stamp_sources(paths: Iterable[Path]) -> dict[Path, Stamp]:
    """Returns the stamps of files that are about to be read."""
    stamps = {path: stamp_file(path) for path in paths}
    # A file that changes twice within one tick of the file system's clock keeps its
    # times. Once that tick has passed, any further change shows in the stamps.
    changed_ns = max((stamp.ctime_ns for stamp in stamps.values()), default=0)
    tick = 0.02 if changed_ns % 10**9 else 2.0
    time.sleep(min(max(changed_ns / 1e9 + tick - time.time(), 0), tick))
    return stamps


@functools.cache
def _keeps_inodes(device: int) -> bool:
    """Returns false for a file system that may number its files anew at each mount."""
    line = (
        rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - (fuse|cifs|smb|\w*fat)"
    )
    with contextlib.suppress(OSError):  # Only Linux has this list.
        return not re.search(
            line.encode(), Path("/proc/self/mountinfo").read_bytes(), re.M
        )
    return True


def write_origin(path: Path, content: str, stamps: Mapping[Path, Stamp]) -> None:
    """Records in `path` that what is named `content` was made from some sources."""
    # Relative paths stay right if the data is moved together with its cache. Resolving
    # is slow, and a million images share a few folders.
    relate = functools.cache(
        lambda x: os.path.relpath(x.resolve(), path.parent.resolve())
    )
    names = [f"{relate(source.parent)}/{source.name}" for source in stamps]
    write_sealed_json(path, [content, names, [*stamps.values()]])


def read_origin(path: Path) -> tuple[str, list[Path], bool]:
    """Returns an origin's `content`, its sources, and whether any has changed or gone.

    Raises:
        OSError: If the origin cannot be read, or a source not be inspected.
        ValueError: If it is damaged.
    """
    content, names, stamps = read_sealed_json(path)
    sources = [path.parent / name for name in names]
    # An origin that an earlier release stored may have only a stamp's first fields.
    is_current = all(
        source.exists() and [*stamp_file(source)[: len(stamp)]] == stamp
        for source, stamp in zip(sources, stamps, strict=True)
    )
    return content, sources, not is_current


def list_places(root: Path) -> list[Path]:
    """Returns the folders that may hold the entries for `root`, the preferred first."""
    own = files.find_cache_directory()
    # A service's account may have no home directory, which leaves the `~` in the path.
    return [root / CACHE_DIR] if own.parts[0] == "~" else [root / CACHE_DIR, own]


def make_cache_dir(root: Path) -> Path:
    """Creates and returns the first place for `root` that can be written.

    Raises:
        OSError: If there is none.
    """
    beside, *others = list_places(root)
    try:
        _make_writable(beside)
        if not (beside / ".gitignore").exists():
            files.write_atomic(beside, ".gitignore", b"*\n")
    except OSError:
        if not others:
            raise
        # Unlike a data folder, this one is trusted, so it may be a link.
        _make_writable(others[0].resolve())
        return others[0]
    return beside


def make_entry(root: Path, choices: list[Path], sources: Collection[Path]) -> Path:
    """Creates and marks an entry's folder, in the first place that permits it.

    Args:
        root: The folder of the data.
        choices: The entry's path in each of `list_places(root)`.
        sources: The files that it will be made from.

    Raises:
        OSError: If no place can be written.
    """
    entry = choices[0] if make_cache_dir(root) == choices[0].parent else choices[-1]
    if entry.exists() and not os.access(entry, os.W_OK):  # A colleague has made it.
        entry = choices[-1]
        entry.parent.mkdir(parents=True, exist_ok=True)
    mark_in_use(entry)
    if entry != choices[0]:
        # Away from the data, no mount or list of access that guards it guards the copy.
        entry.mkdir(mode=0o700, exist_ok=True)
        files.check_directory(entry)
        with contextlib.suppress(OSError):  # Some file systems have no modes.
            entry.chmod(0o700)  # A folder that was there may be open to others.
    _make_writable(entry)
    restrict_access(entry, sources)
    return entry


def _make_writable(folder: Path) -> None:
    files.make_directory(folder)
    if not os.access(folder, os.W_OK):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES), str(folder))
    files.remove_partials(folder)


def is_real_folder(entry: Path) -> bool:
    """Returns whether an entry is a folder, and not behind an untrusted link."""
    is_planted = entry.parent.name == CACHE_DIR and entry.parent.is_symlink()
    with contextlib.suppress(OSError):
        return stat.S_ISDIR(entry.lstat().st_mode) and not is_planted
    return False


def restrict_access(copy: Path, sources: Collection[Path]) -> None:
    """Closes a cached file or folder to the users who may not read all its sources."""
    # The copy may be missing or another user's, and some file systems have no modes.
    with contextlib.suppress(OSError):
        # An untrusted scheme's folder may come with a link to anywhere as its cache.
        if copy.is_symlink() or copy.parent.is_symlink():
            return
        own, denied = copy.stat(), 0
        # Resolving is slow, and a million images share a few folders.
        folders = {(x.resolve() if x.is_symlink() else x).parent for x in sources}
        folders = {folder.resolve() for folder in folders}
        folders |= {parent for folder in folders for parent in folder.parents}
        # A folder that also contains the copy guards it already.
        for path in (*sources, *folders.difference(copy.resolve().parents)):
            status = path.stat()
            needed = 0o011 if stat.S_ISDIR(status.st_mode) else 0o044  # Enter, or read.
            granted = status.st_mode & needed
            if not granted & stat.S_IRWXO:
                denied |= stat.S_IRWXO
                if not granted & stat.S_IRWXG or status.st_gid != own.st_gid:
                    denied |= stat.S_IRWXG
        if own.st_mode & denied:
            copy.chmod(stat.S_IMODE(own.st_mode) & ~denied)
