"""Opens files of a run folder safely, whoever has made the folder.

Inside of it no link is followed, only plain files are read or written, so that a named
pipe cannot block, and no more is read than a file of its kind may hold. The folder
itself may be reached over links.
"""

import contextlib
import errno
import fcntl
import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any, TypeVar

T = TypeVar("T")

PARTIAL = ".partial"
ODD = "is no plain file of this folder"
# The errors of a link, of a link in place of a folder, and of a pipe without a reader.
_ODD_ERRORS = {errno.ELOOP, errno.ENOTDIR, errno.ENXIO}
_SAFE_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


def open_regular(
    folder: Path, name: str, flags: int = os.O_RDONLY, *, may_share: bool = False
) -> int:
    """Opens a plain file in a folder and returns its descriptor.

    Args:
        folder: The folder, which may be reached over links.
        name: The path of the file in it, which may not lead over links.
        flags: As for `os.open`.
        may_share: Whether a file opened for writing may have other names, such as in a
            backup by hard links. The caller must not write to it in that case.

    Raises:
        OSError: If it cannot be opened, or is no plain file.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> (folder / "link").symlink_to("/dev/zero")
        >>> open_regular(folder, "link")
        Traceback (most recent call last):
        OSError: [Errno 22] is no plain file of this folder: 'link'
    """
    *parts, last = PurePosixPath(name).parts
    with contextlib.ExitStack() as stack:
        # Folder by folder: with the whole path, `O_NOFOLLOW` checks only its end.
        parent = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, parent)
        try:
            for part in parts:
                folder_flags = os.O_RDONLY | os.O_DIRECTORY | _SAFE_FLAGS
                parent = os.open(part, folder_flags, dir_fd=parent)
                stack.callback(os.close, parent)
            descriptor = os.open(last, flags | _SAFE_FLAGS, 0o644, dir_fd=parent)
        except OSError as error:
            if error.errno in _ODD_ERRORS:
                raise OSError(errno.EINVAL, ODD, name) from error
            raise
    status = os.fstat(descriptor)
    # Writing to a file with several names would change it elsewhere, too.
    writes = bool(flags & (os.O_WRONLY | os.O_RDWR)) and not may_share
    if (writes and status.st_nlink > 1) or not stat.S_ISREG(status.st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, ODD, name)
    return descriptor


def read_regular(folder: Path, name: str, max_bytes: int) -> bytes:
    """Returns the content of a plain file in a folder.

    Raises:
        OSError: As `open_regular`, or if the file has more than `max_bytes`.
    """
    with os.fdopen(open_regular(folder, name), "rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), name)
    return data


def write_atomic(folder: Path, name: str, data: bytes) -> None:
    """Creates or replaces a file of a folder, whole or not at all.

    Raises:
        OSError: If it cannot be written, or exists and is no plain file.
    """
    with contextlib.suppress(FileNotFoundError):
        os.close(open_regular(folder, name))
    partial = folder / f"{name}{PARTIAL}"
    partial.unlink(missing_ok=True)  # left by a write that was cut short, or a link
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    with os.fdopen(open_regular(folder, partial.name, flags), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    partial.rename(folder / name)


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lets one of several threads or processes write in a folder, while others wait."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def make_folder(path: Path) -> None:
    """Creates a folder inside a run folder, unless it exists.

    Raises:
        OSError: If it cannot be created, or something else has its name.
    """
    with contextlib.suppress(FileExistsError):
        path.mkdir(parents=True)
    check_folder(path)


def check_folder(path: Path) -> None:
    """Checks that a path is a folder, and not a link to one.

    Raises:
        NotADirectoryError: If it is not, or does not exist.
    """
    if path.is_symlink() or not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, "is no folder, or a link", str(path))


def parse_json(data: bytes) -> Any:
    """Parses JSON that may come from somebody else.

    Raises:
        ValueError: If it is no JSON, or nested too deep for Python.
    """
    try:
        return json.loads(data)
    except RecursionError as error:
        raise ValueError("nested too deep") from error


def check_type(kind: type[T], value: Any) -> T:
    """Returns a value if it has exactly this type.

    Raises:
        TypeError: If it has not.

    Example:
        >>> check_type(int, 3)
        3
        >>> check_type(int, True)
        Traceback (most recent call last):
        TypeError: bool, not int
    """
    if type(value) is not kind:
        raise TypeError(f"{type(value).__name__}, not {kind.__name__}")
    return value
