"""Takes ownership of a run directory, whose layout is in `storage/run_layout.py`.

All processes of a run must see the directory at the same path, or name the same bucket.
"""

import contextlib
import os
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

from diamond.dsl.vocabulary.evaluation import Patience
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.run_storage import NOT_A_RUN, find_run_storage
from diamond.runtime.base.storage import files, lock
from diamond.runtime.base.storage.log_pieces import join_pieces
from diamond.runtime.base.storage.run_layout import (
    CRASH_FILE,
    EVENTS_FILE,
    METRICS_FILE,
    PIN_FILE,
    RUN_INFO_FILE,
    SENT_RECORD_FILE,
    RunDirectory,
)
from diamond.runtime.base.storage.visibility import refresh, wait_until_visible
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    SetupError,
    format_reason,
)

# A supervisor, an interrupted start or a bucket's copy creates these before `run.json`.
_EARLY_FILES = (
    lock.RUN_LOCK,
    lock.RESTART_LOCK,
    CRASH_FILE,
    EVENTS_FILE,
    SENT_RECORD_FILE,
)
# Files with these prefixes are not the user's either. One is the claim of a lock, and
# the others are names under which NFS and FUSE keep a deleted file while it is open.
_TRANSIENT_PREFIXES = (files.CLAIM_SUFFIX, ".nfs", ".fuse_hidden")


@contextlib.contextmanager
def open_run(
    path: Path,
    name: str,
    peers: Peers = ALONE,
    steps: int | None = None,
    stop: Patience | None = None,
    note: Callable[[str], None] = warnings.warn,
) -> Iterator[RunDirectory]:
    """Creates or reopens a run directory, and locks it for the `with` block.

    If it has a checkpoint, its description stays as it is, since the caller may yet
    refuse to resume. Call `write_info` once it is certain. A directory that this call
    has created is removed again if the run is refused before it has written anything.

    Args:
        path: An existing run directory, an empty directory, or a path to create.
        name: Display name of the run.
        peers: The process group. Every rank must call this, and rank 0 takes the lock.
        steps: Length of the run, recorded for `diamondc status`.
        stop: Early-stopping rule, recorded for `diamondc status`.
        note: Is told when a bucket goes away and comes back.

    Raises:
        SetupError: If the directory holds unrelated files, is locked by another run, or
            is not shared by all processes.

    Example:
        >>> import tempfile
        >>> with open_run(Path(tempfile.mkdtemp()) / "a", "tiny") as run:
        ...     run.metrics.name
        'metrics.jsonl'
    """
    storage = find_run_storage(path)
    if len(urls := sorted(set(peers.all_gather(storage.url)))) > 1:
        places = " and ".join(url or "a disk" for url in urls)
        raise SetupError(f"the processes write to {places}: give all the same output")
    with storage.hold(peers, note), contextlib.ExitStack() as stack:

        def claim() -> str:
            run = RunDirectory(path.resolve())
            is_new = storage.is_shared and not os.path.lexists(run.path)
            if is_new:
                # This comes after the release of the lock, whose file NFS keeps while
                # it is open. It removes only a directory that has been emptied.
                stack.callback(_remove_if_empty, run.path)
            lock_text = _claim_directory(run.path, stack)
            if is_new:
                stack.enter_context(_empty_if_refused(run.path))
            if not run.list_saved_steps():
                run.write_info(name, steps, stop)
            return lock_text if storage.is_shared else ""

        lock_text = storage.on_each_disk(peers).run_on_first(claim)
        # The path is looked up only now. A network file system would remember it as
        # missing if a rank had looked before rank 0 created it.
        refresh(path)
        path = path.resolve()
        if peers.num_processes > 1 and storage.is_shared:
            _check_shared(path, lock_text, peers)
        yield RunDirectory(path)


def list_runs(parent: Path) -> list[Path]:
    """Returns the run directories directly inside `parent`, sorted by name.

    Raises:
        SetupError: If there are none.
    """
    run_dirs = sorted(info.parent for info in parent.glob(f"*/{RUN_INFO_FILE}"))
    if not run_dirs:
        raise SetupError(
            f"there are no runs in {parent}/: pass the run directories as arguments"
        )
    return run_dirs


def _claim_directory(path: Path, stack: contextlib.ExitStack) -> str:
    """Locks the directory until `stack` closes, and returns the lock file's text."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        names = {
            files.strip_partial(entry.name)
            for entry in path.iterdir()
            if not entry.name.startswith(_TRANSIENT_PREFIXES)
        }
        # Never adopt a directory with the user's own files.
        if RUN_INFO_FILE not in names and not names.issubset(_EARLY_FILES):
            raise SetupError(f"{path} {NOT_A_RUN}")
        stack.enter_context(lock.hold_lock(path))
        # Reject symlinks and special files now, since a later failure would lose steps.
        for file_name in (RUN_INFO_FILE, METRICS_FILE, CRASH_FILE, EVENTS_FILE):
            with contextlib.suppress(FileNotFoundError):
                os.close(files.open_regular(path, file_name))
        for student in path.glob("student-*"):
            files.check_directory(student)
        join_pieces(path)  # The run may have been copied from a bucket.
        return _read_lock(path)
    except OSError as error:
        file = f"`{Path(error.filename).name}`: " if error.filename else ""
        raise SetupError(
            f"{path} cannot be used: {file}{format_reason(error)}"
        ) from error


@contextlib.contextmanager
def _empty_if_refused(path: Path) -> Iterator[None]:
    """Deletes the files of `open_run` if the block is refused and has added no others.

    They would make `diamondc status` list a run that has never started.
    """
    try:
        yield
    except SetupError, InvalidSchemeError, DataError:
        own = {path / RUN_INFO_FILE, path / lock.RUN_LOCK}
        with contextlib.suppress(OSError):
            found = set(path.iterdir())
            # The digests of pretrained weights are written before some refusals.
            if found - {path / PIN_FILE} == own:
                for file in found:
                    file.unlink()
        raise


def _remove_if_empty(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.rmdir()


def _read_lock(path: Path) -> str:
    data = files.read_regular(path, lock.RUN_LOCK, lock.MAX_BYTES)
    return data.decode(errors="replace")


def _check_shared(path: Path, lock_text: str, peers: Peers) -> None:
    """Checks that all ranks see the same directory, at the same path.

    The lock file names rank 0's host, PID and start time, which makes it unique.
    """
    is_shared = wait_until_visible(
        path / lock.RUN_LOCK, lambda _: _read_lock(path) == lock_text
    )
    shared_by_rank = peers.all_gather(is_shared)
    if not all(shared_by_rank):
        ranks = ", ".join(str(rank) for rank, ok in enumerate(shared_by_rank) if not ok)
        raise SetupError(
            f"{path} is not shared with process {ranks}: choose an output directory "
            "on a shared file system, or in a bucket"
        )
    # Orbax requires equal paths, but would only complain at the first save.
    paths = sorted(set(peers.all_gather(str(path))))
    if len(paths) > 1:
        raise SetupError(
            "the processes see the run directory under different paths, "
            f"{' and '.join(paths)}: mount it at the same path on every host"
        )
