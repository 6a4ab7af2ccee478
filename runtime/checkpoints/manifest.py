"""The manifest of a checkpoint, with the size and the digest of each of its files.

Orbax restores a file with a flipped bit without an error, so every file is compared
with its SHA-256 before anything is restored. The manifest is renamed into place after
everything else is on the disk: a step without one does not exist. It has a canonical
text and a digest of its own, so that changes in it are found as well.
"""

import contextlib
import errno
import hashlib
import json
import os
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from diamond.runtime import files
from diamond.runtime.failures import RunError, SetupError, format_reason
from diamond.runtime.files import check_type

NAME = "MANIFEST.json"
PARTIAL = f"{NAME}{files.PARTIAL}"
FORMAT = 1
MAX_BYTES = 64 * 2**20
OUTSIDE = "outside the checkpoint"
MAY_LEAD = f", and may lead {OUTSIDE}"
# The errors of a file that is missing, too large or no plain file, or whose name is
# impossible. All others come from the machine, and say nothing about the checkpoint.
DAMAGE = {errno.ENOENT, errno.ENOTDIR, errno.EINVAL, errno.EFBIG, errno.ENAMETOOLONG}


class CorruptCheckpointError(RunError):
    """A file of a checkpoint has changed since it was written; the message names it."""


@dataclass(frozen=True, slots=True)
class FileRecord:
    """A file by its path under the step's folder, its size and its digest."""

    path: str
    bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class LeafRecord:
    """An array of the state: its name, element type and shape."""

    name: str
    dtype: str
    shape: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Manifest:
    """The content of a manifest.

    Attributes:
        step: Steps taken.
        meta: The caller's description of the run: scheme, versions, mesh, data.
        leaves: The arrays, in the state's order.
        files: Every file, sorted by path.
    """

    step: int
    meta: dict[str, Any]
    leaves: tuple[LeafRecord, ...]
    files: tuple[FileRecord, ...]


def record_files(folder: Path, under: str) -> tuple[FileRecord, ...]:
    """Flushes every file of `folder / under` to the disk and returns their records."""

    def record(path: Path) -> FileRecord:
        with path.open("rb") as file:
            os.fsync(file.fileno())
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            return FileRecord(path.relative_to(folder).as_posix(), file.tell(), digest)

    entries = sorted((folder / under).rglob("*"))
    with ThreadPoolExecutor() as pool:  # hashing releases the interpreter's lock
        paths = [path for path in entries if path.is_file()]
        records = tuple(pool.map(record, paths))
    for path in (*entries, folder / under):
        if path.is_dir():
            sync_folder(path)
    return records


def write_manifest(manifest: Manifest, folder: Path) -> None:
    """Writes the manifest beside the files it lists, which completes the step."""
    files.write_atomic(folder, NAME, _encode(manifest))
    sync_folder(folder)
    sync_folder(folder.parent)


def read_manifest(folder: Path) -> Manifest:
    """Reads the manifest of a step.

    Raises:
        CorruptCheckpointError: If it has changed since it was written.
        SetupError: If it cannot be read now.
    """
    path = folder / NAME
    with _explain_read_errors(path):
        data = files.read_regular(folder, NAME, MAX_BYTES)
    try:
        manifest = _decode(data)
        is_unchanged = _encode(manifest) == data
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptCheckpointError(f"{path}: the manifest cannot be read") from error
    if not is_unchanged:
        raise CorruptCheckpointError(f"{path}: the manifest is not what was written")
    return manifest


def check_files(manifest: Manifest, folder: Path, under: str) -> None:
    """Compares every file of `folder / under` with its record.

    Raises:
        CorruptCheckpointError: If a file is missing, differs, is no plain file or has
            no record, naming the first.
        SetupError: If one cannot be read now.
    """
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda record: _check_file(folder, record), manifest.files))
    recorded = {folder / record.path for record in manifest.files}
    with _explain_read_errors(folder / under):
        files.check_folder(folder)
        files.check_folder(folder / under)
        for path in _list_files(folder / under):
            if path not in recorded:  # Orbax might read it
                raise CorruptCheckpointError(f"{path}: the manifest names no such file")


def sync_folder(folder: Path) -> None:
    """Flushes the entries of a folder to the disk, but not the files in it."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _list_files(folder: Path) -> Iterator[Path]:
    """Yields the files under a folder; refuses links and pipes, which Orbax opens."""
    for path in folder.iterdir():
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            yield from _list_files(path)
        elif stat.S_ISREG(mode):
            yield path
        else:
            raise CorruptCheckpointError(f"{path}: {files.ODD}{MAY_LEAD}")


def _check_file(folder: Path, record: FileRecord) -> None:
    path, relative = folder / record.path, PurePosixPath(record.path)
    if relative.is_absolute() or ".." in relative.parts or not relative.parts:
        raise CorruptCheckpointError(f"{path}: the manifest names a file {OUTSIDE}")
    with (
        _explain_read_errors(path),
        os.fdopen(files.open_regular(folder, record.path), "rb") as file,
    ):
        # The size first, so that a huge file is not read to its end.
        if os.fstat(file.fileno()).st_size != record.bytes:
            difference = "its size"
        elif hashlib.file_digest(file, "sha256").hexdigest() != record.sha256:
            difference = "SHA-256"
        else:
            return
    raise CorruptCheckpointError(
        f"{path}: the file is not what was written ({difference} differs)"
    )


@contextlib.contextmanager
def _explain_read_errors(path: Path) -> Iterator[None]:
    """Tells damage of a file from errors of the machine, which may go away."""
    try:
        yield
    except ValueError as error:  # no file can have such a name
        raise CorruptCheckpointError(f"{path}: cannot be read") from error
    except OSError as error:
        reason = format_reason(error)
        if error.errno not in DAMAGE:
            raise SetupError(
                f"{path} cannot be read: {reason}; its step may be whole: start again"
                " once it can be read, or move the step away to go on from an older one"
            ) from error
        warning = MAY_LEAD if reason == files.ODD else ""
        raise CorruptCheckpointError(f"{path}: {reason}{warning}") from error


def _encode(manifest: Manifest) -> bytes:
    content = {"format": FORMAT, **asdict(manifest)}
    digest = hashlib.sha256(json.dumps(content, sort_keys=True).encode())
    content["sha256"] = digest.hexdigest()
    return json.dumps(content, sort_keys=True, indent=1).encode()


def _decode(data: bytes) -> Manifest:
    content = files.parse_json(data)
    leaves = tuple(
        LeafRecord(
            check_type(str, leaf["name"]),
            check_type(str, leaf["dtype"]),
            tuple(check_type(int, size) for size in check_type(list, leaf["shape"])),
        )
        for leaf in check_type(list, content["leaves"])
    )
    records = tuple(
        FileRecord(
            check_type(str, file["path"]),
            check_type(int, file["bytes"]),
            check_type(str, file["sha256"]),
        )
        for file in check_type(list, content["files"])
    )
    step, meta = check_type(int, content["step"]), check_type(dict, content["meta"])
    return Manifest(step, meta, leaves, records)
