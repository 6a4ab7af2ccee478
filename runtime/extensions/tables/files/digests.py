"""Fingerprints a table's files, to reuse cached results and to detect changed data.

A cached result, such as the statistics of a large table, is reused only while the files
keep their stamps (`storage/caches/`). A checkpoint stores a hash of each file, so
that a run is not resumed on other data.
"""

import hashlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage.caches.entries import load_cached
from diamond.runtime.base.storage.caches.rule import stamp_file
from diamond.runtime.core.data.paths import make_digest_key
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    count_rows,
    list_paths,
)

# This many bytes are hashed at each end of a file. The end of a Parquet file holds its
# metadata.
HASHED_BYTES = 64 * 2**10


def load_or_compute(
    root: Path, blocks: Sequence[RowBlock], settings: object, compute: Callable[[], Any]
) -> Any:
    """Returns `compute()`, from the cache if the files and `settings` are unchanged.

    The result must be JSON-serializable. Computing it may read the whole table, which
    can take minutes.
    """
    # The blocks have the rows of the files as they were opened, whatever came since.
    stamps = {x.file.path: x.file.stamp or stamp_file(x.file.path) for x in blocks}
    return load_cached(root, (settings, count_rows(blocks).tolist()), stamps, compute)


def hash_file_ends(blocks: Sequence[RowBlock], root: Path) -> dict[str, str]:
    """Returns the SHA-256 of each file's size and its first and last bytes.

    This identifies a large file cheaply. The hash misses a change in the middle that
    keeps the size. Such a change is detected when training reads that block of rows,
    since a run also keeps a checksum of each block that it has read.
    """
    digests = {}
    for path in list_paths(blocks):
        with path.open("rb") as file:
            num_bytes = os.fstat(file.fileno()).st_size
            digest = hashlib.sha256(f"{num_bytes}\0".encode())
            digest.update(file.read(HASHED_BYTES))
            file.seek(max(0, num_bytes - HASHED_BYTES))
            digest.update(file.read(HASHED_BYTES))
        digests[make_digest_key(path, root)] = digest.hexdigest()
    return digests
