"""The checkpoint manifest: a commit marker that also holds each file's checksum.

Orbax silently restores files with flipped bits, so every file is verified against its
SHA-256 before restoring. `CheckpointStore` writes the manifest last and atomically, so
a step directory without one is incomplete and ignored. The manifest is canonical JSON
and includes its own digest, which exposes changes to the manifest itself.
"""

import contextlib
import errno
import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.run_layout import MANIFEST_FILE, MAX_MANIFEST_BYTES
from diamond.runtime.base.storage.untrusted_json import from_json, parse_json
from diamond.runtime.base.storage.visibility import wait_until_visible
from diamond.runtime.failures import RunError, SetupError, format_reason
from diamond.runtime.upgrade.metadata import upgrade_meta

NAME = MANIFEST_FILE
STATE_DIR = "state"  # The subdirectory of a step that Orbax writes.
ARRAYS_DIR = "state"  # Within that, Orbax puts the arrays in this one.
# A new number needs a migration in `upgrade/`, which lists the earlier ones.
FORMAT_VERSION = 8
_ESCAPE_WARNING = ", and may lead outside the checkpoint"
# A file that is missing, oversized, not regular or impossibly named is corrupt. Other
# errors, such as `EIO` or `EACCES`, may be transient and must not discard a checkpoint.
_CORRUPTION_ERRNOS = {
    errno.ENOENT,
    errno.ENOTDIR,
    errno.EINVAL,
    errno.EFBIG,
    errno.ENAMETOOLONG,
}


class CorruptCheckpointError(RunError):
    """A checkpoint file is missing or has changed since it was written."""


@dataclass(frozen=True, slots=True)
class FileRecord:
    """The expected contents of one file.

    Attributes:
        path: POSIX path relative to the step directory.
        bytes: File size.
        sha256: Hex digest of the contents.
    """

    path: str
    bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class LeafRecord:
    """The pytree path (e.g. `params/bias`), dtype and global shape of a saved array."""

    name: str
    dtype: str
    shape: tuple[int, ...]

    def format_type(self) -> str:
        """Returns the dtype and shape, e.g. `float32[8,16]`."""
        return f"{self.dtype}[{','.join(map(str, self.shape))}]"


@dataclass(frozen=True, slots=True)
class Manifest:
    """The contents of `MANIFEST.json`. Field names are part of the file format.

    Attributes:
        step: Number of completed training steps.
        meta: JSON metadata from the caller, usually from `identity.describe_run`.
        leaves: The state's arrays in flattening order.
        files: All files written by Orbax, sorted by path.
        format: Format of the run directory when the checkpoint was written.
    """

    step: int
    meta: dict[str, Any]
    leaves: tuple[LeafRecord, ...]
    files: tuple[FileRecord, ...]
    format: int = FORMAT_VERSION


def record_files(
    directory: Path, select: Callable[[str], bool] = lambda path: True
) -> tuple[FileRecord, ...]:
    """Fsyncs and hashes the files below `directory / STATE_DIR`.

    Args:
        directory: The directory of a step.
        select: Says whether to include a file, given its path as a record has it.

    Returns:
        One record per file, sorted by path relative to `directory`.
    """

    def record_file(path: Path) -> FileRecord:
        with path.open("rb") as file:
            files.sync(file.fileno())
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            return FileRecord(
                path.relative_to(directory).as_posix(), file.tell(), digest
            )

    entries = presence.list_tree(directory / STATE_DIR)
    with ThreadPoolExecutor() as pool:  # hashlib releases the GIL.
        paths = [
            x
            for x in entries
            if select(x.relative_to(directory).as_posix()) and presence.is_file(x)
        ]
        records = tuple(pool.map(record_file, paths))
    # A new file is only durable once its directory entry has been synced too.
    for path in (*entries, directory / STATE_DIR):
        if presence.is_dir(path):
            fsync_directory(path)
    return records


def write_manifest(manifest: Manifest, directory: Path) -> None:
    """Commits the checkpoint in `directory` by durably writing its manifest.

    Raises:
        RunError: If the manifest is larger than `read_manifest` accepts.
    """
    data = _encode(manifest)
    if len(data) > MAX_MANIFEST_BYTES:
        raise RunError(
            f"{directory} has too many files for one manifest "
            f"({len(manifest.files):,}): save to a shared file system, which needs few"
        )
    files.write_atomic(directory, NAME, data)
    fsync_directory(directory)
    fsync_directory(directory.parent)


