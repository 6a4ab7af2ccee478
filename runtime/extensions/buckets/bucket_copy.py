"""Keeps a run in a bucket, through a copy on the local disk that follows the bucket.

A run in a bucket is an ordinary run directory on the disk of each process that uses it.
A checkpoint consists of *shards*, the files with its arrays, and a *manifest* that
lists them. The copy starts with the logs and manifests, and gets a checkpoint's shards
when they are read. It is deleted when the process ends, unless it has a checkpoint that
the bucket lacks. `publisher.py` uploads what is written to the copy.
"""

import contextlib
import functools
import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peer_failure import as_peer_failure
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.run_storage import NOT_A_RUN, RunStorage
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.bucket_paths import (
    find_copies,
    is_plain_name,
    show_urls,
)
from diamond.runtime.base.storage.lock import RUN_LOCK
from diamond.runtime.base.storage.log_pieces import join_pieces, to_log_name
from diamond.runtime.base.storage.run_layout import (
    CRASH_FILE,
    EVENTS_FILE,
    MANIFEST_FILE,
    REPLACED_INPUTS,
    RUN_INFO_FILE,
    SENT_RECORD_FILE,
    parse_step_name,
)
from diamond.runtime.base.system.background import map_in_background
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.extensions.buckets import unsent
from diamond.runtime.extensions.buckets.bucket import (
    NUM_THREADS,
    NUM_TRIES,
    Bucket,
    Entry,
)
from diamond.runtime.extensions.buckets.errors import (
    AwayError,
    ConflictError,
    MissingError,
    OutageError,
    StoreError,
)
from diamond.runtime.extensions.buckets.lease import (
    Lease,
    LeaseLostError,
    find_live_owner,
    hold_lease,
)
from diamond.runtime.extensions.buckets.publisher import LOST_FILE, Publisher
from diamond.runtime.extensions.buckets.uploader import CHECKPOINT, Uploader, name_mark
from diamond.runtime.failures import PeerLostError, RunError, SetupError, wrap_os_errors

# A new run refuses a folder that has files but is no run. These files are exempt, since
# a process that supervises the run may write them before the run begins.
_EARLY_FILES = {CRASH_FILE, EVENTS_FILE}
# These are the files at the top of a run. Any others there are the user's.
_OWN_FILE = re.compile(
    r"(crash|inputs|masks|presence|pretrained|privacy|run|sent|site)\.json"
    r"|(audit|events|journal|metrics)\.jsonl"
    rf"|{REPLACED_INPUTS.pattern}"
)


