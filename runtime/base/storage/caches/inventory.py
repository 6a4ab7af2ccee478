"""Lists the entries of all caches, and deletes them.

Diamond deletes only what it has created, so entries and their files are recognized by
their names, and no link is followed. A new cache needs a row in one of the two tables
here, and one in `docs/reference/caches.md`.
"""

import contextlib
import itertools
import re
import shlex
import stat
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import is_copy
from diamond.runtime.base.storage.caches import marks, rule
from diamond.runtime.base.system.notes import NoteFn, as_warning

_KEY = "[0-9a-f]" * 16
# These globs find each kind of entry in any place. The names that begin with a key are
# those of earlier releases, which nothing reads any more.
DATA_KINDS = {
    "table": (f"table-{_KEY}-{_KEY}", _KEY, f"{_KEY}.versions"),
    "images": (f"images-{_KEY}-{_KEY}", f"{_KEY}.npy"),
    "statistics": (f"statistics-{_KEY}-{_KEY}", f"{_KEY}.json"),
    "tokens": ("tokens",),
    "text": (f"text-{_KEY}-{_KEY}", f"standard-library-{_KEY}.txt"),
    "party": (rule.PARTY_FILES,),
}
# The user's cache directory has further kinds.
KINDS = DATA_KINDS | {
    "programs": ("programs",),
    "compiled": (f"compiled/{_KEY}",),
    "machine": (f"machine-*-{'[0-9a-f]' * 12}.json",),
    "downloads": (f"buckets/data-{_KEY}",),
    "checkpoints": ("buckets/[0-9a-f]*-*-*", "unsent"),
    "journal": ("compare.jsonl",),
}
# These kinds may be the only copy of a result, so they are never deleted.
KEPT_KINDS = ("party", "checkpoints", "journal")
# The programs of a `join` are stale once none has been used for this long.
COMPILED_SECONDS = 30 * 24 * 3600
MIN_STALE_BYTES = 2**30  # Fewer stale bytes are not worth a warning.
_OWN_FILE = re.compile(
    r"((\d+-\d+-)?[0-9a-f]{16,64}(-\d+|-compact)?"
    r"(\.(arrow|numbers|json|tokens|origin|program))?"
    r"|sources\.origin|pixels\.npy|result\.json|default\.txt|stale\.txt)(\.seal)?"
)


@dataclass(frozen=True)
class Entry:
    """One thing in a cache.

    Attributes:
        kind: A key of `KINDS`.
        path: Its file or folder. The stale tokens of a store are an entry of their own,
            with the same path as the others.
        sizes: The bytes in each of its files.
        is_stale: Whether its sources have changed or gone.
        source: The first of its sources, if that is known.
    """

    kind: str
    path: Path
    sizes: Mapping[Path, int]
    is_stale: bool = False
    source: Path | None = None


def list_entries(place: Path, kinds: Iterable[str]) -> Iterator[Entry]:
    """Yields the entries of some kinds in a `.diamond/` or in the user's cache."""
    if place.name == rule.CACHE_DIR:
        kinds = [x for x in kinds if x in DATA_KINDS and not place.is_symlink()]
    for kind in kinds:
        for path in sorted(x for glob in KINDS[kind] for x in place.glob(glob)):
            # The entry may be a colleague's private one, or have just been deleted.
            with contextlib.suppress(OSError):
                entry = find_entry(kind, path)
                parts = _split_tokens(entry) if kind == "tokens" else [_judge(entry)]
                yield from (part for part in parts if part.sizes)


