"""Copies the files that a scheme names from a bucket to a cache of limited size.

The *scheme*, which declares a run, names its data and weights by relative paths. The
command line gives the *location*, the bucket's folder from which those paths start. A
scheme itself can thus never make Diamond contact an address.

Each location has a *cache folder*, `data-DIGEST`, which the code calls `top`. Inside
it, the local directory `PROTOCOL/BUCKET/PREFIX` mirrors the location. That directory is
the *root*, against which the run resolves the scheme's paths. When the cache is full,
files that no running process needs are deleted.

The tokens of a corpus stay in the bucket, unless they are few. The root gets an empty
file in place of each such object, and a *listing* of their sizes and versions. With
that, any process that is given the root can read them by ranges (`ranges.py`).
"""

import contextlib
import fcntl
import fnmatch
import functools
import hashlib
import json
import math
import os
import re
import zlib
from collections.abc import Callable, Collection, Sequence
from pathlib import Path, PurePosixPath

from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.dsl.vocabulary import Scheme, Table, Text
from diamond.dsl.vocabulary.data import get_path_arguments
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.dsl.vocabulary.queries.roles import SITE
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import find_copies
from diamond.runtime.base.storage.caches import marks, rule
from diamond.runtime.base.system.background import (
    map_in_background,
    repeat_in_background,
)
from diamond.runtime.core.data.corpus import first_start, store_index, token_files
from diamond.runtime.core.data.patterns import (
    LIST,
    RANGE,
    expand_pattern,
    list_completions,
    list_side_files,
)
from diamond.runtime.extensions.buckets.bucket import NUM_THREADS, Bucket, Entry
from diamond.runtime.extensions.buckets.bucket_copy import find_copy
from diamond.runtime.failures import SetupError, wrap_os_errors

LIMIT_VARIABLE, DEFAULT_GIB = "DIAMONDC_DATA_CACHE_GIB", "50"
REPORT_SECONDS = 10.0
# A source with up to so many bytes of tokens is downloaded, which is as fast as to
# sample it. Stored runs depend on the number, since it decides their fingerprint.
MAX_DOWNLOADED_TOKEN_BYTES = 16 * 2**20
# Readers of data cache their results, such as tokenized text, in this subfolder of the
# root (`storage/caches/`). A local file that the bucket lacks is normally deleted as
# outdated, but the files in this subfolder are exempt.
_CONVERTED = f"{rule.CACHE_DIR}/"
# These are the cache folders that this process uses. Each has a shared `flock` until
# the process ends, which keeps other processes from deleting its files.
_in_use: dict[Path, int] = {}


