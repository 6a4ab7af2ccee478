"""Tells whether a path is there, for code that deletes or replaces what is not.

`Path.exists` and `Path.glob` find nothing on any error, also on a passing one of a disk
or a network file system. An intact checkpoint would then look unfinished, and a key or
a budget of privacy would look as if it had never been made.
"""

import errno
import fnmatch
import os
import stat
from pathlib import Path

_ABSENT_ERRNOS = {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}


def exists(path: Path) -> bool:
    """Returns whether a path is there, and raises `OSError` if that is unknown."""
    return _read_mode(path) != 0


def is_dir(path: Path) -> bool:
    """Like `exists`, for a directory."""
    return stat.S_ISDIR(_read_mode(path))


def is_file(path: Path) -> bool:
    """Like `exists`, for a regular file."""
    return stat.S_ISREG(_read_mode(path))


def glob(folder: Path, pattern: str) -> list[Path]:
    """Like `Path.glob` without `**`, but sorted, and raises what a disk reports."""
    first, _, rest = pattern.partition("/")
    try:
        with os.scandir(folder) as entries:
            names = fnmatch.filter([entry.name for entry in entries], first)
    except OSError as error:
        # Another user's folder has nothing that this one could delete.
        if error.errno in (*_ABSENT_ERRNOS, errno.EACCES):
            return []
        raise
    paths = [folder / name for name in sorted(names)]
    return [x for path in paths for x in glob(path, rest)] if rest else paths


def list_tree(folder: Path) -> list[Path]:
    """Like `glob`, for all that lies below a folder. It follows no links."""
    paths = []
    for path in glob(folder, "*"):
        paths += [path] if path.is_symlink() else [path, *list_tree(path)]
    return paths


def _read_mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS:
            return 0
        raise
