"""Defines a run's *storage*, the disk or the bucket where its files are kept for good.

All code reads and writes a run as an ordinary directory. It asks the `RunStorage` to
fetch files before it reads them, and to store durably what it writes. On a disk, the
directory is the run itself, and there is next to nothing to do. If the run lives in a
bucket, as in S3, the directory is only a local copy. Its storage is then the subclass
in `buckets/bucket_copy.py`, which downloads and uploads the files.
`assembly/run_storage.py` passes that class to `set_storage_of_copies` when it first
sees a URL, so this module need not import the code for buckets.
"""

import contextlib
import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from diamond.runtime.base.processes.peers import EveryRank, Peers
from diamond.runtime.base.storage.bucket_paths import is_copy
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.failures import SetupError

NOT_A_RUN = "is neither empty nor a run directory; choose another output directory"


class RunStorage:
    """A run's storage on a disk, where whatever is written is already in its place.

    Attributes:
        is_shared: Whether all processes see the same directory.
        url: The bucket's URL, if any.
        way_to_space: Advice for a disk that is too small.
    """

    is_shared, url = True, ""
    way_to_space = "choose an output directory on another disk"

    def refresh(self) -> None:
        """Brings the logs and the list of checkpoints up to date."""

    def fetch(self, checkpoint: Path, names: Sequence[str]) -> None:
        """Downloads the named files of a checkpoint, and skips any that are missing.

        The caller has to verify that the checkpoint is complete and intact.
        """

    def list_shards(self, checkpoint: Path) -> list[str]:
        """Returns the names of a checkpoint's array files that `fetch` can download.

        The checkpoint's own list of its files is not consulted, so this also works if
        the checkpoint is damaged. A disk has nothing to download.
        """
        return []

    def list_without_manifest(self, checkpoints: Path) -> list[int]:
        """Returns the steps of which `fetch` can download arrays, but no manifest.

        Those that were being written or deleted are left out.
        """
        return []

    def hold(self, peers: Peers, note: NoteFn) -> AbstractContextManager[None]:
        """Returns a context at whose end all that was written in it is durable.

        Every process of the run must enter the context.
        """
        return contextlib.nullcontext()

    def check_held(self) -> None:
        """Raises `RunError` if another run has taken over the right to write here."""

    def check_for_ledger(self) -> None:
        """Raises `SetupError` unless a write is durable as soon as it returns.

        A *ledger* is a file that records how much of a privacy budget, or of a daily
        quota of traffic, has been used. If a crash lost its last records, the resumed
        run could exceed the limit.
        """
        if not self.is_shared:
            raise SetupError(
                "`privacy` and a daily quota record each use before it happens, but a "
                f"killed run may not have sent its last records to {self.url}: choose "
                "an output directory on a disk"
            )

    def on_each_disk(self, peers: Peers) -> Peers:
        """Returns the group of processes through which to change the directory.

        The group's `run_on_first` normally runs a function in process 0 alone. If each
        process has its own copy of the directory, it runs the function in all of them.
        """
        return peers if self.is_shared else EveryRank(peers)


# The storage of a bucket's local copy remembers what it has fetched and whether it is
# uploading, so one object is kept for each copy and reused.
_copies: dict[Path, RunStorage] = {}
_storage_of_copies: Callable[[Path], RunStorage] | None = None


def set_storage_of_copies(cls: Callable[[Path], RunStorage]) -> None:
    """Has `find_run_storage` use this class for the local copies of buckets."""
    global _storage_of_copies
    _storage_of_copies = cls


def find_run_storage(path: Path) -> RunStorage:
    """Returns the storage of the run directory `path`.

    In distillation, the student model's run directory lies inside that of the teacher
    model, and shares its storage.
    """
    if not is_copy(path):
        return RunStorage()
    # If no class for buckets is set, the user has named the local copy and not its URL.
    # That is refused, since a disk's storage would upload nothing, and whatever the run
    # wrote would be lost when the copy is deleted.
    if _storage_of_copies is None:
        raise SetupError(f"{path} is only a copy of a bucket: give the bucket's URL")
    if re.fullmatch(r"student-\d+", path.name) and path.parent in _copies:
        path = path.parent
    return _copies.setdefault(path, _storage_of_copies(path))