class BucketCopy(RunStorage):
    """Keeps a run in a bucket, with `folder` as its local copy."""

    is_shared = False
    way_to_space = "it passes through this host: set XDG_CACHE_HOME to a larger disk"

    def __init__(self, folder: Path) -> None:
        self._folder, self.url = folder, show_urls(folder)
        self._owner, *location = folder.relative_to(find_copies()).parts
        self._location = Path(*location)
        self._fetched: dict[str, Entry] = {}
        self._publisher: Publisher | None = None

    @functools.cached_property
    def _bucket(self) -> Bucket:
        return Bucket(self._location)

    def refresh(self) -> None:
        """Makes the copy equal to the bucket, except for shards."""
        # The copy's path names the process that owns it. If that is another one, such
        # as the launcher of this process, or if this process is training the run, the
        # copy may be newer than the bucket and must not be overwritten.
        if self._publisher or self._owner != unsent.name_owner(os.getpid()):
            return
        self._bucket = Bucket(self._location)  # The environment may have changed.
        with wrap_os_errors(f"{find_copies()} cannot be written"):
            self._mirror()
            # Commands learn from a recently written lock file that a run is alive. So
            # the copy gets one if the lease in the bucket is still being renewed.
            if owner := find_live_owner(self._bucket):
                files.write_atomic(self._folder, RUN_LOCK, json.dumps(owner).encode())

    def _mirror(self) -> None:
        # An earlier run in this process may have left checkpoints in the copy that were
        # never uploaded. They are moved to safety before the copy is overwritten.
        unsent.set_aside(self._folder)
        for _ in range(NUM_TRIES - 1):
            # A live run may change an object between its listing and its download, in
            # which case the download starts again.
            with contextlib.suppress(ConflictError, MissingError):
                self._fetch_index()
                return
        self._fetch_index()

    def _fetch_index(self) -> None:
        """Downloads the changed logs and manifests, and deletes stale files."""
        bucket, folder, fetched = self._bucket, self._folder, self._fetched
        index = _list_index(bucket)
        # A log is stored in pieces, which are joined into one file on the disk. So if
        # one piece has changed, all pieces of that log are fetched again.
        changed = {
            to_log_name(x) for x in index | fetched if index.get(x) != fetched.get(x)
        }
        self._fetched = {
            k: v for k, v in fetched.items() if to_log_name(k) not in changed
        }
        # A checkpoint's shards stay for as long as its manifest does.
        kept = tuple(name.removesuffix(MANIFEST_FILE) for name in self._fetched)
        kept += (SENT_RECORD_FILE,)
        for path in sorted(folder.rglob("*"), reverse=True):
            if presence.is_dir(path):
                with contextlib.suppress(OSError):
                    path.rmdir()
            elif not path.relative_to(folder).as_posix().startswith(kept):
                path.unlink()
        folder.mkdir(parents=True, exist_ok=True)
        unsent.write_record(folder, None)

        def download(name: str) -> None:
            bucket.download(name, index[name], folder / name)
            self._fetched[name] = index[name]

        map_in_background(download, list(index.keys() - self._fetched), NUM_THREADS)
        join_pieces(folder)

    def fetch(self, checkpoint: Path, names: Sequence[str]) -> None:
        """Downloads the files that the copy lacks."""
        missing = [
            x for x in names if is_plain_name(x) and not presence.exists(checkpoint / x)
        ]
        if not missing:
            return
        if self._publisher:  # The other ranks may still be sending them.
            self._publisher.wait()
        prefix = checkpoint.relative_to(self._folder).as_posix()
        listing = self._bucket.list_all(prefix)

        def download(name: str) -> None:
            if entry := listing.get(f"{prefix}/{name}"):
                with contextlib.suppress(ConflictError, MissingError):
                    self._bucket.download(f"{prefix}/{name}", entry, checkpoint / name)

        with wrap_os_errors(f"{find_copies()} cannot be written"):
            map_in_background(download, missing, NUM_THREADS)
        if not all(presence.exists(checkpoint / name) for name in missing):
            # A live run may have deleted this checkpoint from the bucket. The copy
            # would then have its manifest without its shards, which looks like
            # corruption. Refreshing removes the manifest too.
            self.refresh()

    def list_shards(self, checkpoint: Path) -> list[str]:
        """Returns the shards that the bucket has of a checkpoint."""
        prefix = checkpoint.relative_to(self._folder).as_posix()
        return [x[len(prefix) + 1 :] for x in self._bucket.list_all(f"{prefix}/state")]

    def list_without_manifest(self, checkpoints: Path) -> list[int]:
        """Returns the steps of which the bucket has shards, but no manifest or mark."""
        prefix = checkpoints.relative_to(self._folder).as_posix()
        steps = []
        entries, folders = self._bucket.list_folder(prefix)
        for name in (x for x in folders if name_mark(x) not in entries):
            path = self._folder / name
            step = parse_step_name(path.name)
            if step is None or presence.exists(path / MANIFEST_FILE):
                continue
            # A step that the copy has just renamed is still whole in the bucket.
            is_whole = self._bucket.find(f"{name}/{MANIFEST_FILE}")
            # Some stores still list a folder after its last object has been deleted, so
            # only the shards themselves count.
            if not is_whole and self.list_shards(path):
                steps.append(step)
        return steps

    @contextlib.contextmanager
    def hold(self, peers: Peers, note: NoteFn) -> Iterator[None]:
        """Takes the lease, and uploads the copy during the block and at its end."""
        # In distillation, the student model is trained in a folder inside the run of
        # its teacher. That run already has the lease, and uploads both.
        if self._publisher:
            yield
            return
        with contextlib.ExitStack() as stack:

            def take_lease() -> tuple[str, bool]:
                entries, folders = self._bucket.list_folder()
                names = {*map(to_log_name, entries), *folders}
                if names - _EARLY_FILES - {RUN_LOCK} and RUN_INFO_FILE not in names:
                    raise SetupError(f"{self.url} {NOT_A_RUN}")
                return stack.enter_context(hold_lease(self._bucket)), not names

            def start_from_bucket() -> Uploader:
                with fail_together(peers), wrap_os_errors(unwritable):
                    self._mirror()
                    # Process 0 has just taken the lease. If this host's settings lead
                    # to another store, the lease is not found there, and this raises.
                    lease.confirm()
                    return Uploader(folder, self._fetched, self._bucket, lease, note)

            folder, unwritable = self._folder, f"{find_copies()} cannot be written"
            with fail_together(peers):
                self._bucket = Bucket(self._location)
            writer, is_new = peers.run_on_first(take_lease)
            lease = Lease(self._bucket, writer)
            uploader = start_from_bucket()
            with wrap_os_errors(unwritable):
                if unsent.send_unsent(folder, uploader, peers, note, is_new):
                    uploader = start_from_bucket()
                publisher = Publisher(folder, uploader, peers.open_channel(), note)
            self._publisher, self._fetched = publisher, {}
            stack.callback(self._release, note)
            stack.enter_context(self._bucket.silence.watch(self.url, note))
            try:
                yield
                # After this barrier, process 0 has written its last log record.
                peers.all_gather("done")
            except Exception as error:
                # The uploads need all processes, so they cannot be finished if one is
                # lost.
                if not isinstance(error, PeerLostError) and not as_peer_failure(error):
                    self._close(publisher)
                raise
            self._close(publisher)

    def _close(self, publisher: Publisher) -> None:
        try:
            publisher.close()
        except StoreError as error:
            advice = "run the same command again once the store can be written"
            if place := unsent.set_aside(self._folder):
                advice = (
                    f"what this process has saved is in {place}: the same command "
                    "sends it from this host, and resumes without it on others"
                )
            cls = OutageError if isinstance(error, AwayError) else RunError
            raise cls(f"{error}; {advice}") from None

    def _release(self, note: NoteFn) -> None:
        """Stops uploading, and keeps what was not sent from being overwritten."""
        assert self._publisher is not None
        self._publisher.cancel()
        self._publisher = None
        with contextlib.suppress(OSError):  # The copy may be gone.
            if place := unsent.set_aside(self._folder):
                note(f"the checkpoints that {self.url} lacks are kept in {place}")
            else:
                unsent.write_record(self._folder, None)

    def check_held(self) -> None:
        """Raises `LeaseLostError` if another run has taken over the bucket."""
        # The upload thread notices a lost lease, but it may run in a parent process. It
        # therefore leaves a file in the copy, which is read here.
        with contextlib.suppress(FileNotFoundError):
            raise LeaseLostError((self._folder / LOST_FILE).read_text())


