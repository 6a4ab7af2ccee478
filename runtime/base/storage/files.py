"""Reads and writes the files of run directories and caches, which are not trusted.

A run directory may have been downloaded or tampered with, so its contents are
untrusted. These helpers never follow symlinks inside the directory, open only regular
files (a FIFO would block forever), and cap the size of reads. The directory itself is
chosen by the user and may be reached through symlinks.

The directory may also be on a network file system, which may refuse `flock` and
`fsync`, keep locks to one host, and show another host's changes late.
"""

import contextlib
import errno
import fcntl
import os
import platform
import re
import stat
import time
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from diamond.dsl.diagnostics.source import is_url
from diamond.runtime.base.storage.visibility import RETRY_SECONDS, refresh
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.failures import SetupError

PARTIAL_SUFFIX = ".partial"  # Marks a file that `open_atomic` has not renamed yet.
CLAIM_SUFFIX = ".diamond-lock"  # Marks a file that exists only during `hold_claim`.
# Time without a sign of life after which another host's file counts as abandoned.
CLAIM_SECONDS, PARTIAL_SECONDS = 30.0, 3600.0
_WRITER = r"[0-9a-f]{8}-[0-9]{1,9}-[0-9a-f]{8}"  # See `make_writer_id`.
_PARTIAL_ENDING = re.compile(rf"(?:\.({_WRITER}))?{re.escape(PARTIAL_SUFFIX)}$")
_UNSUPPORTED_ERRNOS = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL}
_READ_ONLY_ERRNOS = {errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOSPC, errno.EDQUOT}
NOT_REGULAR = "is a link or not a regular file"
NOT_A_DIRECTORY = "is a link or not a directory"
# Raised for a symlink, a symlinked directory and a FIFO without a reader, respectively.
_NOT_REGULAR_ERRNOS = {errno.ELOOP, errno.ENOTDIR, errno.ENXIO}
# `O_NONBLOCK` keeps `open` from hanging on a FIFO. Regular files ignore it.
_SAFE_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | _SAFE_FLAGS


class UrlError(SetupError, ValueError):
    """A URL was given where a path is expected."""


def to_local_path(name: str | os.PathLike[str]) -> Path:
    """Converts a path that the user gave, such as a run directory, to a `Path`.

    Raises:
        UrlError: If it is a URL, which `Path` would take for a directory named `s3:`.

    Example:
        >>> to_local_path("runs/a")
        PosixPath('runs/a')
    """
    text, path = os.fspath(name), Path(name)
    if not is_url(text):
        # `Path` drops the `./` that marks a directory named `s3:` as local.
        return path.absolute() if is_url(str(path)) else path
    advice = "use a path on a disk or a shared file system, and copy to or from there"
    if text.startswith("file:"):
        advice = "write the path without `file://`"
    elif os.path.lexists(path):
        advice += f"; for the local path of this name, write `{path.absolute()}`"
    raise UrlError(f"`{text}` is a URL, which cannot be used here: {advice}")


def open_regular(
    directory: Path,
    name: str,
    flags: int = os.O_RDONLY,
    *,
    allow_hard_links: bool = False,
) -> int:
    """Opens a regular file below `directory` without following symlinks.

    Args:
        directory: Trusted base directory.
        name: Relative POSIX path. The caller must rule out `..` and a leading `/`.
        flags: Flags for `os.open`, without `O_TRUNC`, which would act before the check
            for hard links.
        allow_hard_links: Whether a file with several hard links may be opened for
            writing. The caller must then check the link count before it writes.

    Returns:
        A file descriptor, which the caller must close.

    Raises:
        OSError: If opening fails. The errno is `EINVAL` for symlinks, special files and
            disallowed hard links.

    Example:
        >>> import tempfile
        >>> directory = Path(tempfile.mkdtemp())
        >>> (directory / "link").symlink_to("/dev/zero")
        >>> open_regular(directory, "link")
        Traceback (most recent call last):
        OSError: [Errno 22] is a link or not a regular file: 'link'
    """
    *subdirectories, file_name = PurePosixPath(name).parts
    with contextlib.ExitStack() as stack:
        # `O_NOFOLLOW` only checks the last path component, so open them one at a time.
        parent = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, parent)
        try:
            for subdirectory in subdirectories:
                parent = os.open(subdirectory, _DIRECTORY_FLAGS, dir_fd=parent)
                stack.callback(os.close, parent)
            descriptor = os.open(file_name, flags | _SAFE_FLAGS, 0o644, dir_fd=parent)
        except OSError as error:
            if error.errno in _NOT_REGULAR_ERRNOS:
                raise OSError(errno.EINVAL, NOT_REGULAR, name) from error
            raise
    status = os.fstat(descriptor)
    # Writing through a hard link would also modify the other copy, e.g. a backup.
    is_writable = flags & (os.O_WRONLY | os.O_RDWR)
    is_unsafe_link = is_writable and status.st_nlink > 1 and not allow_hard_links
    if is_unsafe_link or not stat.S_ISREG(status.st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, NOT_REGULAR, name)
    return descriptor


