"""Refuses a corpus that would be learned with the quotes and commas of its records.

JSON and CSV files without the field for text are read as plain files. That is right
for the few such files among source code, and a mistake if they are much of the corpus.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from diamond.dsl.vocabulary.data import MAX_LOST, Text
from diamond.runtime.core.data.corpus import documents
from diamond.runtime.core.data.readers.streams import HEAD_BYTES, open_stream
from diamond.runtime.failures import DataError, as_data_error

MARKUP_PROBLEMS = {
    "chats": "has conversations, which `data text` learns as JSON, with braces and "
    "quotes: use `data chats`",
    "markup": "is learned as it is written, with its quotes and commas: if it has "
    "records, name the field that has their text, as in `field = content`",
}
NUM_SAMPLES = 200


def check_markup(paths: Sequence[Path], field: str | None, config: Text) -> None:
    """Raises `DataError` if more than a tenth of some files' bytes is markup."""
    if config.markup == "learn" or not paths:
        return
    with as_data_error("the data cannot be read"):
        ends = np.cumsum([path.stat().st_size for path in paths])
    # A corpus may have millions of files, so only some are read, by their size.
    offsets = (np.arange(NUM_SAMPLES) + 0.5) * ends[-1] / NUM_SAMPLES
    files, counts = np.unique(np.searchsorted(ends, offsets), return_counts=True)
    findings = [
        (int(count), paths[file], kind)
        for file, count in zip(files, counts, strict=True)
        if (kind := _find_kind(paths[file], field))
    ]
    if sum(count for count, _, _ in findings) > MAX_LOST * NUM_SAMPLES:
        _, path, kind = max(findings)
        raise DataError(
            f"{path} {MARKUP_PROBLEMS[kind]}; or accept that with `markup = learn`"
        )


def _find_kind(path: Path, field: str | None) -> str | None:
    with open_stream(path) as stream:
        kind = documents.find_markup(path, stream.read(HEAD_BYTES))
    return None if not kind or documents.has_records(path, field) else kind
