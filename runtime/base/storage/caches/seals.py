"""Detects corrupt cache files by their checksums.

A small file of JSON carries its own digest. A large file has a *seal* beside it,
`NAME.seal`, with its checksum and the time at which it last changed.
"""

import contextlib
import hashlib
import json
import os
import zlib
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import parse_json

MAX_JSON_BYTES = 256 * 2**20


def make_cache_key(identity: bytes) -> str:
    """Returns a short hash of `identity`, for use as a file name in the cache."""
    return hashlib.sha256(identity).hexdigest()[:16]


def write_sealed_json(path: Path, value: object) -> None:
    """Writes a value as JSON, after a line with a digest by which damage is found."""
    content = json.dumps(value).encode()
    with files.open_atomic(path) as file:
        file.write(f"{make_cache_key(content)}\n".encode() + content)


def read_sealed_json(path: Path) -> Any:
    """Returns the value that `write_sealed_json` has written.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If it is damaged.
    """
    # A read takes as much memory as its limit allows.
    limit = min(path.lstat().st_size, MAX_JSON_BYTES)
    digest, _, content = files.read_regular(path.parent, path.name, limit).partition(
        b"\n"
    )
    if digest.decode() != make_cache_key(content):
        raise ValueError(f"{path.name} is damaged")
    return parse_json(content)


def find_seal(path: Path) -> Path:
    """Returns the path of a file's seal, which may not exist."""
    return path.with_name(f"{path.name}.seal")


def seal_file(path: Path) -> None:
    """Records the checksum of a file that is complete."""
    write_sealed_json(
        find_seal(path), [compute_checksum(path), path.stat().st_ctime_ns]
    )


def read_checksum(path: Path) -> int | None:
    """Returns the checksum in a file's seal, or None if the file has no seal."""
    with contextlib.suppress(OSError, ValueError):
        return int(read_sealed_json(find_seal(path))[0])
    return None


def check_seal(path: Path, *, reads_all: bool = False) -> None:
    """Checks that a file is as it was sealed.

    A start cannot afford to read a whole cache, so the file is read only if something
    has touched it. `reads_all` reads it anyway, which also finds a fault of the disk.

    Raises:
        OSError: If the file or its seal cannot be read.
        ValueError: If either is damaged.
    """
    checksum, sealed_ns = read_sealed_json(find_seal(path))
    changed_ns = path.lstat().st_ctime_ns
    if reads_all or changed_ns != sealed_ns:
        # Without a time, the seal has every later check read the file and fail too.
        verified_ns = changed_ns if compute_checksum(path) == checksum else None
        if verified_ns != sealed_ns:
            with contextlib.suppress(OSError):  # The cache may be read-only.
                write_sealed_json(find_seal(path), [checksum, verified_ns])
        if verified_ns is None:
            raise ValueError(f"{path} is damaged")


def compute_checksum(path: Path) -> int:
    """Reads a whole file, and returns the checksum that its seal would have."""
    checksum = 0
    with os.fdopen(files.open_regular(path.parent, path.name), "rb") as file:
        while chunk := file.read(2**18):
            checksum = zlib.crc32(chunk, checksum)
    return checksum
