"""Sends the files, logs and checkpoints of a local copy, and deletes old checkpoints.

Its callers choose in which order these are sent. `publisher.py` does so for a run that
trains, and `unsent.py` for the copy of one that was killed.
"""

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.log_pieces import to_log_name
from diamond.runtime.base.storage.run_layout import (
    MANIFEST_FILE,
    RUN_INFO_FILE,
    locate_mark,
)
from diamond.runtime.base.system.background import map_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.extensions.buckets.bucket import (
    NUM_THREADS,
    Bucket,
    Entry,
    Version,
)
from diamond.runtime.extensions.buckets.errors import ObjectNameError
from diamond.runtime.extensions.buckets.lease import Lease
from diamond.runtime.extensions.buckets.logs import LOG, LogSender
from diamond.runtime.failures import RunError

CHECKPOINT = r"(?:student-\d+/)?checkpoints/(?:step-\d+|frozen-\w+)"
_LOCAL_ONLY = re.compile(rf"{CHECKPOINT}/.*|.*(lock|{files.PARTIAL_SUFFIX})|\..*")
_OF_ANY_RANK = re.compile(r"(student-\d+/)?(blocks|profile)/.*")
# A stamp is a file's size, its time of modification and its inode.
Stamp = tuple[int, int, int]


class Uploader:
    """Writes to a bucket under a lease. Methods raise `StoreError` and `OSError`.

    Args:
        folder: This process's copy, which must now be equal to the bucket.
        index: The bucket's objects from which that copy was made, by name.
        bucket: The bucket to which the run belongs.
        lease: The right to write there.
        note: Receives a warning if an old checkpoint cannot be deleted.

    Attributes:
        is_cancelled: Once set, nothing more is written.
    """

    def __init__(
        self,
        folder: Path,
        index: Mapping[str, Entry],
        bucket: Bucket,
        lease: Lease,
        note: Callable[[str], None],
    ) -> None:
        self.bucket, self.lease, self.is_cancelled = bucket, lease, False
        self._note = note
        self._versions: dict[str, Version] = {}
        self._digests: dict[str, bytes] = {}
        self._undeletable: set[str] = set()
        self._logs: dict[str, LogSender] = {}
        for log in filter(LOG.fullmatch, index):
            sizes = {k: v.size for k, v in index.items() if to_log_name(k) == log}
            self._logs[log] = LogSender(folder, log, sizes)

    def send_files(self, folder: Path, names: list[str]) -> None:
        """Sends files that belong to no checkpoint. Of a log, it sends what is new."""

        def send(name: str) -> None:
            if LOG.fullmatch(name):
                log = self._logs.setdefault(name, LogSender(folder, name, {}))
                log.send(folder, self._replace, self._delete)
                return
            # A run rewrites some files at each save, whether they have changed or not,
            # so a file is sent only if its digest is new.
            data = (folder / name).read_bytes()
            digest = hashlib.sha256(data).digest()
            if self._digests.pop(name, None) != digest:
                self._replace(name, data)
            self._digests[name] = digest

        self.lease.confirm()
        # This file goes first, since a reader recognizes a run by it.
        if RUN_INFO_FILE in names:
            send(RUN_INFO_FILE)
        map_in_background(send, [x for x in names if x != RUN_INFO_FILE], NUM_THREADS)

    def merge_logs(self, folder: Path) -> None:
        """Merges each log that is small enough into one object, for other tools."""
        for name, log in self._logs.items():
            if presence.exists(folder / name):
                log.send(folder, self._replace, self._delete, merges_all=True)

    def mark(self, checkpoints: list[str]) -> None:
        """Records that checkpoints are about to be sent or deleted.

        Without its mark, what a kill leaves of one would look like a checkpoint that
        has lost its manifest, which the next start sets aside with a warning.
        """
        if checkpoints:  # A new object has no version that would stop a former owner.
            self.lease.confirm()
        for name in checkpoints:
            self._write(name_mark(name), b"")

    def unmark(self, complete: Collection[str]) -> None:
        """Deletes the marks of whole checkpoints, which would hide a lost manifest."""
        for parent in sorted({Path(name).parent for name in complete}):
            marked = _list_marked(self.bucket.list_folder(str(parent))[0])
            self._delete([name_mark(x) for x in sorted(marked) if x in complete])

    def send_shards(self, folder: Path, checkpoint: str) -> None:
        """Sends those of a checkpoint's shards that are in `folder`."""
        names = list_below(folder, folder / checkpoint / "state")
        map_in_background(
            lambda x: self._write(x, (folder / x).read_bytes()), names, NUM_THREADS
        )

    def commit(self, folder: Path, checkpoint: str) -> None:
        """Uploads a checkpoint's manifest, the list of files that marks it complete.

        Shards that an interrupted upload has left, and that the manifest does not list,
        are deleted first.
        """
        manifest = f"{checkpoint}/{MANIFEST_FILE}"
        data = (folder / manifest).read_bytes()
        shards = {f"{checkpoint}/{x['path']}" for x in json.loads(data)["files"]}
        present = self.bucket.list_all(f"{checkpoint}/state")
        self._delete(sorted(present.keys() - shards))
        self.lease.confirm()
        self._write(manifest, data)

    def delete_checkpoints(self, known: Iterable[str], kept: set[str]) -> None:
        """Deletes the bucket's checkpoints, except for those in `kept`.

        The run and each student model of a distillation have their own folder of
        checkpoints. Such a folder is searched only if `known` names a checkpoint in it.
        Only manifests and shards are deleted, since any other files there are the
        user's.
        """
        manifests: list[str] = []
        shards: list[str] = []
        unmarked: list[str] = []
        marks: list[str] = []  # These explain nothing once the deletions are done.
        for parent in sorted({Path(name).parent for name in known}):
            newest = max((x for x in kept if Path(x).parent == parent), default="")
            entries, folders = self.bucket.list_folder(str(parent))
            marked = _list_marked(entries)
            found = {x for x in folders if re.fullmatch(CHECKPOINT, x)}
            for name in sorted((found - kept) | marked):
                manifest = f"{name}/{MANIFEST_FILE}"
                is_whole = self.bucket.find(manifest) is not None
                if name in kept:
                    if is_whole:
                        marks.append(name_mark(name))
                    continue
                if is_whole:
                    manifests.append(manifest)
                own = self._list_shards(name)
                if name not in marked and (is_whole or own):
                    unmarked.append(name)
                # Shards of a step after the newest kept one are left alone, since a run
                # that has taken over the lease may be writing them.
                if name < newest and own is not None:
                    shards += own
                    if name in marked or name in unmarked:
                        marks.append(name_mark(name))
        self.mark(unmarked)
        # The manifests go first, so that no reader finds a checkpoint without shards.
        self._delete(manifests)
        self._delete(shards)
        self._delete(marks)

    def _list_shards(self, checkpoint: str) -> list[str] | None:
        """Returns a checkpoint's shards, or None with one warning if listing fails."""
        if checkpoint not in self._undeletable:
            try:
                return list(self.bucket.list_all(f"{checkpoint}/state"))
            except ObjectNameError as error:
                self._undeletable.add(checkpoint)
                self._note(as_warning(error))
        return None

    def _write(self, name: str, data: bytes) -> Version:
        self._check_not_cancelled()
        return self.lease.write(name, data, self._versions.get(name))

    def _replace(self, name: str, data: bytes) -> None:
        """Writes an object, and remembers its version for the next write."""
        self._versions[name] = self._write(name, data)

    def _delete(self, names: list[str]) -> None:
        self._check_not_cancelled()
        self.lease.delete(names)
        for name in names:
            self._versions.pop(name, None)

    def _check_not_cancelled(self) -> None:
        if self.is_cancelled:
            raise RunError(f"writing {self.bucket.url} was cancelled")


