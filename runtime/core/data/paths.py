"""Resolves data file paths safely.

A scheme (a training configuration file) may come from an untrusted source, so it may
only read regular files inside the directory that contains it, called `root` here.
Absolute paths, `..` and symlinks that escape `root` are rejected.
"""

import fnmatch
import hashlib
import stat
from collections.abc import Callable, Sequence
from pathlib import Path

from diamond.dsl.legality.data import find_path_problem
from diamond.runtime.base.storage import files
from diamond.runtime.core.data.dataset import CONTENTS_KEY
from diamond.runtime.core.data.patterns import expand_pattern, list_completions
from diamond.runtime.failures import DataError, as_data_error

# Arrays up to this size are loaded into memory, and larger ones are read in blocks. The
# two are fingerprinted differently, so changing the limit would break checkpoints.
MAX_EAGER_BYTES = 64 * 2**20
# Windows, macOS and Synology add these files and directories, and hide them without a
# dot.
SYSTEM_NAMES = ("Thumbs.db", "desktop.ini", "__MACOSX", "@eaDir")


def stat_file(path: Path) -> tuple[int, int]:
    """Returns a file's size in bytes and modification time in nanoseconds.

    A copy or a change of mode can keep both, so neither ends a run that reads it.
    A cache needs the stricter stamp of `storage/caches/rule.py`.
    """
    status = path.stat()
    return status.st_size, status.st_mtime_ns


def digest_file(path: Path, count: Callable[[int], object] = lambda size: None) -> str:
    """Returns a file's SHA-256, and calls `count` with the size of each part read.

    Raises:
        DataError: If the file cannot be read.
    """
    digest = hashlib.sha256()
    with as_data_error(f"{path} cannot be read"), path.open("rb") as file:
        while chunk := file.read(2**18):
            digest.update(chunk)
            count(len(chunk))
    return digest.hexdigest()


def find_files(root: Path, pattern: str, *, skips_hidden: bool = False) -> list[Path]:
    """Returns the sorted files under `root` that match a glob pattern.

    Args:
        root: Directory that must contain all matches.
        pattern: Relative glob such as `corpus/*.txt`. `**` matches recursively. If
            it matches nothing as it stands, the rules of `patterns.py` apply.
        skips_hidden: Whether wildcards pass over hidden names, as in a shell.

    Raises:
        DataError: If the pattern escapes `root`, matches no file, or matches one that
            `find_file` would reject.
    """
    paths = _match(root, pattern, skips_hidden)
    # Each listed name must exist, so that a missing shard is noticed.
    for name in [] if paths else expand_pattern(pattern):
        if not (found := _complete(root, name, skips_hidden)):
            raise DataError(
                f"no file matches `{name}` in {root.absolute()}: correct the path, or "
                "give another folder as `--data-root`, if the command has that option"
            )
        paths += found
    paths = sorted(set(paths))
    real_root = root.resolve()  # The root is resolved once for thousands of files.
    for path in paths:
        _check_file(real_root, path)
    return paths


def is_absent(root: Path, pattern: str) -> bool:
    """Returns whether a pattern names neither a file nor a folder under `root`."""
    try:
        has_files = (_complete(root, x, False) for x in expand_pattern(pattern))
        return not (any(root.glob(pattern)) or any(has_files))
    except DataError, ValueError, OSError, NotImplementedError:
        # Opening the files will report the invalid pattern. `Path.glob` raises the last
        # of these errors for an absolute one.
        return False


def _complete(root: Path, name: str, skips_hidden: bool) -> list[Path]:
    """Returns the files of the first completion of a name that has any."""
    matches = (_match(root, x, skips_hidden) for x in list_completions(name))
    return next(filter(None, matches), [])


def _match(root: Path, pattern: str, skips_hidden: bool) -> list[Path]:
    _check_pattern(root, pattern)
    with as_data_error(
        f"`{pattern}` is not a valid file pattern", (ValueError, OSError)
    ):
        paths = [
            path
            for path in root.glob(pattern)
            if not (path.name.endswith(files.CLAIM_SUFFIX) or path.is_dir())
        ]
    if skips_hidden:
        wanted = [part for part in Path(pattern).parts if is_hidden(part)]
        paths = [p for p in paths if not _has_hidden_part(p.relative_to(root), wanted)]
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
    is_inside = real_path.is_relative_to(real_root) or is_blob(real_path, real_root)
    if not allow_symlink and not is_inside:
        raise DataError(
            f"{path} is a link to {real_path}, outside the scheme's directory; copy "
            "the file instead"
        )
    # Reading a FIFO or a device could block forever.
    if not stat.S_ISREG(mode):
        raise DataError(f"{path} is not a regular file")


def is_blob(real_path: Path, real_root: Path) -> bool:
    """Returns whether a root in the cache of Hugging Face keeps a file's bytes there.

    A snapshot in that cache consists of links to the blobs of the same repository.
    """
    blobs = real_path.parent
    return blobs.name == "blobs" and blobs.with_name("snapshots") in real_root.parents


def make_digest_key(path: Path, root: Path) -> str:
    """Returns the key under which checkpoints store a file's digest.

    Example:
        >>> make_digest_key(Path("study/data/x.npy"), Path("study"))
        'data contents of data/x.npy'
    """
    return f"{CONTENTS_KEY} of {path.relative_to(root).as_posix()}"
