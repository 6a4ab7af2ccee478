"""Gives one run at a time the right to write to a bucket, which has no locks.

That right is a *lease*: the object `run.lock`, which is changed only by writes that the
store refuses unless the object still has the expected version. The owner rewrites it
every few seconds. Another process takes it over once it has watched it stay the same
for `LEASE_SECONDS`, so no two clocks are compared. The old owner may only have been
frozen, and wake up later. `Lease.write` explains why it can then do no harm.
"""

import contextlib
import functools
import json
import os
import platform
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from diamond.runtime.buckets.bucket import Bucket, Version
from diamond.runtime.buckets.errors import (
    NO_CONDITIONS,
    AwayError,
    ConflictError,
    MissingError,
)
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.storage import files
from diamond.runtime.storage.lock import LEASE_SECONDS, RUN_LOCK, make_in_use_error
from diamond.runtime.storage.untrusted_json import check_type, parse_json
from diamond.runtime.system.background import run_in_background

RENEW_SECONDS = 5.0  # Google allows one write a second to an object.
NUM_TRIES = 8


class LeaseLostError(RunError):
    """The run may write no more: another has taken over, or its copy is gone."""


class Lease:
    """Lets any rank write to a bucket for as long as `run.lock` names `writer`."""

    def __init__(self, bucket: Bucket, writer: str) -> None:
        self._bucket, self.writer = bucket, writer

    def confirm(self) -> Version:
        """Returns the lease's version, or raises `LeaseLostError`."""
        owner, version, _ = _read_lease(self._bucket)
        if version is None or owner.get("writer") != self.writer:
            raise LeaseLostError(
                f"another run has taken over {self._bucket.url}, so this one stops and "
                "saves nothing more; `diamondc status` shows the other"
            )
        return version

    def write(self, name: str, data: bytes, replaces: Version | None = None) -> Version:
        """Creates or replaces an object, but never one that a successor has written.

        It replaces only a version that it wrote itself, given as `replaces`, or that it
        saw before it confirmed the lease. That holds however long it is frozen.
        """
        for _ in range(NUM_TRIES - 1):
            # obstore does not repeat a conditional write that was cut off.
            with contextlib.suppress(ConflictError, AwayError):
                return self._bucket.write(name, data, replaces)
            entry = self._bucket.find(name)
            replaces = entry.version if entry else None
            self.confirm()
        return self._bucket.write(name, data, replaces)

    def delete(self, names: list[str]) -> None:
        """Deletes objects that were listed earlier. obstore has no condition for it."""
        if names:
            self.confirm()
            self._bucket.delete(names)


@contextlib.contextmanager
def hold_lease(bucket: Bucket) -> Iterator[str]:
    """Takes and renews the lease, and yields the name of its writer.

    Raises:
        SetupError: If a live run has it, or the store ignores conditions.
    """
    writer, finished = files.make_writer_id(), threading.Event()
    lease = Lease(bucket, writer)
    started = time.strftime("%Y-%m-%d %H:%M:%S %z")
    owner = {"host": platform.node(), "pid": os.getpid(), "started": started}
    owner["boot"] = _read_boot_id()

    def write(replaces: Version | None) -> None:
        # S3's version is a digest of the contents, so they have to change.
        record = owner | {"writer": writer, "nonce": os.urandom(8).hex()}
        bucket.write(RUN_LOCK, json.dumps(record).encode(), replaces)

    def renew() -> None:
        while not finished.wait(RENEW_SECONDS):
            with contextlib.suppress(SetupError):  # A login may fail for a while.
                write(lease.confirm())
        bucket.write(RUN_LOCK, b"", lease.confirm())

    for _ in range(NUM_TRIES):
        # A conflict does not say who has won, so the lease is read again. The conflict
        # may even be with this very write, if its answer was lost and it was repeated.
        version = _wait_until_free(bucket)
        _try_write(functools.partial(write, version))
        winner, later, _ = _read_lease(bucket)
        if winner and later != version:
            break
    else:
        raise AwayError(f"{bucket.url} cannot be locked: the store reports conflicts")
    if winner.get("writer") != writer:
        raise make_in_use_error(bucket.url, winner)
    renewal = run_in_background(renew)
    try:
        # Some stores ignore conditions. Two writes that must fail reveal such a store.
        made_up: Version = {"e_tag": f'"{0:032}"', "version": "1"}
        for wrong_version in (None, made_up):
            if _try_write(functools.partial(write, wrong_version)):
                raise SetupError(f"{bucket.url} cannot be used: {NO_CONDITIONS}")
        # There is no such object, but the request shows whether deleting is allowed.
        bucket.delete([f".{writer}"])
        yield writer
    finally:
        finished.set()
        # A lease that cannot be released expires by itself.
        with contextlib.suppress(TimeoutError):
            renewal.exception(timeout=RENEW_SECONDS)


def find_live_owner(bucket: Bucket) -> dict[str, Any]:
    """Returns the record of the lease's owner, or `{}` if it is no longer renewed."""
    owner, _, modified = _read_lease(bucket)
    if not owner:
        return {}
    # Both times are the store's, since this host's clock may be minutes off.
    return owner if bucket.read_clock() - modified < LEASE_SECONDS else {}


def _try_write(write: Callable[[], None]) -> bool:
    """Returns whether the store has accepted a write's condition."""
    with contextlib.suppress(ConflictError):
        for _ in range(NUM_TRIES - 1):
            with contextlib.suppress(AwayError):
                write()
                return True
        write()
        return True
    return False


def _wait_until_free(bucket: Bucket) -> Version | None:
    """Returns the version of a lease that has no living owner, or None if absent."""
    owner, version, _ = _read_lease(bucket)
    # Clones of a virtual machine share their name, but not their processes.
    is_here = owner.get("boot") == _read_boot_id()
    has_exited = is_here and files.has_exited(str(owner.get("writer")))
    if not owner or has_exited:
        return version
    deadline = time.monotonic() + LEASE_SECONDS
    while time.monotonic() < deadline:
        time.sleep(RENEW_SECONDS / 5)
        owner, later, _ = _read_lease(bucket)
        if not owner:
            return later
        if later != version:
            raise make_in_use_error(bucket.url, owner)
    return version


def _read_boot_id() -> str:
    with contextlib.suppress(OSError):  # Only Linux has it.
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _read_lease(bucket: Bucket) -> tuple[dict[str, Any], Version | None, float]:
    """Returns the owner's record or `{}`, the version, and the store's time of it."""
    try:
        data, entry = bucket.read(RUN_LOCK)
    except MissingError:
        return {}, None, 0.0
    owner = {}
    with contextlib.suppress(ValueError, TypeError):
        owner = check_type(dict, parse_json(data))
    return owner, entry.version, entry.modified
