"""Gives one run at a time the right to write to a bucket, which has no locks.

That right is a *lease*: the object `run.lock`, which is changed only by writes that the
store refuses unless the object still has the expected version. The owner rewrites it
every few seconds. Another process takes it over once it has watched it stay the same
for `LEASE_SECONDS`, so no two clocks are compared. The old owner may only have been
frozen, and wake up later. `Lease.write` explains why it then overwrites nothing.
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

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.lock import LEASE_SECONDS, RUN_LOCK, make_in_use_error
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.extensions.buckets.bucket import NUM_TRIES, Bucket, Version
from diamond.runtime.extensions.buckets.errors import (
    NO_CONDITIONS,
    AwayError,
    ConflictError,
    MissingError,
)
from diamond.runtime.failures import RunError, SetupError

# The owner rewrites the lease this often. Google allows only one write a second to an
# object.
RENEW_SECONDS = 5.0
# A confirmation that has taken this long is not trusted. A takeover needs longer,
# namely `LEASE_SECONDS` after a renewal that was at most `RENEW_SECONDS` old.
FRESH_SECONDS = 20.0


class LeaseLostError(RunError):
    """The run must stop writing to its bucket.

    Either another run has taken over the lease, or someone has deleted this run's local
    copy. In the second case, further uploads would treat the missing checkpoints as
    deleted, and remove them from the bucket too.
    """


class Lease:
    """Lets a run write to a bucket for as long as `run.lock` names `writer`.

    `writer` is an ID that all processes of the run share, so each of them may write,
    although only process 0 renews the lease.
    """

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

        A write is conditional on the object's version. That is either `replaces`, which
        this run wrote itself, or a version that this run read before it last confirmed
        the lease. Both date from before any takeover. If a successor has written the
        object since, the store therefore refuses the write, and the next confirmation
        raises `LeaseLostError`. That holds however long this process is frozen in
        between.
        """
        for _ in range(NUM_TRIES - 1):
            # obstore, the library that makes the requests, does not repeat a
            # conditional write that was cut off, so this loop does. The write may have
            # succeeded all the same, so the object's version is read again first.
            with contextlib.suppress(ConflictError, AwayError):
                return self._bucket.write(name, data, replaces)
            entry = self._bucket.find(name)
            replaces = entry.version if entry else None
            self.confirm()
        return self._bucket.write(name, data, replaces)

    def delete(self, names: list[str]) -> None:
        """Deletes objects, and confirms the lease anew right before each request.

        obstore cannot make a deletion conditional on a version. On S3 that would not be
        enough either: the version is a digest of the contents, and a successor that
        repeats the same steps writes the same bytes. So a deletion can still hit a
        successor's object of the same name, but only if this one request is held up for
        a whole takeover after the last look at the clock.
        """
        self._bucket.delete(names, self._confirm_freshly)

    def _confirm_freshly(self) -> None:
        """Confirms the lease, by an answer that is too recent to predate a takeover."""
        for _ in range(NUM_TRIES):
            # The monotonic clock stands still while the host is suspended, and the
            # other one can be set back, so both are read.
            monotonic, wall = time.monotonic(), time.time()
            self.confirm()
            if max(time.monotonic() - monotonic, time.time() - wall) < FRESH_SECONDS:
                return
        raise AwayError(f"{self._bucket.url} cannot be cleaned up: it answers too late")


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
        # S3's version is a digest of the contents. A random nonce makes each renewal a
        # new version, by which others see that the owner is alive.
        record = owner | {"writer": writer, "nonce": os.urandom(8).hex()}
        bucket.write(RUN_LOCK, json.dumps(record).encode(), replaces)

    def renew() -> None:
        while not finished.wait(RENEW_SECONDS):
            # A renewal may fail for a while, as in an outage of the login service, and
            # is then tried again.
            with contextlib.suppress(SetupError):
                write(lease.confirm())
        bucket.write(RUN_LOCK, b"", lease.confirm())

    for _ in range(NUM_TRIES):
        # The write's outcome does not tell who has the lease, so the lease is read
        # again. Even a refused write may have won: if the store's answer was lost, the
        # repeated request conflicts with its own first attempt.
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
        # Some stores ignore conditions, and could not keep two runs apart. Two writes
        # with false conditions test for that. If either succeeds, the store is refused.
        made_up: Version = {"e_tag": f'"{0:032}"', "version": "1"}
        for wrong_version in (None, made_up):
            if _try_write(functools.partial(write, wrong_version)):
                raise SetupError(f"{bucket.url} cannot be used: {NO_CONDITIONS}")
        # No such object exists. The request only reveals now, and not hours into the
        # run, if the credentials do not allow deleting.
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
    # If the owner was a process of this host and has exited, there is no need to wait.
    # Clones of a virtual machine share their hostname but not their processes, so the
    # host is also identified by its boot ID.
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
    """Returns the owner's record or `{}`, the lease's version, and its write time."""
    try:
        data, entry = bucket.read(RUN_LOCK)
    except MissingError:
        return {}, None, 0.0
    owner = {}
    with contextlib.suppress(ValueError, TypeError):
        owner = check_type(dict, parse_json(data))
    return owner, entry.version, entry.modified
