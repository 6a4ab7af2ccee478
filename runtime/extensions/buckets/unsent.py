"""Deletes unused local copies of runs, but never the only copy of a checkpoint.

A run in a bucket trains in a copy on the local disk. If it is killed, or ends while the
store is unreachable, that copy may have checkpoints that the bucket lacks. A record in
each copy says which ones the bucket has, so that any command can tell without a
request. A copy with checkpoints that the bucket lacks is *set aside*, which moves it to

    ~/.cache/diamondc/unsent/OWNER/s3/BUCKET/PREFIX

where the next run on that URL finds it. That run uploads it and resumes from it. If the
bucket has changed meanwhile, or the shards of another process are missing, the run
leaves the copy alone and prints a warning with its path.
"""

import atexit
import contextlib
import functools
import hashlib
import json
import os
import shutil
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peers import fail_together, gather_results
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.bucket_paths import find_copies, show_urls
from diamond.runtime.base.storage.lock import read_clock
from diamond.runtime.base.storage.run_layout import RUN_INFO_FILE, SENT_RECORD_FILE
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.extensions.buckets.bucket import Bucket
from diamond.runtime.extensions.buckets.uploader import (
    Uploader,
    list_checkpoints,
    list_files,
    order_checkpoints,
)

# A copy has this folder beside the run's files, for hard links to the checkpoints that
# are being uploaded. A name with a leading dot is never sent.
PINS_FOLDER = ".pins"
# Hosts that share a home directory cannot see each other's processes. So a process
# touches its folder of copies every `TOUCH_SECONDS`, and another host takes a folder
# for abandoned once it has been untouched for `ABANDONED_SECONDS`.
TOUCH_SECONDS, ABANDONED_SECONDS = 60.0, 3600.0
_OTHER_STORE = "it was saved for another endpoint"
_DELETED = "the bucket has changed since: the run was deleted there"


class Record(NamedTuple):
    """Says who writes to a copy, and what the bucket has of it.

    Attributes:
        store: A digest of the endpoint, since two stores may have the same URL.
        writer: The ID under which the run holds the lease. All its processes share it,
            and each *start* of the run, first or resumed, has a new one.
        rank: The index of the process that holds the copy.
        num_processes: The number of copies that together have all shards.
        sent: The digests of the manifests in the bucket, by checkpoint.
        attempted: The names and manifest digests of the checkpoints whose upload has
            begun since the bucket was last fully up to date. The bucket may have such a
            checkpoint although `sent` lacks it, if the store's answer was lost.
        mirrored: The size and time of each file outside the checkpoints, as it was
            downloaded from the bucket.
        is_outdated: Whether the user has deleted the run from the bucket since the copy
            was made.
    """

    store: str = ""
    writer: str = ""
    rank: int = 0
    num_processes: int = 0
    sent: dict[str, str] = {}  # noqa: RUF012
    attempted: Sequence[Sequence[str]] = ()
    mirrored: dict[str, list[int]] = {}  # noqa: RUF012
    is_outdated: bool = False


def write_record(folder: Path, record: Record | None) -> None:
    """Stores a copy's record. None marks a copy that only mirrors the bucket."""
    files.write_atomic(folder, SENT_RECORD_FILE, json.dumps(record).encode())


def _read_record(folder: Path) -> Record | None:
    with contextlib.suppress(OSError, ValueError, TypeError):
        fields = json.loads((folder / SENT_RECORD_FILE).read_bytes())
        return None if fields is None else Record(*fields)
    return Record()  # Without a record, no checkpoint is known to be in the bucket.


def name_store(bucket: Bucket) -> str:
    """Returns `Record.store` for a bucket."""
    return hashlib.sha256(bucket.endpoint.encode()).hexdigest()


def _find_unsent() -> Path:
    return find_copies().with_name("unsent")


def _find_location(folder: Path) -> Path:
    """Returns `PROTOCOL/BUCKET/PREFIX` for a copy, without its owner's folder."""
    return Path(*folder.relative_to(find_copies()).parts[1:])


def _list_unsent(folder: Path) -> list[tuple[str, Path]]:
    """Returns each owner's name, and the place for its unsent copy of this run.

    The place does not exist if that owner has set aside another run.
    """
    location = _find_location(folder)
    return [(x.name, x / location) for x in presence.glob(_find_unsent(), "*")]


