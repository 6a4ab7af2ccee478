"""Provides the corpus for a scheme that names no files, which needs no download."""

import functools
import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches.entries import load_entry
from diamond.runtime.base.storage.caches.rule import CACHE_DIR, WRITE_HINT
from diamond.runtime.base.storage.caches.seals import make_cache_key
from diamond.runtime.core.data.corpus.documents import Passage, cut_passages
from diamond.runtime.failures import DataError, as_data_error

# The default corpus has this many bytes, few enough to load without noticeable delay.
DEFAULT_CORPUS_BYTES = 8 * 2**20
SKIPPED_DIRS = ("site-packages", "dist-packages", "test", "tests")
Bytes = NDArray[np.uint8]


@functools.cache
def read_standard_library() -> Bytes:
    """Returns the first 8 MiB of Python's standard library source, in path order."""
    root = Path(sysconfig.get_path("stdlib"))
    paths: list[Path] = []
    for directory, subdirs, names in os.walk(root):
        # Assigning in place stops `os.walk` from entering the skipped directories.
        subdirs[:] = [name for name in subdirs if name not in SKIPPED_DIRS]
        paths += [Path(directory, name) for name in names if name.endswith(".py")]
    paths = sorted(path for path in paths if path.is_file())
    if not paths:
        raise DataError(
            f"the standard library's source is not in {root}: set `files` to a corpus"
        )
    cumulative_bytes = np.cumsum([path.stat().st_size for path in paths])
    num_files = int(np.searchsorted(cumulative_bytes, DEFAULT_CORPUS_BYTES)) + 1
    text = np.concatenate([_read_file(path) for path in paths[:num_files]])
    return text[:DEFAULT_CORPUS_BYTES]


def save_standard_library(root: Path) -> Path:
    """Returns a file with that text, which it writes to the cache for `root` once."""
    text = read_standard_library().tobytes()

    def read(entry: Path) -> Path:
        if files.read_regular(entry, "default.txt", len(text)) != text:
            raise ValueError("the default text is damaged")
        return entry / "default.txt"

    def write(entry: Path) -> None:
        files.write_atomic(entry, "default.txt", text)

    with as_data_error("the default text cannot be cached", hint=WRITE_HINT):
        return load_entry(root, "text", make_cache_key(text), {}, read, write)


def read_passages(path: Path) -> Iterator[Passage]:
    """Yields that file's text, which is cut off and so may end amid a character."""
    with as_data_error("the default text cannot be read"), path.open("rb") as file:
        yield from map(Passage, cut_passages(file))
    yield Passage(b"", is_last=True)


def name_standard_library(root: Path) -> Path:
    """Returns the path by which stored runs and sweeps know that text.

    No file lies there. The path of the cached file would not do, since it depends on
    which cache can be written.
    """
    key = make_cache_key(read_standard_library().tobytes())
    return root / CACHE_DIR / f"standard-library-{key}.txt"


def _read_file(path: Path) -> Bytes:
    with as_data_error(f"{path} cannot be read"):
        return np.fromfile(path, np.uint8)