def find_copy(location: Path) -> Path:
    """Returns where this process keeps its copy of `PROTOCOL/BUCKET/PREFIX`."""
    return find_copies() / unsent.name_owner(os.getpid()) / location


def _list_index(bucket: Bucket, run: str = "") -> dict[str, Entry]:
    """Returns the objects that commands read of a run, besides shards.

    Only Diamond's own folders are listed. A folder of the user's may be large, or have
    a name on which a listing fails. `run` is empty for the run itself. For the student
    model of a distillation, it is the student's folder, with a final slash.
    """
    entries, folders = bucket.list_folder(run)
    if not run and RUN_INFO_FILE not in entries:
        return {k: v for k, v in entries.items() if to_log_name(k) in _EARLY_FILES}
    index = {
        name: entry
        for name, entry in entries.items()
        if _OWN_FILE.fullmatch(to_log_name(name).removeprefix(run))
    }
    wanted = ["sites/sites.json"] if "sites" in folders and not run else []
    for folder in folders:
        if folder in (f"{run}blocks", f"{run}imported"):
            index |= bucket.list_all(folder)
        elif folder == f"{run}checkpoints":
            for name in bucket.list_folder(folder)[1]:
                if re.fullmatch(rf"{CHECKPOINT}(\.damaged\d*)?", name):
                    wanted.append(f"{name}/{MANIFEST_FILE}")
        elif re.fullmatch(r"student-\d+", folder):
            index |= _list_index(bucket, f"{folder}/")
    return index | {name: entry for name in wanted if (entry := bucket.find(name))}
