"""Resolves data file paths safely and manages the on-disk cache directory.

A scheme (a training configuration file) may come from an untrusted source, so it may
only read regular files inside the directory that contains it, called `root` here.
Absolute paths, `..` and symlinks that escape `root` are rejected.
"""

import contextlib
import fnmatch
import hashlib
import json
import stat
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from diamond.dsl.legality.data import find_path_problem
from diamond.runtime.data.dataset import CONTENTS_KEY
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.storage import files
from diamond.runtime.storage.untrusted_json import parse_json

# This subdirectory of `root` holds decoded images, tokenized text and converted tables.
CACHE_DIR = ".diamond"
# Arrays up to this size are loaded into memory, and larger ones are read in blocks. The
# two are fingerprinted differently, so changing the limit would break checkpoints.
MAX_EAGER_BYTES = 64 * 2**20
MAX_CACHED_BYTES = 256 * 2**20  # `load_cached` reads no larger result back.
# Windows, macOS and Synology add these files and directories, and hide them without a
# dot.
SYSTEM_NAMES = ("Thumbs.db", "desktop.ini", "__MACOSX", "@eaDir")


def make_cache_dir(root: Path) -> Path:
    """Creates the git-ignored cache directory if necessary and returns its path.

    Raises:
        OSError: If the directory is not writable.
    """
    cache_dir = root / CACHE_DIR
    files.make_directory(cache_dir)
    files.remove_partials(cache_dir)
    if not (cache_dir / ".gitignore").exists():
        files.write_atomic(cache_dir, ".gitignore", b"*\n")
    return cache_dir


def restrict_access(copy: Path, sources: Sequence[Path]) -> None:
    """Closes a cached file or folder to the users who may not read all its sources."""
    # The copy may be missing or another user's, and some file systems have no modes.
    with contextlib.suppress(OSError):
        # An untrusted scheme's folder may come with a link to anywhere as its cache.
        if copy.is_symlink() or copy.parent.is_symlink():
            return
        own, denied = copy.stat(), 0
        # Resolving is slow, and a million images share a few folders.
        folders = {(x.resolve() if x.is_symlink() else x).parent for x in sources}
        folders = {folder.resolve() for folder in folders}
        folders |= {parent for folder in folders for parent in folder.parents}
        # A folder that also contains the copy guards it already.
        for path in (*sources, *folders.difference(copy.resolve().parents)):
            status = path.stat()
            needed = 0o011 if stat.S_ISDIR(status.st_mode) else 0o044  # Enter, or read.
            granted = status.st_mode & needed
            if not granted & stat.S_IRWXO:
                denied |= stat.S_IRWXO
                if not granted & stat.S_IRWXG or status.st_gid != own.st_gid:
                    denied |= stat.S_IRWXG
        if own.st_mode & denied:
            copy.chmod(stat.S_IMODE(own.st_mode) & ~denied)


def make_cache_key(identity: bytes) -> str:
    """Returns a short hash of `identity`, for use as a file name in the cache."""
    return hashlib.sha256(identity).hexdigest()[:16]


def load_cached(root: Path, key: object, compute: Callable[[], Any]) -> Any:
    """Returns the result of `compute()`, from the cache if that has it under `key`.

    The result always passes through JSON, so tuples come back as lists. The `repr` of
    `key` must change whenever the result would.
    """
    name = f"{make_cache_key(repr(key).encode())}.json"
    with contextlib.suppress(OSError, ValueError):  # The file is missing or corrupt.
        return read_sealed_json(root / CACHE_DIR, name)
    text = seal_json(compute())
    with contextlib.suppress(OSError):  # The next start simply computes it again.
        files.write_atomic(make_cache_dir(root), name, text)
    return json.loads(text.partition(b"\n")[2])


def seal_json(value: object) -> bytes:
    """Returns a value as JSON, after a line with a digest by which damage is found."""
    content = json.dumps(value).encode()
    return f"{make_cache_key(content)}\n".encode() + content


def read_sealed_json(
    directory: Path, name: str, max_bytes: int = MAX_CACHED_BYTES
) -> Any:
    """Returns the value in a file that has a result of `seal_json`.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If it is damaged.
    """
    text = files.read_regular(directory, name, max_bytes)
    digest, _, content = text.partition(b"\n")
    if digest.decode() != make_cache_key(content):
        raise ValueError(f"{name} is damaged")
    return parse_json(content)