def download_root(
    location: Path,
    scheme: Scheme,
    note: Callable[[str], None],
    whole: Collection[Path] = (),
) -> Path:
    """Downloads a scheme's files from `location`, and returns the local root.

    `whole` has the local paths of files to download even if they seem to have tokens.

    Raises:
        SetupError: If the bucket cannot be read, or the files exceed the cache.
    """
    bucket = Bucket(location)
    by_glob = _search(bucket, scheme)
    wanted = {k: v for x in by_glob.values() for k, v in x.items()}
    texts: set[str] = set()
    listing: dict[str, Entry] = {}
    for source in _list_sources(scheme):
        named = _select_source(source, wanted)
        tokens = _list_tokens(bucket, named)
        texts.update(
            x for x in named.keys() - tokens if not x.endswith(store_index.SUFFIX)
        )
        wanted |= tokens
        if sum(entry.size for entry in tokens.values()) > MAX_DOWNLOADED_TOKEN_BYTES:
            listing |= tokens
    digest = hashlib.sha256(bucket.url.encode()).hexdigest()[:16]
    root = (top := find_copies() / f"data-{digest}") / location
    left = {name for name in listing if root / name not in whole}
    with wrap_os_errors(f"{find_copies()} cannot be written"):
        root.mkdir(parents=True, exist_ok=True)
        # With a lock in place of the mark, the next line would wait for ever.
        marks.mark_in_use(top, may_lock=False)
        with files.lock_directory(find_copies()):
            for path in _list_files(root):
                own = path.relative_to(root).as_posix()
                is_named = any(_matches(own.split("/"), x.parts) for x in by_glob)
                is_current = own in wanted and _is_copy(path, wanted[own])
                # Another process may be looking for the empty file at this moment.
                is_current |= own in left and not path.stat().st_size
                is_named |= own in wanted
                if is_named and not is_current and not own.startswith(_CONVERTED):
                    path.unlink()
            wanted = {name: x for name, x in wanted.items() if name not in left}
            missing, done = [x for x in wanted if not (root / x).exists()], list[int]()
            num_bytes = sum(wanted[x].size for x in missing)
            advice = f"; instead, {first_start.ADVICE}" if texts else ""
            _make_room(top, {root / x for x in wanted}, num_bytes, advice)
            sizes = {root / x: wanted[x].size for x in missing if x in texts}
            has_tokenizer = bool(getattr(scheme.data, "tokenizer", None))
            first_start.warn_of_long_start(sizes, has_tokenizer, note, downloads=True)
            _write_listing(root, scheme, listing, left)
            if missing:
                size = (
                    f"{format_count(len(missing), 'file')}, {format_bytes(num_bytes)}"
                )
                note(f"downloading {size}, from {bucket.url}")

            def download(name: str) -> None:
                bucket.download(name, wanted[name], root / name)
                os.utime(root / name, ns=(to_mtime(wanted[name]),) * 2)
                done.append(wanted[name].size)

            def report() -> None:
                note(f"{len(done):,} files, {format_bytes(sum(done))}, have arrived")

            with repeat_in_background(report, REPORT_SECONDS, ignore=OSError):
                map_in_background(download, missing, NUM_THREADS)
    return root


def read_listing(root: Path, scheme: Scheme) -> dict[str, Entry]:
    """Returns the objects that `download_root` has last left in the bucket, by name."""
    if not (path := _find_listing(root, scheme)).exists():
        return {}
    with wrap_os_errors(f"{find_copies()} cannot be read"):
        return {name: Entry(*x) for name, x in json.loads(path.read_bytes()).items()}


def _find_listing(root: Path, scheme: Scheme) -> Path:
    """Returns the listing's path. Runs on other files of the root have their own."""
    patterns = ascii(_list_sources(scheme)).encode()
    return root / _CONVERTED / f"listing-{hashlib.sha256(patterns).hexdigest()[:16]}"


def _write_listing(
    root: Path, scheme: Scheme, listing: dict[str, Entry], left: Collection[str]
) -> None:
    """Saves a listing, and makes an empty file for each object that is `left` out."""
    path = _find_listing(root, scheme)
    if listing or path.exists():
        path.parent.mkdir(exist_ok=True)
        files.write_atomic(path.parent, path.name, json.dumps(listing).encode())
    for name in left:
        if not (root / name).exists():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).touch()


def _list_sources(scheme: Scheme) -> list[str]:
    """Returns the `files` of each source and held-out text, if the data is a corpus."""
    names = get_path_arguments(scheme.data) if isinstance(scheme.data, Text) else {}
    return [x for key, x in names.items() if isinstance(x, str) and key != "tokenizer"]


def _select_source(source: str, named: dict[str, Entry]) -> dict[str, Entry]:
    """Returns those of some objects that belong to a source with these `files`."""
    patterns = _list_patterns(Scheme("source", data=Text(files=source)))
    globs = [x for pattern in patterns for xs in _complete(pattern) for x in xs]
    own = [x for x in named if any(_matches(x.split("/"), y.parts) for y in globs)]
    return {name: named[name] for name in own}


