"""Tells whether a path is there, for code that deletes or replaces what is not.

`Path.exists` and its kin answer False on any error, also on a passing one of a disk or
a network file system. An intact checkpoint would then look unfinished, and a key or a
budget of privacy would look as if it had never been made.
"""

import errno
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


def _read_mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS:
            return 0
        raise
