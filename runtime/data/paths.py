"""Finds the data files of a scheme, which must be regular files under its folder.

A scheme may come from somebody else, and must not read files elsewhere.
"""

import hashlib
import stat
from collections.abc import Sequence
from pathlib import Path

from diamond.dsl.legality.data import find_path_problem
from diamond.runtime import files
from diamond.runtime.data.dataset import CONTENTS
from diamond.runtime.failures import DataError

# The folder, in that of the scheme, of what is converted or decoded once.
CACHE = ".diamond"
# Arrays up to this size are read into memory, larger ones in blocks. Checkpoints have a
# digest of the former, and type and shape of the latter: changing it would break them.
MAX_EAGER_BYTES = 64 * 2**20


def make_cache(root: Path) -> Path:
    """Returns the folder of what is converted or decoded once, which git ignores.

    Raises:
        OSError: If it cannot be written.
    """
    folder = root / CACHE
    files.make_folder(folder)
    with files.lock_folder(folder):
        if not (folder / ".gitignore").exists():
            files.write_atomic(folder, ".gitignore", b"*\n")
    return folder


def find_files(root: Path, pattern: str) -> list[Path]:
    """Returns the files under `root` that a pattern such as `corpus/*.txt` matches.

    They are sorted by name; `**` stands for any folders.

    Raises:
        DataError: If the pattern leads out of `root`, matches no file, or matches one
            that `find_file` refuses.
    """
    _check_pattern(root, pattern)
    try:
        paths = sorted(path for path in root.glob(pattern) if not path.is_dir())
    except (ValueError, OSError) as error:
        raise DataError(f"`{pattern}` is no file pattern: {error}") from error
    if not paths:
        raise DataError(f"no file matches `{pattern}` in {root.absolute()}")
    real_root = root.resolve()  # once, since there may be thousands of files
    for path in paths:
        _check_file(real_root, path)
    return paths


def find_file(root: Path, name: str, *, may_link: bool = False) -> Path:
    """Returns the path of a file under `root`.

    Args:
        root: The scheme's folder.
        name: The file.
        may_link: Whether links may lead out of `root`.

    Raises:
        DataError: If it leads out of `root`, also by a link, is missing, or is no
            regular file.
    """
    _check_pattern(root, name)
    _check_file(root.resolve(), root / name, may_link=may_link)
    return root / name


def _check_pattern(root: Path, pattern: str) -> None:
    reason = find_path_problem(pattern)
    if reason:
        raise DataError(f"`{pattern}` {reason}; name files under {root.absolute()}")


def _check_file(real_root: Path, path: Path, *, may_link: bool = False) -> None:
    try:
        real_path = path.resolve(strict=True)
        mode = real_path.stat().st_mode
    except FileNotFoundError:
        raise DataError(f"there is no file {path.absolute()}") from None
    except (OSError, RuntimeError) as error:
        raise DataError(f"{path} cannot be read: {error}") from error
    if not may_link and not real_path.is_relative_to(real_root):
        raise DataError(
            f"{path} is a link to {real_path}, outside of the scheme's folder; copy "
            "the file instead"
        )
    if not stat.S_ISREG(mode):
        raise DataError(f"{path} is no regular file")


def name_contents(path: Path, root: Path) -> str:
    """Returns the name of a file's digest in checkpoints."""
    return f"{CONTENTS} of {path.relative_to(root).as_posix()}"


def legacy_digest(paths: Sequence[Path], root: Path) -> str:
    """Returns the single digest that older checkpoints have of all arrays.

    Of files above `MAX_EAGER_BYTES` it covers size and time of change only.
    """
    digest = hashlib.sha256()
    for path in paths:
        status = path.stat()
        header = f"{path.relative_to(root).as_posix()}\0{status.st_size}\0"
        digest.update(header.encode("utf-8", "surrogateescape"))
        is_small = status.st_size <= MAX_EAGER_BYTES
        changed = str(status.st_mtime_ns).encode()
        digest.update(path.read_bytes() if is_small else changed)
    return digest.hexdigest()
