"""The lock on a run folder, which one process at a time can hold.

The kernel releases its lock on the file when the process that holds it ends, however it
ends, so a killed run never blocks the next one. Most network file systems share such
locks between hosts. For those that do not, the holder writes its name into the file and
renews the file's time, and a process of another host respects a file that is not stale.

That second way has limits. Two hosts that start at the same moment may both find the
file free, and both train; so may a host whose clock is more than `STALE` seconds off
that of the file system. On such file systems, start a run on one host at a time.
"""

import contextlib
import fcntl
import json
import os
import platform
import threading
import time
from pathlib import Path
from typing import Any

from diamond.runtime.failures import EnvironmentProblem
from diamond.runtime.files import open_plain, parse_json, replace_plain

NAME = "run.lock"
# Held by `diamondc launch` from the first restart on, while no process may train.
RESTARTS = "restarts.lock"
MAX_BYTES = 4096
# Seconds between two renewals of the file's time, and after which it is stale.
HEARTBEAT = 15.0
STALE = 2 * HEARTBEAT


class RunLock:
    """Holds a folder for this process while the `with` block runs.

    Raises:
        EnvironmentProblem: If another process holds it, naming that process.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> with RunLock(folder):
        ...     (folder / "run.lock").exists()
        True
    """

    def __init__(self, folder: Path, name: str = NAME) -> None:
        self._folder, self._name = folder, name
        self._is_released = threading.Event()

    def __enter__(self) -> "RunLock":
        while not self._try_acquire():
            pass  # the file was replaced meanwhile, so the lock is on an old one
        threading.Thread(target=self._renew, daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_released.set()
        os.ftruncate(self._descriptor, 0)
        os.close(self._descriptor)

    def _try_acquire(self) -> bool:
        """Acquires the lock; returns False if it must be tried again on a new file."""
        flags = os.O_RDWR | os.O_CREAT
        descriptor = open_plain(self._folder, self._name, flags, may_share=True)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                for _ in range(10):
                    if owner := _read_owner(descriptor):
                        break
                    time.sleep(0.05)  # the owner locks the file before it writes it
                raise EnvironmentProblem(self._describe_owner(owner)) from None
            owner, host = _read_owner(descriptor), platform.node()
            age = time.time() - os.fstat(descriptor).st_mtime
            # This kernel may know nothing of locks of another host.
            if owner.get("host", host) != host and abs(age) < STALE:
                raise EnvironmentProblem(self._describe_owner(owner))
            locked, current = os.fstat(descriptor), (self._folder / self._name).lstat()
            if not os.path.samestat(locked, current):
                return False
            if locked.st_nlink > 1:
                # A backup by hard links shares the file and must not change, so the
                # folder gets a new one. Only the holder of the lock on the old file may
                # replace it: else a run that goes on under that lock would lose it.
                replace_plain(self._folder, self._name, b"")
                return False
            started = time.strftime("%Y-%m-%d %H:%M:%S %z")
            owner = {"host": host, "pid": os.getpid(), "started": started}
            text = json.dumps(owner).encode()
            os.pwrite(descriptor, text, 0)
            os.ftruncate(descriptor, len(text))
            stack.pop_all()
        self._descriptor = descriptor
        return True

    def _renew(self) -> None:
        while not self._is_released.wait(HEARTBEAT):
            with contextlib.suppress(OSError):
                os.utime(self._folder / self._name, follow_symlinks=False)

    def _describe_owner(self, owner: dict[str, Any]) -> str:
        return (
            f"{self._folder} is in use by process {owner.get('pid', 'unknown')}"
            f" on {owner.get('host', 'an unknown host')},"
            f" started {owner.get('started', 'just now')};"
            " wait for it to end, or give another folder with --out"
        )


def find_owner(folder: Path, name: str = NAME) -> dict[str, Any] | None:
    """Returns host, process and start of the run that holds a folder, or None.

    It takes no lock itself, since a run that starts meanwhile would find it.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> with RunLock(folder):
        ...     find_owner(folder)["pid"] == os.getpid()
        True
        >>> find_owner(folder) is None
        True
    """
    try:
        descriptor = open_plain(folder, name)
    except FileNotFoundError:
        return None
    with os.fdopen(descriptor):
        owner = _read_owner(descriptor)
        age = time.time() - os.fstat(descriptor).st_mtime
    # A process that was killed leaves its name there.
    if not owner or abs(age) >= STALE:
        return None
    pid = owner.get("pid")
    if owner.get("host") == platform.node() and type(pid) is int and pid > 0:
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return None
        except PermissionError:  # it is there, and somebody else's
            pass
    return owner


def _read_owner(descriptor: int) -> dict[str, Any]:
    """Returns host, process and start of the owner; empty where the file names none."""
    try:
        owner = parse_json(os.pread(descriptor, MAX_BYTES, 0))
    except ValueError:
        return {}
    return owner if isinstance(owner, dict) else {}
