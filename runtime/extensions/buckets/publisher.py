"""Uploads a run's local copy in the background, so that training never waits for it.

Each process has an upload thread, and the threads go through *rounds* of uploads
together. These are unrelated to the rounds of training. A round takes the checkpoints
that are on the disks at that moment, so a store that is slow or unreachable misses some
checkpoints and then gets the latest. A round writes in this order:

1. the logs and other files, so that no checkpoint is newer than the logs;
2. a mark beside each new checkpoint, which explains any remains of its upload;
3. for each of them, newest first, every process's *shards*, the files with its
   arrays, and last the *manifest*, which lists the shards and marks it complete;
4. the deletion of old checkpoints, which are marked too, manifest first and marks last;
5. when the run ends, the merging of each log's pieces into one object, if they fit.
"""

import contextlib
import math
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Container, Iterator
from pathlib import Path

from diamond.runtime.base.processes import Peers
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.run_layout import (
    MAX_TO_KEEP,
    RUN_INFO_FILE,
    RunDirectory,
    format_step_name,
)
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.extensions.buckets.errors import AwayError, OutageError, StoreError
from diamond.runtime.extensions.buckets.lease import LeaseLostError
from diamond.runtime.extensions.buckets.unsent import (
    PINS_FOLDER,
    Record,
    name_store,
    write_record,
)
from diamond.runtime.extensions.buckets.uploader import (
    Uploader,
    list_below,
    list_checkpoints,
    list_files,
    order_checkpoints,
)
from diamond.runtime.failures import (
    RunError,
    SetupError,
    UnavailableError,
    format_reason,
)

ROUND_SECONDS = 1.0
LOG_SECONDS = 10.0  # Between two checkpoints, the logs are sent this often.
# A run that has ended waits this long for a store that cannot be reached.
PATIENCE_SECONDS = 600.0
# If the last upload takes longer than this, the user is told what the run waits for.
SILENT_SECONDS = 3.0
# This file tells all processes that save to this copy to stop, and why.
LOST_FILE = ".lease-lost"
# A file outside the checkpoints normally stays in the bucket even if it vanishes from
# the copy, since that would be an accident. The files of an imported model are the
# exception: a run may remove those itself, so they are deleted from the bucket too.
_REPLACEABLE = re.compile(r"(student-\d+/)?imported/.*")
# These files have checksums of the training data.
_CHECKSUMS = re.compile(r"(student-\d+/)?blocks/.*")
# Files of checksums up to this size are sent without delay (see `_send_files`).
SMALL_BYTES = 2**16
_FAILURES = (AwayError, StoreError, LeaseLostError)  # The gravest comes last.


