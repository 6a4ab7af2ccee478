"""Sees the names that another host has just created on a network file system.

NFS remembers that a name was missing until it next fetches the attributes of the
parent: when the parent is opened, or else after up to 60 seconds (`acdirmax` in
nfs(5)). FUSE mounts have a timeout of their own, which nothing shortens.
"""

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

RETRY_SECONDS = 0.25
NUM_TRIES, NUM_NETWORK_TRIES = 20, 260  # 5 and 65 seconds.


def is_listed(path: Path) -> bool:
    """Returns whether `path` exists, without looking up a name that does not.

    A failed lookup would hide what another host then creates under that name. Listing
    the parent leaves no such trace.

    Example:
        >>> is_listed(Path("..")), is_listed(Path("no/such/run"))
        (True, False)
    """
    parent = Path(path.anchor)
    for name in path.relative_to(parent).parts:
        # A directory that may be crossed but not listed gives no answer.
        with contextlib.suppress(OSError):
            if name != ".." and parent / name not in parent.iterdir():
                return False
        parent /= name
    return True


def refresh(path: Path) -> None:
    """Makes NFS forget failed lookups along `path`, by opening each directory above."""
    for parent in reversed(path.absolute().parents):
        with contextlib.suppress(OSError):
            os.close(os.open(parent, os.O_RDONLY | os.O_DIRECTORY))


def wait_until_visible(path: Path, is_visible: Callable[[Path], bool]) -> bool:
    """Returns whether `is_visible(path)` holds before any cache must have expired.

    Args:
        path: A file that another process has finished writing.
        is_visible: Tests the file. An `OSError` counts as false.
    """
    for attempt in range(NUM_NETWORK_TRIES):
        refresh(path)
        with contextlib.suppress(OSError):
            if is_visible(path):
                return True
        if attempt == NUM_TRIES and _is_on_disk(path):
            break
        time.sleep(RETRY_SECONDS)
    return False


def _is_on_disk(path: Path) -> bool:
    """Returns whether a block device holds `path`, as opposed to NFS, SMB or FUSE."""
    for parent in path.absolute().parents:
        with contextlib.suppress(OSError):
            return os.major(parent.stat().st_dev) != 0
    return False