def set_aside(folder: Path) -> Path | None:
    """Moves a copy with unsent checkpoints to safety, and returns its new place.

    For any other copy, the result is None.
    """
    record = _read_record(folder)
    if record is None or list_checkpoints(folder).items() <= record.sent.items():
        return None
    place = _find_unsent() / files.make_writer_id() / _find_location(folder)
    place.parent.mkdir(parents=True)
    folder.rename(place)
    shutil.rmtree(place / PINS_FOLDER, ignore_errors=True)
    return place


def describe_unsent(folder: Path) -> list[str]:
    """Returns a warning for each copy on this host that is newer than the bucket.

    `folder` is an up-to-date copy of the bucket, with which the others are compared.
    """
    latest = max(list_checkpoints(folder), default="")
    return [
        f"{path} has {step}, which never reached {show_urls(folder)}: repeat the "
        "command that trained it, on this host, to send it"
        for _, path in _list_unsent(folder)
        if (step := max(list_checkpoints(path), default="")) > latest
    ]


def _delete_copies(directory: Path) -> None:
    """Deletes a process's copies, after setting aside those with unsent checkpoints.

    If setting one aside fails, nothing is deleted.
    """
    with contextlib.suppress(OSError):
        infos = [x for x in presence.list_tree(directory) if x.name == RUN_INFO_FILE]
        for path in sorted(infos, key=lambda x: len(x.parts)):
            # The student of a distillation has a folder inside its teacher's run. That
            # folder has no record, and moves with the teacher's.
            is_student = path.parent.name.startswith("student-")
            if not is_student or presence.exists(path.parent / SENT_RECORD_FILE):
                set_aside(path.parent)
        shutil.rmtree(directory)


@functools.cache
def name_owner(pid: int) -> str:
    """Names this process's folder of copies, and clears those of ended processes."""
    owner = files.make_writer_id()
    host = owner.partition("-")[0]
    for other in presence.glob(find_copies(), "*-*-*"):
        with contextlib.suppress(OSError):
            age = read_clock(find_copies()) - other.stat().st_mtime
            is_abandoned = age > ABANDONED_SECONDS and not other.name.startswith(host)
            if is_abandoned or files.has_exited(other.name):
                _delete_copies(other)
    directory = find_copies() / owner

    def keep_touching() -> None:
        # This thread lives as long as the process, and `time.sleep` may be replaced
        # meanwhile, as by a fake clock. An event that is never set always waits.
        never = threading.Event()
        while not never.wait(TOUCH_SECONDS):
            with contextlib.suppress(OSError):
                os.utime(directory)

    @atexit.register
    def delete_own_copies() -> None:
        # A forked child inherits this handler, and must not delete its parent's copies.
        if os.getpid() == pid:
            _delete_copies(directory)

    run_in_background(keep_touching)
    return owner


class _Copy(NamedTuple):
    """A copy that was set aside.

    `saved` has the manifest digests of its checkpoints. `keeper` is the index of the
    current run's process that uploads or deletes it.
    """

    path: Path
    record: Record
    saved: dict[str, str]
    keeper: int


def send_unsent(
    folder: Path,
    uploader: Uploader,
    peers: Peers,
    note: Callable[[str], None],
    is_new: bool,
) -> bool:
    """Uploads the checkpoints that earlier starts of this run have left unsent.

    All processes must call this together.

    Args:
        folder: This process's copy, which is equal to the bucket.
        uploader: The object that writes to the bucket, whose lease this run has.
        peers: The processes of this run. An earlier start may have had more or fewer.
        note: Receives a message for each copy that is uploaded or left unused.
        is_new: Whether the prefix was empty, as after the user has deleted the run.

    Returns:
        Whether the bucket has changed.
    """
    copies, url = _gather_copies(folder, uploader.bucket, peers), uploader.bucket.url
    store = name_store(uploader.bucket)
    in_bucket, has_sent = peers.all_gather(list_checkpoints(folder))[0], False
    # Of several starts from the same checkpoint, the one that came furthest is used.
    copies.sort(key=lambda x: max(x.saved, default=""), reverse=True)
    for writer in dict.fromkeys(copy.record.writer for copy in copies):
        group = [copy for copy in copies if copy.record.writer == writer]
        reason = _find_obstacle(group, in_bucket, store, is_new, has_sent)
        is_used = reason is None
        if is_used:
            has_sent = _send_copies(group, in_bucket, uploader, peers)
            if has_sent and peers.rank == 0:
                note(f"sent the checkpoints that an earlier start had saved to {url}")
        for copy in (x for x in group if x.keeper == peers.rank):
            is_there = copy.saved.items() <= in_bucket.items()
            if is_used or (is_there and reason != _OTHER_STORE):
                shutil.rmtree(copy.path, ignore_errors=True)
                with contextlib.suppress(OSError):
                    os.removedirs(copy.path.parent)
                continue
            # The user has deleted the run from the bucket, so this copy must not bring
            # it back. The current run is about to fill the bucket again, and later
            # starts could no longer see the deletion. So the copy records it now.
            if reason == _DELETED:
                write_record(copy.path, copy.record._replace(is_outdated=True))
            warning = as_warning(
                f"{copy.path} has {max(copy.saved)}, which never reached "
                f"{url}. It is not used because {reason}; delete it unless you need it"
            )
            note(warning)
    return has_sent


