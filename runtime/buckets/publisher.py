"""Uploads a run's local copy in the background, so that training never waits for it.

Each process has a thread, and the threads go through rounds together. A round takes the
checkpoints that are on the disks at that moment, so a store that is slow or away misses
some steps and then gets the latest. It writes in this order:

1. the logs and other files, which then cover the checkpoints;
2. for each checkpoint, newest first, every process's shards, and last the manifest;
3. the deletion of old checkpoints, manifest first.
"""

import contextlib
import hashlib
import json
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from diamond.runtime.buckets.bucket import NUM_THREADS, Bucket, StoreError, Version
from diamond.runtime.buckets.lease import Lease, LeaseLostError
from diamond.runtime.failures import RunError, SetupError, format_reason
from diamond.runtime.processes import Peers
from diamond.runtime.storage import files
from diamond.runtime.storage.run_layout import MANIFEST_FILE, RUN_INFO_FILE
from diamond.runtime.system.background import map_in_background, run_in_background

ROUND_SECONDS = 1.0
# A log is sent whole, so between checkpoints a long one is sent less often.
LOG_SECONDS, LOG_BYTES_PER_SECOND = 10.0, 2**17
# How long a run that has ended waits for a store that is away.
PATIENCE_SECONDS = 600.0
LOST_FILE = ".lease-lost"  # Tells all who save to this copy to stop, and why.
CHECKPOINT = r"(?:student-\d+/)?checkpoints/(?:step-\d+|frozen-\w+)"
# What Diamond writes there. Other files in a checkpoint's folder are the user's.
_IN_CHECKPOINT = re.compile(rf"({CHECKPOINT})/({MANIFEST_FILE}|state/.+)")
_LOCAL_ONLY = re.compile(rf"{CHECKPOINT}/.*|.*(lock|{files.PARTIAL_SUFFIX})|\..*")
_OF_ANY_RANK = re.compile(r"(student-\d+/)?(blocks|profile)/.*")
# Diamond deletes no other files, so their absence from the copy is an accident.
_REPLACEABLE = re.compile(r"(student-\d+/)?imported/.*")