def _list_tokens(bucket: Bucket, own: dict[str, Entry]) -> dict[str, Entry]:
    """Returns the files of tokens among a source's objects, or its store's pieces."""
    endings = (*token_files.SUFFIXES, ".idx", ".ds.index", ".ds.loss", ".ds.metadata")
    found = {name: own[name] for name in own if name.endswith(endings)}
    for name in own:
        if name.endswith(store_index.SUFFIX):
            found |= bucket.list_all(name.removesuffix(store_index.SUFFIX))
    return found


def download_config(location: Path, folder: str) -> Path:
    """Returns a directory with the `config.json` of a model in a bucket, if any."""
    bucket, name = Bucket(location), str(PurePosixPath(folder, CONFIG))
    directory = find_copy(location) / folder
    if entry := bucket.find(name):
        with wrap_os_errors(f"{find_copies()} cannot be written"):
            bucket.download(name, entry, directory / CONFIG)
    return directory


def _list_patterns(scheme: Scheme) -> list[PurePosixPath]:
    """Returns globs for all files that a scheme names: data, model and weights."""
    names = [*get_path_arguments(scheme.data).values(), get_folder(scheme.model)]
    names += [scheme.train.pretrained, get_adapter_folder(scheme)]
    texts = [x.replace(SITE, "*") for x in names if isinstance(x, str)]
    # Ranges are left to `_matches`, since each pattern takes a request of its own.
    listed = (each for text in texts for each in (text, *expand_pattern(text, [LIST])))
    patterns = [*map(PurePosixPath, dict.fromkeys(listed))]
    if isinstance(scheme.data, Table):  # SAS keeps labels in a file beside the table.
        patterns += [x.with_name("*.sas7bcat") for x in patterns if "sas7" in x.suffix]
    return patterns


def _complete(pattern: PurePosixPath) -> list[list[PurePosixPath]]:
    """Returns each completion of a corpus's pattern, followed by its side files."""
    paths = map(PurePosixPath, list_completions(str(pattern)))
    # Here a folder's name already matches all that is inside it.
    return [[x, *list_side_files(x)] for x in paths if pattern not in x.parents]


def _search(bucket: Bucket, scheme: Scheme) -> dict[PurePosixPath, dict[str, Entry]]:
    """Returns the objects that a scheme names, for each glob that has been tried."""
    found: dict[PurePosixPath, dict[str, Entry]] = {}
    is_corpus = isinstance(scheme.data, Text)
    for pattern in _list_patterns(scheme):
        for globs in _complete(pattern) if is_corpus else [[pattern]]:
            found |= {x: list_matches(bucket, x) for x in globs}
            # As in `find_files`, a file of that name ends the search, but no folder.
            names = (PurePosixPath(x).name for x in found[globs[0]])
            if any(_matches([x], globs[0].parts[-1:]) for x in names):
                break
    return found


def list_named(bucket: Bucket, scheme: Scheme) -> dict[str, Entry]:
    """Returns the objects that a scheme names."""
    return {k: v for x in _search(bucket, scheme).values() for k, v in x.items()}


def list_matches(
    bucket: Bucket, pattern: PurePosixPath, folder: str = ""
) -> dict[str, Entry]:
    """Returns the objects that a glob matches, listing no folder that it cannot match.

    In a recursive call, `folder` is a path that matches the first parts of the glob,
    and the search continues below it.
    """
    parts = list(PurePosixPath(folder).parts)
    rest = list(pattern.parts[len(parts) :])
    while rest and not re.search(r"[*?\[{]", rest[0]):
        parts.append(rest.pop(0))
    path = "/".join(parts)
    if path != folder and not rest and (entry := bucket.find(path)) and entry.size:
        return {path: entry}
    if not rest or rest[0] == "**":
        entries = bucket.list_all(path)
    else:
        entries, folders = bucket.list_folder(path)
        for name in sorted(folders):
            if _matches([PurePosixPath(name).name], rest[:1]):
                entries |= list_matches(bucket, pattern, name)
    return {k: v for k, v in entries.items() if _matches(k.split("/"), pattern.parts)}