def read_regular(directory: Path, name: str, max_bytes: int) -> bytes:
    """Returns the contents of the regular file `directory / name`.

    Raises:
        OSError: If `open_regular` fails, or the file is larger than `max_bytes`.
    """
    with os.fdopen(open_regular(directory, name), "rb") as file:
        is_too_large = os.fstat(file.fileno()).st_size > max_bytes
        # One extra byte reveals a file that has grown since.
        data = b"" if is_too_large else file.read(max_bytes + 1)
    if is_too_large or len(data) > max_bytes:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), name)
    return data


def write_atomic(directory: Path, name: str, data: bytes | Iterator[bytes]) -> None:
    """Creates or replaces `directory / name` so that readers never see a partial file.

    Of concurrent writers, the last one wins. Also calls `remove_partials`.

    Raises:
        OSError: If writing fails, or the path exists and is not a regular file.
    """
    with contextlib.suppress(FileNotFoundError):
        os.close(open_regular(directory, name))  # Opened only to check the file type.
    path = directory / name
    # Earlier releases wrote to this name, and may have been killed.
    path.with_name(path.name + PARTIAL_SUFFIX).unlink(missing_ok=True)
    remove_partials(path.parent)
    with open_atomic(path) as file:
        file.writelines(data if isinstance(data, Iterator) else [data])