class Publisher:
    """Keeps a bucket up to date with `folder`, which must now be equal to it.

    Args:
        folder: This process's copy of the run.
        scratch: Another directory on the same disk.
        bucket: Where the run belongs.
        lease: The right to write there.
        peers: A channel of its own to the other processes' publishers.
        note: Is told when the store goes away and comes back.
    """

    def __init__(
        self,
        folder: Path,
        scratch: Path,
        bucket: Bucket,
        lease: Lease,
        peers: Peers,
        note: Callable[[str], None],
    ) -> None:
        self._folder, self._bucket, self._lease = folder, bucket, lease
        self._peers, self._note, self._scratch = peers, note, scratch
        self._versions: dict[str, Version] = {}
        self._sent_checkpoints = self._list_checkpoints()
        self._sent_files = self._list_files()
        self._logs_due = time.monotonic() + ROUND_SECONDS
        self._num_begun = self._last_complete = 0
        self._is_closing = self._is_cancelled = self._has_leftovers = False
        self._failing_since: float | None = None
        self._wake = threading.Event()
        self._thread = run_in_background(self._run)

    def wait(self) -> None:
        """Blocks until the bucket has the checkpoints that all ranks have saved."""
        wanted = self._num_begun + 1
        while self._last_complete < wanted and not self._thread.done():
            if self._count_failing_seconds() > PATIENCE_SECONDS:
                raise RunError(
                    f"{self._bucket.url} lacks a checkpoint that the run needs, and "
                    "cannot be written: run the same command when the store is back"
                )
            time.sleep(0.05)
        if self._thread.done():
            self._thread.result()

    def close(self) -> None:
        """Sends everything and ends all ranks' threads, or raises `RunError`."""
        self._is_closing = True
        self._wake.set()
        while self._failing_since is None and not self._thread.done():
            time.sleep(0.01)
        if not self._thread.done():
            self._note(
                f"waiting for the store for up to {PATIENCE_SECONDS / 60:.0f} minutes; "
                f"to exit now would lose what {self._bucket.url} lacks"
            )
        self._thread.result()

    def cancel(self) -> None:
        """Has the thread write nothing more, without waiting for it."""
        self._is_cancelled = True

    def _count_failing_seconds(self) -> float:
        since = self._failing_since
        return 0.0 if since is None else time.monotonic() - since

    def _run(self) -> None:
        while not self._is_cancelled:
            self._num_begun += 1
            waited = self._count_failing_seconds()
            wishes = self._peers.all_gather([self._is_closing, waited])
            is_closing = any(closes for closes, _ in wishes)
            try:
                is_complete = self._publish(is_closing)
            except LeaseLostError as error:
                self._folder.mkdir(parents=True, exist_ok=True)
                files.write_atomic(self._folder, LOST_FILE, str(error).encode())
                self._note(f"warning: {error}")
                raise
            except StoreError as error:
                if is_closing and wishes[0][1] > PATIENCE_SECONDS:
                    raise
                if self._failing_since is None:
                    self._failing_since = time.monotonic()
                    self._note(f"warning: {error}; saving on this disk meanwhile")
            else:
                if self._failing_since is not None:
                    self._note(f"{self._bucket.url} is up to date again")
                self._failing_since = None
                if is_complete:
                    self._last_complete = self._num_begun
                if is_closing:
                    return
            self._wake.wait(ROUND_SECONDS)
            self._wake.clear()

    def _publish(self, is_closing: bool) -> bool:
        """Does one round. Returns whether the bucket has rank 0's checkpoints."""
        with contextlib.ExitStack() as stack:
            with self._together():
                self._check_copy()
                pins = Path(
                    stack.enter_context(tempfile.TemporaryDirectory(dir=self._scratch))
                )
                own = self._pin_checkpoints(pins)
            by_rank = self._peers.all_gather([own, self._sent_checkpoints])
            wanted, sent = by_rank[0]
            # Ranks see a save end at different moments.
            ready = [
                x for x in wanted if all(r.get(x) == wanted[x] for r, _ in by_rank)
            ]
            # A grace period may end after the first. Steps need their frozen weights.
            new = sorted((x for x in ready if sent.get(x) != wanted[x]), reverse=True)
            new.sort(key=lambda x: (Path(x).parent, "frozen-" not in x))
            with self._together():
                if new or is_closing or time.monotonic() > self._logs_due:
                    self._send_files()
            for name in new:
                with self._together():
                    self._send(pins, _list_below(pins, pins / name / "state"))
                with self._together():
                    if self._peers.rank == 0:
                        self._commit(pins, name)
                self._sent_checkpoints = self._sent_checkpoints | {name: wanted[name]}
                self._has_leftovers = True
        is_complete = len(ready) == len(wanted)
        if is_complete and (self._has_leftovers or sent != wanted):
            with self._together():
                if self._peers.rank == 0:
                    self._delete_all_but(set(wanted))
            self._sent_checkpoints, self._has_leftovers = dict(wanted), False
        return is_complete

    @contextlib.contextmanager
    def _together(self) -> Iterator[None]:
        """Waits for all ranks after the block, and raises on all if one has failed."""
        failure = None
        try:
            yield
        except (SetupError, LeaseLostError) as error:  # A login may fail only now.
            failure = isinstance(error, LeaseLostError), str(error)
        except OSError as error:
            failure = False, f"{self._bucket.url} was not sent: {format_reason(error)}"
        if failures := list(filter(None, self._peers.all_gather(failure))):
            is_lost, message = max(failures)
            raise (LeaseLostError if is_lost else StoreError)(message)

    def _check_copy(self) -> None:
        """Keeps a cleared cache from looking like a run that has deleted its files."""
        is_there = (self._folder / RUN_INFO_FILE).exists()
        if RUN_INFO_FILE in self._sent_files and not is_there:
            raise LeaseLostError(
                f"this host's copy of {self._bucket.url} was deleted from its cache, "
                "so the run saves nothing more; the same command resumes it"
            )

    def _list_checkpoints(self) -> dict[str, str]:
        """Returns the digest of each complete checkpoint's manifest, by its folder."""
        digests = {}
        for run in (self._folder, *self._folder.glob("student-*")):
            for path in run.glob(f"checkpoints/*/{MANIFEST_FILE}"):
                name = path.parent.relative_to(self._folder).as_posix()
                with contextlib.suppress(FileNotFoundError):
                    if re.fullmatch(CHECKPOINT, name):
                        digests[name] = hashlib.sha256(path.read_bytes()).hexdigest()
        return digests

    def _pin_checkpoints(self, pins: Path) -> dict[str, str]:
        """Lists the checkpoints, and links new ones so that they outlive rotation."""
        while True:
            digests, failure = self._list_checkpoints(), None
            for name, digest in digests.items():
                if self._sent_checkpoints.get(name) != digest:
                    shutil.rmtree(pins / name, ignore_errors=True)
                    try:
                        source = self._folder / name
                        shutil.copytree(source, pins / name, copy_function=os.link)
                    except OSError as error:
                        failure = error
            # A deletion begins with the manifest, so then no file has been missed.
            if self._list_checkpoints() == digests:
                if failure:
                    raise failure
                return digests

    def _list_files(self) -> dict[str, tuple[int, int, int]]:
        """Returns size, time and inode of what this rank sends besides checkpoints."""
        stamps = {}
        for name in _list_below(self._folder, self._folder):
            is_own = self._peers.rank == 0 or _OF_ANY_RANK.fullmatch(name)
            if is_own and not _LOCAL_ONLY.fullmatch(name):
                with contextlib.suppress(FileNotFoundError):
                    status = (self._folder / name).stat()
                    stamps[name] = status.st_size, status.st_mtime_ns, status.st_ino
        return stamps

    def _send_files(self) -> None:
        stamps, sent = self._list_files(), self._sent_files
        self._check_copy()  # It may have gone since the round began.
        changed = [name for name in stamps if stamps[name] != sent.get(name)]
        self._lease.confirm()
        # It marks the prefix as a run, without which nothing else is read.
        self._send(self._folder, [x for x in changed if x == RUN_INFO_FILE])
        self._send(self._folder, [x for x in changed if x != RUN_INFO_FILE])
        gone = sent.keys() - stamps.keys()
        self._lease.delete(list(filter(_REPLACEABLE.fullmatch, gone)))
        seconds = sum(stamps[name][0] for name in changed) / LOG_BYTES_PER_SECOND
        self._sent_files = stamps
        self._logs_due = time.monotonic() + max(LOG_SECONDS, seconds)

    def _send(self, root: Path, names: list[str]) -> None:
        def send(name: str) -> None:
            if self._is_cancelled:
                raise RunError(f"writing {self._bucket.url} was cancelled")
            data = (root / name).read_bytes()
            version = self._lease.write(name, data, self._versions.get(name))
            if root == self._folder:  # Only these are written again.
                self._versions[name] = version

        map_in_background(send, names, NUM_THREADS)

    def _commit(self, pins: Path, name: str) -> None:
        """Writes a manifest, once no shard of an interrupted attempt is beside it."""
        manifest = f"{name}/{MANIFEST_FILE}"
        records = json.loads((pins / manifest).read_bytes())["files"]
        shards = {f"{name}/{record['path']}" for record in records}
        present = self._bucket.list_all(f"{name}/state")
        self._lease.delete(sorted(present.keys() - shards))
        self._lease.confirm()
        self._send(pins, [manifest])

    def _delete_all_but(self, kept: set[str]) -> None:
        manifests, shards = [], []
        for match in map(_IN_CHECKPOINT.fullmatch, self._bucket.list_all()):
            if match is None or match[1] in kept:
                continue
            folder = Path(match[1])
            if match[2] == MANIFEST_FILE:
                manifests.append(match[0])
            # A successor may write a later step, so such shards wait to be overtaken.
            elif any(x > folder and x.parent == folder.parent for x in map(Path, kept)):
                shards.append(match[0])
        self._check_copy()
        self._lease.delete(manifests)
        self._lease.delete(shards)


def _list_below(root: Path, directory: Path) -> list[str]:
    """Returns the files below a directory that may be changing, relative to `root`."""
    return [
        Path(parent, name).relative_to(root).as_posix()
        for parent, _, names in os.walk(directory)
        for name in names
    ]
