"""Gives private data a fingerprint that singles out neither a file nor a row.

A *fingerprint* lets a resumed run check that its data has not changed. It normally has
a digest of each file, under the file's name, and a checksum of each *block*, or part
of a large file, that the run has read. In a run with the setting `privacy`, these would
reveal more than differential privacy allows. A file may hold one person's data and be
named after their record number, a block may be one row, and the list of blocks that
have been read would give away which rows were sampled, which must stay secret.

So all of them are merged into one digest for the data, or for each site with files of
its own, before anything is stored or sent to another process. That digest covers every
row, whether it is sampled or not, so someone could use it to confirm a guess of the
whole data, but not a guess of one row or file.
"""

import hashlib
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.base.storage.caches.entries import load_cached
from diamond.runtime.base.storage.caches.rule import stamp_sources
from diamond.runtime.core.data.blocks import BlockChecksums, BlockFile
from diamond.runtime.core.data.dataset import (
    CONTENTS_KEY,
    Dataset,
    Fingerprint,
    LogFn,
    merge_dicts,
)
from diamond.runtime.core.data.sites.dataset import SiteDataset


def merge_digests(data: Dataset, root: Path, log: LogFn) -> Dataset:
    """Returns the data with one digest in place of those of its files and blocks.

    Args:
        data: A dataset whose examples can be read by index, or one that joins such
            datasets of several sites.
        root: The directory of the data, whose cache remembers large files' digests.
        log: A function that is told when a large file has to be read to its end.

    Raises:
        DataError: If a file cannot be read.
    """
    rows: Any = data
    if not (isinstance(data, SiteDataset) and data.summaries):
        merged = _merge(data.fingerprint, CONTENTS_KEY, root, log)
        return replace(rows, fingerprint=merged)  # type: ignore[no-any-return]
    # In this case each site has files of its own. Its *summary*, the description of its
    # data that goes to the other processes, lists their digests, so those are replaced
    # too.
    datasets, summaries = dict(rows.datasets), list(data.summaries)
    for site, own in datasets.items():
        merged = _merge(own.fingerprint, f"{CONTENTS_KEY} of site {site}", root, log)
        datasets[site] = replace(own, fingerprint=merged)
        summaries[site] = summaries[site] | {"digests": merged.digests, "checksums": {}}
    parts = [own.fingerprint for own in datasets.values()]
    whole = replace(
        data.fingerprint,
        digests=merge_dicts(part.digests for part in parts),
        checksums={},
        merged=merge_dicts(part.merged for part in parts),
    )
    return replace(data, datasets=datasets, summaries=(*summaries,), fingerprint=whole)


def _merge(fingerprint: Fingerprint, key: str, root: Path, log: LogFn) -> Fingerprint:
    """Replaces all digests of contents by one, which is stored under `key`."""
    contents = {k: x for k, x in fingerprint.digests.items() if CONTENTS_KEY in k}
    # A coordinator has only placeholder data of the right shapes, which has no digests
    # to merge.
    if not contents:
        return fingerprint
    blocks = [_digest_blocks(file, root, log) for file in fingerprint.files.values()]
    digest = hashlib.sha256(json.dumps([contents, blocks]).encode()).hexdigest()
    settings = {k: x for k, x in fingerprint.digests.items() if k not in contents}
    digests = settings | {key: digest}
    return replace(fingerprint, digests=digests, checksums={}, merged=contents)


def _digest_blocks(file: BlockChecksums, root: Path, log: LogFn) -> str:
    """Returns a digest of the checksums of all of a file's blocks."""
    # Under `privacy`, a table has been read whole, so all its checksums are known
    # already.
    if not isinstance(file, BlockFile):
        return hashlib.sha256(file.checksums.tobytes()).hexdigest()
    stamps = stamp_sources([file.path])

    def read_all() -> str:
        size = format_bytes(stamps[file.path].size)
        log(f"reading {size} of data once, so that the run can recognize it again")
        for block_index in range(len(file.checksums)):
            file.read(block_index)
        return hashlib.sha256(file.checksums.tobytes()).hexdigest()

    return str(load_cached(root, ("checksums", file.block_bytes), stamps, read_all))