def find_entry(kind: str, path: Path) -> Entry:
    """Returns the entry at `path` with its files, and never calls it stale."""
    if not rule.is_real_folder(path):
        paths = [path] if path.suffix else []
    elif kind in ("downloads", "checkpoints"):  # Their files have the bucket's names.
        paths = [x for x in path.rglob("*") if not x.match(rule.PARTY_FILES)]
    else:
        paths = [
            x
            for x in path.iterdir()
            if _OWN_FILE.fullmatch(files.strip_partial(x.name))
        ]
    sizes = {}
    for file in paths:
        with contextlib.suppress(FileNotFoundError):  # A run may be renaming it.
            if stat.S_ISREG((status := file.lstat()).st_mode):
                sizes[file] = status.st_size
    return Entry(kind, path, sizes)


def _judge(entry: Entry) -> Entry:
    """Adds to an entry whether it is stale, and its source."""
    if entry.kind == "compiled":
        last_use = max((path.lstat().st_mtime for path in entry.sizes), default=0)
        return replace(entry, is_stale=time.time() - last_use > COMPILED_SECONDS)
    if entry.kind in DATA_KINDS and entry.kind not in KEPT_KINDS:
        if entry.path / rule.ORIGIN not in entry.sizes:
            return replace(entry, is_stale=True)
        with contextlib.suppress(*rule.READ_ERRORS):
            _, sources, is_stale = rule.read_origin(entry.path / rule.ORIGIN)
            return replace(entry, is_stale=is_stale, source=next(iter(sources), None))
    return entry


def _split_tokens(store: Entry) -> list[Entry]:
    """Returns the current and the stale files of a store of tokens.

    Tokens are named after the contents of their sources (`data/corpus/store.py`), so
    they can have several origins. They are stale only if all of those are.
    """
    outdated, current = set[str](), set[str]()
    for path in (path for path in store.sizes if path.suffix == ".origin"):
        with contextlib.suppress(*rule.READ_ERRORS):
            content, _, is_stale = rule.read_origin(path)
            (outdated if is_stale else current).update((path.stem, content))
    keys = outdated - current
    stale = {path: size for path, size in store.sizes.items() if path.name[:16] in keys}
    rest = {path: size for path, size in store.sizes.items() if path not in stale}
    return [replace(store, sizes=rest), replace(store, sizes=stale, is_stale=True)]


def delete_entries(entries: Iterable[Entry]) -> list[str]:
    """Deletes the entries that may be deleted, and returns what has become of each.

    That is `deleted`, `kept`, `in use`, or `failed` if a file could not be deleted.
    """
    states = []
    for folder, group in itertools.groupby(entries, lambda entry: entry.path.parent):
        with marks.keep_users_out(folder) as used:
            states += [find_protection(x, used) or _delete(x) for x in group]
    return states


def find_protection(entry: Entry, used: set[str]) -> str | None:
    """Returns why an entry must stay, given the names in use in its folder, or None."""
    if entry.kind in KEPT_KINDS:
        return "kept"
    return "in use" if entry.path.name in used else None


def _delete(entry: Entry) -> str:
    try:
        for path in entry.sizes:
            path.unlink(missing_ok=True)
    except OSError:
        return "failed"
    # Running commands expect the folders of these two kinds to stay.
    if entry.kind not in ("programs", "downloads"):
        with contextlib.suppress(OSError):  # It is a file, or has files of the user's.
            entry.path.rmdir()
    return "deleted"


def warn_of_stale(place: Path, note: NoteFn) -> None:
    """Says how to delete the stale entries of a place, if they take much room."""
    stale = (entry for entry in list_entries(place, DATA_KINDS) if entry.is_stale)
    if (num_bytes := sum(sum(x.sizes.values()) for x in stale)) < MIN_STALE_BYTES:
        return
    command = ["diamondc", "cache", "--clear", "--stale"]
    if is_copy(place):  # A note would show the local copy of a bucket as its URL.
        command[-1] = "--kind=downloads"
    elif place.name == rule.CACHE_DIR:
        command.append(str(place.parent.absolute()))
    advice = f"`{shlex.join(command)}` deletes those that no run uses"
    note(
        as_warning(f"the cache has {format_bytes(num_bytes)} of stale copies: {advice}")
    )