def read_manifest(directory: Path) -> Manifest:
    """Reads and validates the manifest in the step directory `directory`.

    The metadata of an earlier format is given in today's terms.

    Raises:
        CorruptCheckpointError: If the manifest is missing, malformed or modified.
        SetupError: On an I/O error that may be transient, or for a later format.
    """
    path = directory / NAME
    with _classify_read_errors(path):
        data = files.read_regular(directory, NAME, MAX_MANIFEST_BYTES)
    try:
        manifest = _decode(data)
        # Encoding recomputes the digest, so this checks it.
        is_unchanged = _encode(manifest) == data
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptCheckpointError(f"{path}: the manifest cannot be read") from error
    if not is_unchanged:
        raise CorruptCheckpointError(f"{path}: the manifest has been modified")
    if manifest.format > FORMAT_VERSION:
        raise SetupError(
            f"{path} has format {manifest.format}, but this release reads formats up "
            f"to {FORMAT_VERSION}: upgrade diamondc"
        )
    return replace(manifest, meta=upgrade_meta(manifest.meta, manifest.format))


def check_files(manifest: Manifest, directory: Path) -> None:
    """Verifies that `directory / STATE_DIR` holds exactly the files in `manifest`.

    Raises:
        CorruptCheckpointError: For the first file that is missing, modified, not a
            regular file, or unlisted.
        SetupError: On an I/O error that may be transient.
    """
    with ThreadPoolExecutor() as pool:
        # Consuming the results re-raises exceptions from the worker threads.
        list(pool.map(lambda record: _check_file(directory, record), manifest.files))
    listed_paths = {directory / record.path for record in manifest.files}
    with _classify_read_errors(directory / STATE_DIR):
        files.check_directory(directory)
        files.check_directory(directory / STATE_DIR)
        for path in _list_files(directory / STATE_DIR):
            if path not in listed_paths:  # Orbax might read an unverified file.
                raise CorruptCheckpointError(f"{path}: not listed in the manifest")


def wait_for_files(directory: Path) -> None:
    """Waits until this host sees a checkpoint that another has committed."""
    for name in (NAME, STATE_DIR):
        wait_until_visible(directory / name, Path.exists)


def fsync_directory(directory: Path) -> bool:
    """Fsyncs a directory's entries, not its files. Returns False if unsupported."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        return files.sync(descriptor)
    finally:
        os.close(descriptor)


def _list_files(directory: Path) -> Iterator[Path]:
    """Yields files recursively, rejecting symlinks and FIFOs that Orbax would open."""
    for path in directory.iterdir():
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            yield from _list_files(path)
        elif stat.S_ISREG(mode):
            yield path
        else:
            raise CorruptCheckpointError(
                f"{path}: {files.NOT_REGULAR}{_ESCAPE_WARNING}"
            )


def _check_file(directory: Path, record: FileRecord) -> None:
    """Verifies the location, size and digest of a file named by an untrusted record."""
    path = directory / record.path
    relative = PurePosixPath(record.path)
    if relative.is_absolute() or ".." in relative.parts or not relative.parts:
        raise CorruptCheckpointError(
            f"{path}: the manifest names a file outside the checkpoint"
        )
    with (
        _classify_read_errors(path),
        os.fdopen(files.open_regular(directory, record.path), "rb") as file,
    ):
        # Compare sizes first to avoid hashing an arbitrarily large file.
        if os.fstat(file.fileno()).st_size != record.bytes:
            difference = "its size"
        elif hashlib.file_digest(file, "sha256").hexdigest() != record.sha256:
            difference = "SHA-256"
        else:
            return
    raise CorruptCheckpointError(
        f"{path}: the file has been modified ({difference} differs)"
    )


@contextlib.contextmanager
def _classify_read_errors(path: Path) -> Iterator[None]:
    """Re-raises read errors as corruption, or as `SetupError` if maybe transient."""
    try:
        yield
    except ValueError as error:  # An invalid path, e.g. one with a NUL byte.
        raise CorruptCheckpointError(f"{path}: cannot be read") from error
    except OSError as error:
        reason = format_reason(error)
        if error.errno not in _CORRUPTION_ERRNOS:
            raise SetupError(
                f"{path} cannot be read: {reason}; the checkpoint may be intact: retry "
                "once it is readable, or move it elsewhere to resume from an older one"
            ) from error
        warning = _ESCAPE_WARNING if reason == files.NOT_REGULAR else ""
        raise CorruptCheckpointError(f"{path}: {reason}{warning}") from error


def _encode(manifest: Manifest) -> bytes:
    """Serializes a manifest to canonical JSON that includes its own digest."""
    content = asdict(manifest)
    digest = hashlib.sha256(json.dumps(content, sort_keys=True).encode())
    content["sha256"] = digest.hexdigest()
    return json.dumps(content, sort_keys=True, indent=1).encode()


def _decode(data: bytes) -> Manifest:
    """Parses untrusted JSON, checking the type of each field but not the digest."""
    content = parse_json(data)
    manifest: Manifest = from_json(content, Manifest)
    if "format" not in content:  # Only a new manifest gets the default.
        raise ValueError("it names no format")
    return manifest
