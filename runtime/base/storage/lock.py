"""An exclusive lock that keeps two runs from using the same directory.

The lock is an `flock`, which the kernel releases however its owner exits, so a killed
run never blocks the next one. Most network file systems propagate `flock` between
hosts. For those that do not, or have no `flock`, the file is also a lease: the owner
writes its host and PID into it and keeps refreshing its mtime, and others respect a
fresh file.

The lease's age is measured by the file system's clock alone, since a host's may differ.
It is still best effort: a run that is frozen for `LEASE_SECONDS` loses it unnoticed.
"""

import contextlib
import json
import os
import platform
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.failures import SetupError

RUN_LOCK = "run.lock"
# Held by `diamondc launch` from its first restart onwards, so that `diamondc status`
# can tell a restarting run from a stopped one.
RESTART_LOCK = "restarts.lock"
MAX_BYTES = 4096
REFRESH_SECONDS = 15.0
LEASE_SECONDS = 2 * REFRESH_SECONDS
_ADVICE = "; wait for it to finish, or choose another output directory"
# The inodes of the lock files that this process holds.
_held: set[int] = set()


class InUseError(SetupError):
    """Another process holds the lock of a run directory."""

    @property
    def problem(self) -> str:
        """The message without its advice, which does not suit every command."""
        return str(self).removesuffix(_ADVICE)


@contextlib.contextmanager
def hold_lock(run_dir: Path, name: str = RUN_LOCK) -> Iterator[None]:
    """Locks a run directory for the duration of the `with` block.

    Args:
        run_dir: An existing directory.
        name: Name of the lock file, which is created if necessary.

    Raises:
        SetupError: If another process holds the lock. The call does not wait for it.

    Example:
        >>> import tempfile
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> with hold_lock(run_dir):
        ...     (run_dir / "run.lock").exists()
        True
    """
    descriptor = None
    while descriptor is None:
        # Without this, two hosts could both find the lease free and both take it.
        with files.lock_directory(run_dir):
            descriptor = _try_acquire(run_dir, name)

    def renew_lease() -> None:
        os.utime(run_dir / name, follow_symlinks=False)

    inode = os.fstat(descriptor).st_ino
    _held.add(inode)
    try:
        with repeat_in_background(renew_lease, REFRESH_SECONDS, ignore=OSError):
            yield
    finally:
        _held.discard(inode)
        # Clear the owner so that other hosts need not wait for the lease to expire.
        os.ftruncate(descriptor, 0)
        os.close(descriptor)


def _try_acquire(run_dir: Path, name: str) -> int | None:
    """Returns the locked descriptor, or None to retry because the file was replaced."""
    descriptor = files.open_regular(
        run_dir, name, os.O_RDWR | os.O_CREAT, allow_hard_links=True
    )
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, descriptor)
        try:
            has_flock = files.try_flock(descriptor, wait=False)
        except BlockingIOError:
            raise make_in_use_error(run_dir, _wait_for_owner(descriptor)) from None
        owner = _read_owner(descriptor)
        host = platform.node()
        status = os.fstat(descriptor)
        # `flock` may not see a lock taken on another host, so check the lease as well.
        is_ruled_out = has_flock and owner.get("host", host) == host
        if not is_ruled_out and _is_owner_alive(run_dir, owner, status):
            raise make_in_use_error(run_dir, owner)
        # Another process may have replaced the file since we opened it (see below).
        if not os.path.samestat(status, (run_dir / name).lstat()):
            return None
        if status.st_nlink > 1:
            # A hard-link backup shares this file and must not change. Replacing it is
            # only safe while we hold its lock: otherwise a live run could lose its own.
            files.write_atomic(run_dir, name, b"")
            return None
        started = time.strftime("%Y-%m-%d %H:%M:%S %z")
        owner = {"host": host, "pid": os.getpid(), "started": started}
        text = json.dumps(owner).encode()
        os.pwrite(descriptor, text, 0)
        os.ftruncate(descriptor, len(text))
        files.sync(descriptor)  # Other hosts read it while it is still open here.
        stack.pop_all()  # Keep the descriptor open: closing it releases the lock.
    return descriptor


def make_in_use_error(run_dir: Path | str, owner: dict[str, Any]) -> InUseError:
    """Returns the error for a run whose lock has the record `owner`."""
    return InUseError(
        f"{run_dir} is in use by process {owner.get('pid', 'unknown')} on "
        f"{owner.get('host', 'an unknown host')}, started "
        f"{owner.get('started', 'just now')}{_ADVICE}"
    )


def find_owner(run_dir: Path, name: str = RUN_LOCK) -> dict[str, Any] | None:
    """Returns the `host`, `pid` and `started` time of a lock's owner, or None if free.

    Does not probe the `flock`, since that could make a concurrent start fail.

    Example:
        >>> import tempfile
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> with hold_lock(run_dir):
        ...     find_owner(run_dir)["pid"] == os.getpid()
        True
        >>> find_owner(run_dir) is None
        True
    """
    try:
        descriptor = files.open_regular(run_dir, name)
    except FileNotFoundError:
        return None
    with os.fdopen(descriptor):
        owner = _read_owner(descriptor)
        status = os.fstat(descriptor)
    # A killed owner leaves its record behind, so check that it is still alive.
    return owner if _is_owner_alive(run_dir, owner, status) else None


def read_clock(directory: Path) -> float:
    """Returns the time that the file system would now give a file in `directory`.

    On a network file system that is the server's time. For a directory that cannot be
    written, this host's time has to do.
    """
    # A run that starts meanwhile does not take a file with this prefix for the user's.
    with (
        contextlib.suppress(OSError),
        tempfile.TemporaryFile(prefix=files.CLAIM_SUFFIX, dir=directory) as file,
    ):
        return os.fstat(file.fileno()).st_mtime
    return time.time()


def _is_owner_alive(
    run_dir: Path, owner: dict[str, Any], status: os.stat_result
) -> bool:
    """Returns whether the lease is fresh and, on this host, its process exists."""
    if not owner or abs(read_clock(run_dir) - status.st_mtime) >= LEASE_SECONDS:
        return False
    pid = owner.get("pid")
    if owner.get("host") == platform.node() and type(pid) is int and pid > 0:
        # A restarted container has the host name and the PID of its predecessor.
        return status.st_ino in _held if pid == os.getpid() else files.is_running(pid)
    return True


def _wait_for_owner(descriptor: int) -> dict[str, Any]:
    """Like `_read_owner`, but retries, since an owner writes only after locking."""
    for _ in range(10):
        if owner := _read_owner(descriptor):
            return owner
        time.sleep(0.05)
    return {}


def _read_owner(descriptor: int) -> dict[str, Any]:
    """Returns the owner record in a lock file, or `{}` if it is empty or malformed."""
    try:
        owner = parse_json(os.pread(descriptor, MAX_BYTES, 0))
    except ValueError:
        return {}
    return owner if isinstance(owner, dict) else {}
