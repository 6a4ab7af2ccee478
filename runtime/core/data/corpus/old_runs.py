"""Reads text as the releases up to 0.3.0 did, for the runs that they began.

Those releases took every file for one plain document, and drew windows at random
offsets, with replacement. They held the text in memory, so it is small enough to be
read whole here too.
"""

import contextlib
import hashlib
import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from diamond.runtime.core.data import old_formats
from diamond.runtime.core.data.corpus import documents
from diamond.runtime.core.data.corpus.encoder import TextEncoder, Vocabulary
from diamond.runtime.core.data.corpus.sequence import TokenSequence
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.paths import find_files
from diamond.runtime.core.data.readers import streams
from diamond.runtime.core.data.sampling import Integers, draw_bits
from diamond.runtime.failures import DataError, as_data_error

PART_BYTES = 32 * 2**20  # No passage crosses a multiple of this many bytes.
NOTE = (
    "this run began under an earlier release, and keeps drawing its windows at random, "
    "so that an epoch misses a third of the text"
)


@dataclass(frozen=True)
class RandomWindows:
    """The `Order` that draws each window's first token anew."""

    num_tokens: int
    context: int
    batch_size: int
    seed: int

    @property
    def num_windows(self) -> list[int]:
        """The number of disjoint windows in the only source."""
        return [(self.num_tokens - 1) // self.context]

    def count_rows(self, num_steps: int) -> list[int]:
        """Returns the number of rows in the first `num_steps` steps."""
        return [num_steps * self.batch_size]

    def find_windows(self, step: int) -> tuple[Integers, Integers]:
        """Returns the source's index and the window's start for each row of a step."""
        bits = draw_bits(self.seed, step, self.batch_size)
        starts = (bits % (self.num_tokens - self.context)).astype(np.int64)
        return np.zeros_like(starts), starts


def make_encoder(vocabulary: Vocabulary, is_raw: bool) -> TextEncoder:
    """Returns the old encoder. With `is_raw`, it takes a file's bytes as they are."""

    def read(path: Path) -> Iterator[documents.Passage]:
        if not is_raw:
            needs_utf8 = vocabulary.tokenizer is not None
            yield from documents.read_plain(path, needs_utf8=needs_utf8, cut=_cut)
            return
        yield from map(documents.Passage, _cut(io.BytesIO(_read_text(path, is_raw))))
        yield documents.Passage(b"", is_last=True)

    return TextEncoder(vocabulary, read, f"old {is_raw}")


def _cut(stream: io.BufferedIOBase) -> Iterator[bytes]:
    text = stream.read()
    for offset in range(0, len(text), PART_BYTES):
        start = documents.align_to_character(text, offset)
        stop = documents.align_to_character(text, offset + PART_BYTES)
        yield from documents.cut_passages(io.BytesIO(text[start:stop]))


def _read_text(path: Path, is_raw: bool) -> bytes:
    if is_raw:
        with as_data_error("the text cannot be read"):
            return path.read_bytes()
    with streams.open_stream(path) as stream:
        return stream.read()


def compute_digest(
    paths: Sequence[Path], tokens: TokenSequence, vocabulary: Vocabulary, is_raw: bool
) -> str:
    """Returns the digest of the text and its tokens, as checkpoints have it."""
    digest = hashlib.sha256()
    if vocabulary.tokenizer is not None:
        for path in paths:
            digest.update(_read_text(path, is_raw))
    for block in tokens.iter_blocks():
        digest.update(block.data)
    return digest.hexdigest()


def find_raw_files(root: Path, pattern: str, log: LogFn) -> list[Path]:
    """Returns all matching files, as format 1 does, and warns if one is no text."""
    paths = find_files(root, pattern)
    visible: set[Path] = set()
    with contextlib.suppress(DataError):  # The search fails if all files are hidden.
        visible.update(find_files(root, pattern, skips_hidden=True))
    marks = (re.escape(mark) for pair in streams.ENCODINGS.values() for mark in pair)
    not_text = b"|".join([*streams.DECOMPRESSORS, *documents.CONTAINERS, *marks])
    for path in paths:
        with as_data_error("the text cannot be read"), path.open("rb") as file:
            head = file.read(streams.HEAD_BYTES)
        if path not in visible or re.match(not_text, head, re.DOTALL):
            old_formats.warn(log, f"the raw bytes of {path} count as text")
            break
    return paths
