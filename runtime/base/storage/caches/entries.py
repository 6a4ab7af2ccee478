"""Looks up the cache entry derived from some source files, or builds it once.

An entry is a folder `KIND-PURPOSE-VERSION`. `PURPOSE` is a digest of what was asked
for, such as a folder of images at one size, and `VERSION` one of the sources' names and
stamps. A changed source thus never leads to its old entry. A new version replaces the
others of its purpose, so that the cache does not grow with each change.
"""

import contextlib
import functools
import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches import inventory, rule
from diamond.runtime.base.storage.caches.marks import mark_in_use
from diamond.runtime.base.storage.caches.seals import (
    make_cache_key,
    read_sealed_json,
    write_sealed_json,
)
from diamond.runtime.base.system.notes import NoteFn

# A table may have thousands of files, so each place is searched for stale entries once.
_searched: set[Path] = set()


def load_entry[T](
    root: Path,
    kind: str,
    purpose: object,
    stamps: Mapping[Path, rule.Stamp],
    read: Callable[[Path], T],
    write: Callable[[Path], None],
    note: NoteFn | None = None,
) -> T:
    """Returns the contents of an entry, which then stays until this process ends.

    Args:
        root: The folder of the data.
        kind: A key of `inventory.DATA_KINDS`.
        purpose: Its `repr` changes whenever the same sources would give other contents.
        stamps: The stamps that the sources had before anything was read from them.
        read: Reads the entry's folder, or raises one of `rule.READ_ERRORS`.
        write: Completes or mends that folder. Other processes wait meanwhile.
        note: Receives a warning if stale entries take much room.

    Raises:
        OSError: If the entry cannot be written.
    """
    choices = _list_choices(root, kind, purpose, stamps)
    for entry in filter(rule.is_real_folder, choices):
        mark_in_use(entry)
        rule.restrict_access(entry, stamps)
        with contextlib.suppress(*rule.READ_ERRORS):
            (entry / rule.ORIGIN).lstat()  # Without it, the entry would stay stale.
            return read(entry)
    entry = rule.make_entry(root, choices, stamps)
    with files.lock_directory(entry):
        _replace_versions(kind, entry, stamps)  # This comes first, to make room.
        rule.write_origin(entry / rule.ORIGIN, entry.name, stamps)
        with contextlib.suppress(*rule.READ_ERRORS):  # Another process was first.
            return read(entry)
        if note and entry.parent not in _searched:
            _searched.add(entry.parent)
            inventory.warn_of_stale(entry.parent, note)
        write(entry)
        return read(entry)


def _list_choices(
    root: Path, kind: str, purpose: object, stamps: Mapping[Path, rule.Stamp]
) -> list[Path]:
    """Returns the folders in which an entry may be."""
    sources = [(str(x).removeprefix(f"{root}/"), *stamp) for x, stamp in stamps.items()]
    version = make_cache_key(ascii(sources).encode())
    # The user's cache serves many roots, whereas `.diamond/` moves with its own.
    keys = (make_cache_key(ascii((x, purpose)).encode()) for x in ("", root.resolve()))
    return [x / f"{kind}-{next(keys)}-{version}" for x in rule.list_places(root)]


def _replace_versions(
    kind: str, entry: Path, stamps: Mapping[Path, rule.Stamp]
) -> None:
    """Deletes an entry's other versions, or leaves them stale if they are in use."""
    versions = entry.parent.glob(f"{entry.name[:-16]}{'[0-9a-f]' * 16}")
    for other in filter(rule.is_real_folder, set(versions) - {entry}):
        rule.restrict_access(other, stamps)
        with contextlib.suppress(OSError):  # It may be a colleague's.
            # If images were only added, the origin would still call the copy current.
            (other / rule.ORIGIN).unlink(missing_ok=True)
            inventory.delete_entries([inventory.find_entry(kind, other)])


def load_cached(
    root: Path,
    key: object,
    stamps: Mapping[Path, rule.Stamp],
    compute: Callable[[], Any],
) -> Any:
    """Returns the result of `compute()`, from the cache if that has it under `key`.

    The result always passes through JSON, so tuples come back as lists. The `repr` of
    `key` must change whenever the same sources would give another result.
    """
    compute = functools.cache(compute)
    with contextlib.suppress(OSError):  # The next start simply computes it again.
        return load_entry(
            root,
            "statistics",
            _name_purpose(root, key, stamps),
            stamps,
            lambda entry: read_sealed_json(entry / "result.json"),
            lambda entry: write_sealed_json(entry / "result.json", compute()),
        )
    return json.loads(json.dumps(compute()))


def is_cached(root: Path, key: object, stamps: Mapping[Path, rule.Stamp]) -> bool:
    """Returns whether `load_cached` will find its result, unless that is damaged."""
    choices = _list_choices(
        root, "statistics", _name_purpose(root, key, stamps), stamps
    )
    return any(os.path.lexists(entry / "result.json") for entry in choices)


def _name_purpose(root: Path, key: object, stamps: Mapping[Path, rule.Stamp]) -> object:
    return key, [os.path.relpath(path, root) for path in stamps]