def _find_obstacle(
    group: list[_Copy],
    in_bucket: dict[str, str],
    store: str,
    is_new: bool,
    has_sent: bool,
) -> str | None:
    """Returns why the copies of one start must not be sent, or None if they may."""
    record = group[0].record
    if record.store not in (store, ""):
        return _OTHER_STORE
    if is_new or record.is_outdated or (record.sent and not in_bucket):
        return _DELETED
    known: set[tuple[str, ...]] = set()
    for _, own, saved, _ in group:
        known.update(saved.items(), own.sent.items(), map(tuple, own.attempted))
    if has_sent or not in_bucket.items() <= known:
        return "the bucket has changed since"
    if len(group) != record.num_processes:
        return "the other processes' shares of it are not on these hosts"
    return None


def _gather_copies(folder: Path, bucket: Bucket, peers: Peers) -> list[_Copy]:
    """Returns each unsent copy of this run that any of its processes can see."""
    location, store = _find_location(folder), name_store(bucket)
    with fail_together(peers):
        # This run has the lease, so every earlier start has ended, on whichever host it
        # ran. Its copies can thus be set aside or deleted.
        for path in (x / location for x in presence.glob(find_copies(), "*-*-*")):
            record = _read_record(path)
            with contextlib.suppress(FileNotFoundError):  # Another rank was faster.
                if record and record.store == store and not set_aside(path):
                    shutil.rmtree(path, ignore_errors=True)

    def describe() -> list[Any]:
        return [
            (owner, str(path), record, saved)
            for owner, path in _list_unsent(folder)
            if (record := _read_record(path))
            if (saved := list_checkpoints(path))
        ]

    copies: dict[str, _Copy] = {}
    for rank, rows in enumerate(gather_results(peers, describe)):
        for owner, path, fields, saved in rows:
            # Hosts may mount a shared folder at different paths, so a copy is
            # identified by the name of its owner's folder.
            copies.setdefault(owner, _Copy(Path(path), Record(*fields), saved, rank))
    return list(copies.values())


def _send_copies(
    group: list[_Copy], in_bucket: dict[str, str], uploader: Uploader, peers: Peers
) -> bool:
    """Sends the new checkpoints that all copies of a start have, if there are any."""
    saved = group[0].saved
    whole = {x for x in saved if all(y.saved.get(x) == saved[x] for y in group)}
    # A copy downloads a checkpoint's shards only when they are read, so it may have
    # just the manifest of one that came from the bucket. Such a checkpoint is never
    # sent back, since it could arrive without its shards.
    sent = {*in_bucket.items(), *group[0].record.sent.items()}
    new = order_checkpoints(x for x in whole if (x, saved[x]) not in sent)
    if not new:
        return False
    own = [copy for copy in group if copy.keeper == peers.rank]
    with fail_together(peers):
        for copy in own:
            # A file that is unchanged since its download is not sent, since the bucket
            # may have a newer version by now.
            stamps = list_files(copy.path, copy.record.rank).items()
            old = copy.record.mirrored
            names = [x for x, (*stamp, _) in stamps if stamp != old.get(x)]
            uploader.send_files(copy.path, names)
        if peers.rank == 0:
            uploader.mark(new)
    for name in new:
        with fail_together(peers):
            for copy in own:
                uploader.send_shards(copy.path, name)
        with fail_together(peers):
            if group[0] in own:
                uploader.commit(group[0].path, name)
    with fail_together(peers):
        # The earlier start may have gone back to an older checkpoint and deleted later
        # ones, which are then deleted from the bucket too.
        if peers.rank == 0:
            uploader.delete_checkpoints(whole, {x for y in group for x in y.saved})
    return True