def name_mark(checkpoint: str) -> str:
    """Returns the object that says that a checkpoint is being sent or deleted."""
    return locate_mark(Path(checkpoint)).as_posix()


def _list_marked(objects: Iterable[str]) -> set[str]:
    """Returns the checkpoints whose marks are among some objects."""
    marks = (x for x in objects if x.endswith(files.PARTIAL_SUFFIX))
    names = (x.removesuffix(files.PARTIAL_SUFFIX).replace("/.", "/") for x in marks)
    return {name for name in names if re.fullmatch(CHECKPOINT, name)}


def list_checkpoints(folder: Path) -> dict[str, str]:
    """Returns the digest of each complete checkpoint's manifest, by its folder."""
    digests = {}
    for run in (folder, *presence.glob(folder, "student-*")):
        for path in presence.glob(run, f"checkpoints/*/{MANIFEST_FILE}"):
            name = path.parent.relative_to(folder).as_posix()
            with contextlib.suppress(FileNotFoundError):
                if re.fullmatch(CHECKPOINT, name):
                    digests[name] = hashlib.sha256(path.read_bytes()).hexdigest()
    return digests


def order_checkpoints(names: Iterable[str]) -> list[str]:
    """Sorts checkpoints for upload, with the newest step before older ones.

    A scheduler that stops the run may leave time to upload only one step. Frozen
    weights are saved once, apart from the steps, and come first since each step needs
    them.
    """
    newest_first = sorted(names, reverse=True)
    return sorted(newest_first, key=lambda x: (Path(x).parent, "frozen-" not in x))


def list_files(folder: Path, rank: int) -> dict[str, Stamp]:
    """Returns the files outside checkpoints that the process `rank` uploads."""
    stamps = {}
    for name in list_below(folder, folder):
        is_own = rank == 0 or _OF_ANY_RANK.fullmatch(name)
        if is_own and not _LOCAL_ONLY.fullmatch(name):
            with contextlib.suppress(FileNotFoundError):
                status = (folder / name).stat()
                stamps[name] = status.st_size, status.st_mtime_ns, status.st_ino
    return stamps


def list_below(root: Path, directory: Path) -> list[str]:
    """Returns the files below a directory, as paths relative to `root`.

    It is no error if files are added or deleted meanwhile.
    """

    def raise_unless_deleted(error: OSError) -> None:
        # A checkpoint would otherwise get its manifest without some of its shards.
        if not isinstance(error, FileNotFoundError | NotADirectoryError):
            raise error

    return [
        Path(parent, name).relative_to(root).as_posix()
        for parent, _, names in os.walk(directory, onerror=raise_unless_deleted)
        for name in names
    ]