class Publisher:
    """Keeps a bucket up to date with `folder`, which must now be equal to it.

    Args:
        folder: This process's copy of the run.
        uploader: The object that writes to the bucket.
        peers: A channel to the other processes' publishers, which training does not
            use.
        note: Receives a message when the store fails, and when it works again.
    """

    def __init__(
        self,
        folder: Path,
        uploader: Uploader,
        peers: Peers,
        note: Callable[[str], None],
    ) -> None:
        self._folder, self._uploader = folder, uploader
        self._bucket, self._lease = uploader.bucket, uploader.lease
        self._peers, self._note = peers, note
        self._sent_files = list_files(folder, peers.rank)
        self._mirrored = {x: stamp for x, (*stamp, _) in self._sent_files.items()}
        self._attempted: list[tuple[str, str]] = []
        self._record_sent(list_checkpoints(folder))
        # A kill may have come before the marks of these were deleted.
        self._inherited = list(self._sent_checkpoints)
        self._logs_due = time.monotonic() + ROUND_SECONDS
        self._num_begun = self._last_complete = self._shard_bytes = 0
        self._is_closing = self._has_leftovers = self._is_away = False
        self._failing_since: float | None = None
        self._wake = threading.Event()
        self._thread = run_in_background(self._run)

    def wait(self) -> None:
        """Blocks until the bucket has the checkpoints that all processes have saved."""
        wanted = self._num_begun + 1
        while self._last_complete < wanted and not self._thread.done():
            if self._count_failing_seconds() > PATIENCE_SECONDS:
                raise (OutageError if self._is_away else RunError)(
                    f"{self._bucket.url} lacks a checkpoint that the run needs, and "
                    "cannot be written: run the same command when the store is back"
                )
            time.sleep(0.05)
        if self._thread.done():
            self._thread.result()

    def close(self) -> None:
        """Sends everything and ends all processes' threads, or raises if it cannot."""
        self._is_closing = True
        self._wake.set()
        url, due = self._bucket.url, time.monotonic() + SILENT_SECONDS
        way_out = "if you stop now, the same command sends it later from this host"
        # A store that has stalled fails only after minutes. The wait would look like a
        # hang, so a note explains it.
        while self._failing_since is None and not self._thread.done():
            if time.monotonic() >= due:
                self._note(f"sending the rest of the run to {url}; {way_out}")
                due = math.inf
            time.sleep(0.01)
        if not self._thread.done():
            self._note(
                f"waiting for the store for up to {PATIENCE_SECONDS / 60:.0f} minutes; "
                f"what {url} lacks is only on this host's disk; {way_out}"
            )
        self._thread.result()

    def cancel(self) -> None:
        """Has the thread write nothing more, without waiting for it."""
        self._uploader.is_cancelled = True

    def _count_failing_seconds(self) -> float:
        since = self._failing_since
        return 0.0 if since is None else time.monotonic() - since

    def _run(self) -> None:
        """Repeats rounds of uploads, until the publisher is closed or cancelled."""
        while not self._uploader.is_cancelled:
            self._num_begun += 1
            waited = self._count_failing_seconds()
            wishes = self._peers.all_gather([self._is_closing, waited])
            is_closing = any(closes for closes, _ in wishes)
            try:
                is_complete = self._publish(is_closing)
            except LeaseLostError as error:
                # The copy may have been moved away after the cancellation, which is no
                # error.
                if self._uploader.is_cancelled:
                    return
                self._mark_lost(str(error))
                self._note(as_warning(error))
                raise
            except StoreError as error:
                self._is_away = isinstance(error, AwayError)
                if is_closing and wishes[0][1] > PATIENCE_SECONDS:
                    raise
                if self._failing_since is None:
                    self._failing_since = time.monotonic()
                    self._note(as_warning(f"{error}; saving on this disk meanwhile"))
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

    def _mark_lost(self, reason: str) -> None:
        """Leaves `LOST_FILE` in the copy, which someone may be deleting right now."""
        while True:
            with contextlib.suppress(FileNotFoundError):
                self._folder.mkdir(parents=True, exist_ok=True)
                return files.write_atomic(self._folder, LOST_FILE, reason.encode())

    def _publish(self, is_closing: bool) -> bool:
        """Does one round of uploads.

        The result says whether the bucket now has every checkpoint that process 0 has.
        """
        pins = self._folder / PINS_FOLDER
        with contextlib.ExitStack() as stack:
            stack.callback(shutil.rmtree, pins, ignore_errors=True)
            with self._together():
                self._check_copy()
                own = self._pin_checkpoints(pins)
            by_rank = self._peers.all_gather([own, self._sent_checkpoints])
            wanted, sent = by_rank[0]
            # The processes finish a save at different moments, so a checkpoint is sent
            # only once all of them have it.
            ready = [
                x for x in wanted if all(r.get(x) == wanted[x] for r, _ in by_rank)
            ]
            new = order_checkpoints(x for x in ready if sent.get(x) != wanted[x])
            with self._together():
                for name in new:
                    shards = list_below(pins, pins / name)
                    self._shard_bytes += sum((pins / x).stat().st_size for x in shards)
                if new or is_closing or time.monotonic() > self._logs_due:
                    self._send_files(is_closing)
                if self._peers.rank == 0:
                    self._uploader.unmark(self._inherited)
                    self._inherited = []
                    self._uploader.mark(new)
            for name in new:
                with self._together():
                    self._uploader.send_shards(pins, name)
                    self._attempted.append((name, wanted[name]))
                    self._record_sent(self._sent_checkpoints)
                with self._together():
                    if self._peers.rank == 0:
                        self._uploader.commit(pins, name)
                self._has_leftovers = True
                with self._together():
                    self._record_sent(self._sent_checkpoints | {name: wanted[name]})
        is_complete = len(ready) == len(wanted)
        if is_complete and (self._has_leftovers or sent != wanted):
            with self._together():
                self._check_copy()
                if self._peers.rank == 0:
                    self._uploader.delete_checkpoints(sent | wanted, set(wanted))
            self._has_leftovers, self._attempted = False, []
            with self._together():
                self._record_sent(wanted)
        if is_complete and new:
            with self._together():
                self._evict_archived(wanted)
        if is_closing:  # This comes last, so that no checkpoint waits for it.
            with self._together():
                if self._peers.rank == 0:
                    self._uploader.merge_logs(self._folder)
        return is_complete

    def _evict_archived(self, sent: Container[str]) -> None:
        """Frees the disk of the shards of old checkpoints that are kept for good.

        They would otherwise fill it in a long run. Their manifests stay, which keeps
        them in the bucket, and a reader fetches the shards again.
        """
        run = RunDirectory(self._folder)
        for step in run.list_saved_steps()[:-MAX_TO_KEEP]:
            name = f"checkpoints/{format_step_name(step)}"
            shards = self._folder / name / "state"
            if name in sent and presence.exists(shards) and run.is_archived(step):
                shutil.rmtree(shards, ignore_errors=True)

    def _record_sent(self, checkpoints: dict[str, str]) -> None:
        """Notes which checkpoints the bucket has, in a file that outlasts a kill."""
        self._sent_checkpoints, peers = checkpoints, self._peers
        record = Record(
            store=name_store(self._bucket),
            writer=self._lease.writer,
            rank=peers.rank,
            num_processes=peers.num_processes,
            sent=checkpoints,
            attempted=self._attempted,
            mirrored=self._mirrored,
        )
        write_record(self._folder, record)

    @contextlib.contextmanager
    def _together(self) -> Iterator[None]:
        """Waits for all processes after the block, and raises on all if one failed."""
        failure = None
        try:
            yield
        except UnavailableError as error:
            failure = _FAILURES.index(AwayError), str(error)
        except SetupError as error:  # A login may fail only now.
            failure = _FAILURES.index(StoreError), str(error)
        except LeaseLostError as error:
            failure = _FAILURES.index(LeaseLostError), str(error)
        except OSError as error:
            message = f"{self._bucket.url} was not sent: {format_reason(error)}"
            failure = _FAILURES.index(StoreError), message
        if failures := list(filter(None, self._peers.all_gather(failure))):
            kind, message = max(failures)
            raise _FAILURES[kind](message)

    def _check_copy(self) -> None:
        """Raises `LeaseLostError` if the copy was deleted, as with a cleared cache.

        Otherwise, the missing files would be deleted from the bucket too.
        """
        is_there = presence.exists(self._folder / RUN_INFO_FILE)
        if not presence.exists(self._folder) or (
            RUN_INFO_FILE in self._sent_files and not is_there
        ):
            # A run that takes over on this host also removes the copy. The lease is
            # checked first, so that the error names the right cause.
            self._lease.confirm()
            raise LeaseLostError(
                f"this host's copy of {self._bucket.url} was deleted from its cache, "
                "so the run saves nothing more; the same command resumes it"
            )

    def _pin_checkpoints(self, pins: Path) -> dict[str, str]:
        """Lists the checkpoints, and hard-links the unsent ones into the folder `pins`.

        The links keep their files during the upload, even if training deletes the
        checkpoints to make room for newer ones.
        """
        while True:
            digests, failure = list_checkpoints(self._folder), None
            for name, digest in digests.items():
                if self._sent_checkpoints.get(name) != digest:
                    shutil.rmtree(pins / name, ignore_errors=True)
                    try:
                        source = self._folder / name
                        shutil.copytree(source, pins / name, copy_function=os.link)
                    except OSError as error:
                        failure = error
            # Deleting a checkpoint begins with its manifest. If the same manifests are
            # still there, no file was deleted while the links were made.
            if list_checkpoints(self._folder) == digests:
                if failure:
                    raise failure
                return digests

    def _send_files(self, is_closing: bool) -> None:
        """Sends the logs and the other files that have changed."""
        stamps, sent = list_files(self._folder, self._peers.rank), self._sent_files
        # The copy may have been deleted since the round began.
        self._check_copy()
        changed = {name: x for name, x in stamps.items() if x != sent.get(name)}
        # A run records checksums of the data that it has read. For a terabyte of data
        # they take 64 MiB, and any change means sending their files whole. They are
        # held back until as many bytes of checkpoints have been queued since they were
        # last sent, so they at most double the traffic.
        checksums = list(filter(_CHECKSUMS.fullmatch, changed))
        size = sum(changed[name][0] for name in checksums)
        if size > max(SMALL_BYTES, self._shard_bytes) and not is_closing:
            changed = {name: x for name, x in changed.items() if name not in checksums}
        elif checksums:
            self._shard_bytes = 0
        self._uploader.send_files(self._folder, list(changed))
        gone = sent.keys() - stamps.keys()
        self._lease.delete(list(filter(_REPLACEABLE.fullmatch, gone)))
        self._sent_files = {k: v for k, v in (sent | changed).items() if k not in gone}
        self._logs_due = time.monotonic() + LOG_SECONDS