@contextlib.contextmanager
def open_atomic(path: Path) -> Iterator[BinaryIO]:
    """Yields a new file that replaces `path` if the block succeeds, or is deleted."""
    partial = path.with_name(f"{path.name}.{make_writer_id()}{PARTIAL_SUFFIX}")
    try:
        with partial.open("xb") as file:
            yield file
            file.flush()
            # Without this, a power loss could persist the rename but not the data.
            sync(file.fileno())
        rename(partial, path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            partial.unlink()
        if isinstance(error, OSError) and error.filename == str(partial):
            error.filename = str(path)  # The name that the user knows.
        raise


def strip_partial(name: str) -> str:
    """Returns the name that a file will have once `open_atomic` has renamed it."""
    return _PARTIAL_ENDING.sub("", name)


def remove_partials(directory: Path) -> None:
    """Deletes what killed callers of `open_atomic` have left in a directory."""
    for path in directory.glob(f"*{PARTIAL_SUFFIX}"):
        match = _PARTIAL_ENDING.search(path.name)
        if match and (writer := match[1]):  # Other names may be the user's.
            with contextlib.suppress(OSError):
                age = time.time() - path.lstat().st_mtime
                if age > PARTIAL_SECONDS or has_exited(writer):
                    path.unlink()


def rename(source: Path, target: Path) -> None:
    """Like `Path.replace`, with advice if the file system cannot rename."""
    try:
        source.replace(target)
    except OSError as error:
        if error.errno not in {*_UNSUPPORTED_ERRNOS, errno.EXDEV}:
            raise
        reason = "this file system cannot rename; use a disk or a shared file system"
        raise OSError(errno.EPERM, reason, str(target)) from error


def sync(descriptor: int) -> bool:
    """Fsyncs a file or a directory, or returns False if the file system cannot."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some systems answer `EBADF` for a descriptor that is only open for reading.
        if error.errno not in {*_UNSUPPORTED_ERRNOS, errno.EBADF}:
            raise
        return False
    return True


def try_flock(descriptor: int, *, wait: bool = True) -> bool:
    """Takes an exclusive `flock`, or returns False if the file system has none.

    Raises:
        BlockingIOError: If the lock is taken and `wait` is false.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
    except BlockingIOError:
        raise
    except OSError:  # Lustre answers `ENOSYS`, and NFS `ENOLCK` or `EBADF`.
        return False
    return True


@contextlib.contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Holds an advisory lock on a directory, waiting for any thread on any host."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        try_flock(descriptor)  # Needs no lease, but reaches only this host on NFS.
        with hold_claim(directory):
            yield
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def hold_claim(
    directory: Path, name: str = "", *, waits: bool = True
) -> Iterator[None]:
    """Waits for and holds a lock that needs no `flock`: a file made with `O_EXCL`.

    The claim of a killed owner is taken over, at once on its own host and after
    `CLAIM_SECONDS` on others. This is best effort: two hosts that take over at the same
    instant may both proceed. A directory that cannot be written needs no claim.

    filelock's `SoftFileLease` is not used. It waits for ever for the empty file that a
    kill may leave, and excludes nobody on a full disk.

    Raises:
        BlockingIOError: If the claim is taken and `waits` is false.
    """
    path, writer = directory / f"{name}{CLAIM_SUFFIX}", make_writer_id()
    file = _create_claim(path, waits)
    if file is None:
        yield
        return

    def renew() -> None:
        os.utime(path, follow_symlinks=False)

    try:
        # On a full disk the claim stays empty, and still excludes others.
        with contextlib.suppress(OSError), file:
            file.write(writer.encode())
        refresh(path)  # Shows what the previous owner wrote.
        with repeat_in_background(renew, CLAIM_SECONDS / 4, ignore=OSError):
            yield
    finally:
        with contextlib.suppress(OSError):
            if _read_claim(path)[0] in (writer, ""):  # Unless it was taken over.
                path.unlink()


def _create_claim(path: Path, waits: bool) -> BinaryIO | None:
    """Creates `path` once it is free, or returns None if that is not permitted."""
    try:
        while True:
            with contextlib.suppress(FileExistsError):
                return path.open("xb", buffering=0)
            if not waits:
                raise BlockingIOError
            _wait_for_release(path)
    except OSError as error:
        if error.errno not in _READ_ONLY_ERRNOS:
            raise
    return None


def _wait_for_release(path: Path) -> None:
    """Returns once a claim is gone, deleting it if its owner has died."""
    seen, deadline, delay = None, 0.0, RETRY_SECONDS / 16
    with contextlib.suppress(FileNotFoundError):
        while True:
            time.sleep(delay)
            delay = min(2 * delay, RETRY_SECONDS)
            claim = _read_claim(path)
            if claim != seen:  # Watching for a change does not compare two clocks.
                seen, deadline = claim, time.monotonic() + CLAIM_SECONDS
            if has_exited(claim[0]) or time.monotonic() > deadline:
                if _read_claim(path) == claim:
                    path.unlink()
                return


def _read_claim(path: Path) -> tuple[str, int]:
    """Returns a claim's owner, or "" if unknown, and the time of its last renewal."""
    data = b""
    try:
        data = read_regular(path.parent, path.name, 64)
    except OSError as error:  # It may be another user's, or just deleted on NFS.
        if error.errno not in (errno.EACCES, errno.ESTALE, errno.EFBIG):
            raise
    return data.decode(errors="replace"), path.lstat().st_mtime_ns


def make_writer_id() -> str:
    """Returns a new `HOST-PID-RANDOM`. `HOST` is equal where PIDs mean the same."""
    host = platform.node()
    with contextlib.suppress(OSError):  # Containers may share a name but not PIDs.
        host += str(Path("/proc/self/ns/pid").readlink())
    return f"{zlib.crc32(os.fsencode(host)):08x}-{os.getpid()}-{os.urandom(4).hex()}"


def has_exited(writer: str) -> bool:
    """Returns whether `writer` names a process of this host that is gone."""
    if not re.fullmatch(_WRITER, writer):
        return False
    host, pid, _ = writer.split("-")
    return make_writer_id().startswith(host) and not is_running(int(pid))


def is_running(pid: int) -> bool:
    """Returns whether this host has a process with the ID `pid`."""
    try:
        os.kill(pid, 0)  # Signal 0 only tests whether the process exists.
    except ProcessLookupError, OverflowError:
        return False
    except PermissionError:  # Alive, but owned by another user.
        pass
    return True


def find_cache_directory() -> Path:
    """Returns the user's directory for Diamond's caches, which may not exist yet."""
    # Unlike that of `Path`, this `expanduser` does not raise without a home directory.
    default = os.path.expanduser("~/.cache")  # noqa: PTH111
    return Path(os.environ.get("XDG_CACHE_HOME") or default) / "diamondc"


def make_directory(path: Path) -> None:
    """Creates a directory and its parents if they do not exist.

    Raises:
        OSError: If creation fails, or `path` is a file or a symlink.
    """
    with contextlib.suppress(FileExistsError):
        path.mkdir(parents=True)
    refresh(path)  # Another host may have been first.
    check_directory(path)


def check_directory(path: Path) -> None:
    """Raises `NotADirectoryError` unless `path` is a directory and not a symlink."""
    if path.is_symlink() or not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, NOT_A_DIRECTORY, str(path))