def stat_file(path: Path) -> tuple[int, int]:
    """Returns a file's size in bytes and modification time in nanoseconds."""
    status = path.stat()
    return status.st_size, status.st_mtime_ns


def find_files(root: Path, pattern: str, *, skips_hidden: bool = False) -> list[Path]:
    """Returns the sorted files under `root` that match a glob pattern.

    Args:
        root: Directory that must contain all matches.
        pattern: Relative glob such as `corpus/*.txt`. `**` matches recursively.
        skips_hidden: Whether wildcards pass over hidden names, as in a shell.

    Raises:
        DataError: If the pattern escapes `root`, matches no file, or matches one that
            `find_file` would reject.
    """
    _check_pattern(root, pattern)
    with as_data_error(
        f"`{pattern}` is not a valid file pattern", (ValueError, OSError)
    ):
        paths = sorted(
            path
            for path in root.glob(pattern)
            if not (path.name.endswith(files.CLAIM_SUFFIX) or path.is_dir())
        )
    if skips_hidden:
        wanted = [part for part in Path(pattern).parts if is_hidden(part)]
        paths = [p for p in paths if not _has_hidden_part(p.relative_to(root), wanted)]
    if not paths:
        raise DataError(
            f"no file matches `{pattern}` in {root.absolute()}: mend the path, or give "
            "another folder as `--data-root`, if the command has that option"
        )
    real_root = root.resolve()  # The root is resolved once for thousands of files.
    for path in paths:
        _check_file(real_root, path)
    return paths


def is_hidden(name: str) -> bool:
    """Returns whether a file or directory is the system's rather than the user's."""
    return name.startswith(".") or name in SYSTEM_NAMES


def _has_hidden_part(path: Path, wanted: Sequence[str]) -> bool:
    """Returns whether a part of `path` is hidden and matches no `wanted` pattern."""
    return any(
        is_hidden(part) and not any(fnmatch.fnmatchcase(part, x) for x in wanted)
        for part in path.parts
    )


def find_file(root: Path, name: str, *, allow_symlink: bool = False) -> Path:
    """Returns `root / name` after checking that it is safe to read.

    Args:
        root: Directory that must contain the file.
        name: Relative path of the file.
        allow_symlink: Whether to allow a symlink whose target is outside `root`.

    Raises:
        DataError: If the path escapes `root`, is missing, or is not a regular file.
    """
    _check_pattern(root, name)
    _check_file(root.resolve(), root / name, allow_symlink=allow_symlink)
    return root / name


def _check_pattern(root: Path, pattern: str) -> None:
    if reason := find_path_problem(pattern):
        raise DataError(f"`{pattern}` {reason}; use a path under {root.absolute()}")


def _check_file(real_root: Path, path: Path, *, allow_symlink: bool = False) -> None:
    try:
        real_path = path.resolve(strict=True)
        mode = real_path.stat().st_mode
    except FileNotFoundError:
        raise DataError(f"no such file: {path.absolute()}") from None
    except (OSError, RuntimeError) as error:
        raise DataError(f"{path} cannot be read: {error}") from error
    if not allow_symlink and not real_path.is_relative_to(real_root):
        raise DataError(
            f"{path} is a link to {real_path}, outside the scheme's directory; copy "
            "the file instead"
        )
    # Reading a FIFO or a device could block forever.
    if not stat.S_ISREG(mode):
        raise DataError(f"{path} is not a regular file")


def make_digest_key(path: Path, root: Path) -> str:
    """Returns the key under which checkpoints store a file's digest.

    Example:
        >>> make_digest_key(Path("study/data/x.npy"), Path("study"))
        'data contents of data/x.npy'
    """
    return f"{CONTENTS_KEY} of {path.relative_to(root).as_posix()}"


def compute_legacy_digest(paths: Sequence[Path], root: Path) -> str:
    """Computes the combined digest of all array files that older checkpoints store.

    Files above `MAX_EAGER_BYTES` contribute their mtime instead of their contents.
    """
    digest = hashlib.sha256()
    for path in paths:
        num_bytes, mtime_ns = stat_file(path)
        header = f"{path.relative_to(root).as_posix()}\0{num_bytes}\0"
        digest.update(header.encode("utf-8", "surrogateescape"))
        is_small = num_bytes <= MAX_EAGER_BYTES
        digest.update(path.read_bytes() if is_small else str(mtime_ns).encode())
    return digest.hexdigest()