def _matches(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    """Returns whether a glob matches a file, or a folder above it.

    Example:
        >>> _matches(["a", "b", "c.txt"], ["**", "*.txt"]), _matches(["a", "b"], ["b"])
        (True, False)
        >>> [_matches([name], ["{08..10}.*"]) for name in ("09.bin", "11.bin")]
        [True, False]
    """
    if not pattern or not parts:
        return not pattern
    if pattern[0] == "**":
        return any(_matches(parts[i:], pattern[1:]) for i in range(len(parts)))
    is_match = parts[0] == pattern[0] or _compile(pattern[0]).match(parts[0])
    return bool(is_match) and _matches(parts[1:], pattern[1:])


@functools.lru_cache
def _compile(part: str) -> re.Pattern[str]:
    """Returns the regular expression for one part of a glob, which may have ranges."""
    choices = {part, *expand_pattern(part, [RANGE])}
    return re.compile("|".join(map(fnmatch.translate, choices)))


def to_mtime(entry: Entry) -> int:
    """Returns the time of modification to give an object's copy, in nanoseconds.

    Readers of data notice a changed file by its size and time, but the store's times
    may have only whole seconds. So the fraction of a second is derived from the
    object's version, which tells apart two versions from the same second.
    """
    return int(entry.modified) * 10**9 + zlib.crc32(entry.tag.encode()) % 10**9


def _is_copy(path: Path, entry: Entry) -> bool:
    status = path.stat()
    return (status.st_size, status.st_mtime_ns) == (entry.size, to_mtime(entry))


def _list_files(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


def _make_room(top: Path, wanted: set[Path], num_bytes: int, advice: str) -> None:
    """Makes room for `num_bytes` in the cache, and marks the folder `top` as in use.

    Files that no process needs are deleted, beginning with the cache folder that was
    used longest ago. `wanted` has the files in `top` that this run needs. What
    has been converted from them is neither deleted nor counted, since a corpus that
    nearly fills the cache would otherwise be tokenized again at every start. A refusal
    ends with `advice`.
    """
    text, limit = os.environ.get(LIMIT_VARIABLE, DEFAULT_GIB), math.nan
    with contextlib.suppress(ValueError):
        limit = float(text) * 2**30
    if not limit >= 0:
        raise SetupError(
            f"{LIMIT_VARIABLE} is `{text}`: set it to a number, such as 50"
        )
    os.utime(top)
    spare, needed = {}, num_bytes
    for other in sorted(top.parent.glob("data-*"), key=lambda x: x.stat().st_mtime_ns):
        is_idle = _is_idle(other)
        for path in _list_files(other):
            is_kept = other == top or path.match(rule.PARTY_FILES)
            if is_kept and _CONVERTED in path.as_posix():
                continue
            with contextlib.suppress(FileNotFoundError):
                if is_idle and path not in wanted:
                    spare[path] = path.stat().st_size
                else:
                    needed += path.stat().st_size
    if needed > limit:
        raise SetupError(
            f"the cache of data may hold {format_bytes(limit)}, but this run and "
            f"others on this host need {format_bytes(needed)}: raise {LIMIT_VARIABLE}, "
            f"and set XDG_CACHE_HOME to a disk that has the space{advice}"
        )
    excess = needed + sum(spare.values()) - limit
    for path, size in spare.items():
        if excess > 0:
            path.unlink(missing_ok=True)
            excess -= size
    if top not in _in_use:
        _in_use[top] = os.open(top, os.O_RDONLY)
        with contextlib.suppress(OSError):  # The file system may have no `flock`.
            fcntl.flock(_in_use[top], fcntl.LOCK_SH)


def _is_idle(top: Path) -> bool:
    """Returns whether no process holds the lock of the cache folder `top`."""
    descriptor = os.open(top, os.O_RDONLY)
    try:
        return files.try_flock(descriptor, wait=False)
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)
