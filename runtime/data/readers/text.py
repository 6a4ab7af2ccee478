"""Reads text for next-token prediction.

The corpus is held in memory as one token array, either raw bytes or the output of a
Hugging Face tokenizer. Training batches are windows at random offsets, sampled with
replacement. The default corpus is the source of Python's standard library, which needs
no download.
"""

import dataclasses
import functools
import hashlib
import os
import sysconfig
import zlib
from pathlib import Path

import jax
import numpy as np

from diamond.dsl.vocabulary.data import Text
from diamond.runtime.data import old_formats
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    CONTENTS_KEY,
    Batch,
    Fingerprint,
    LogFn,
)
from diamond.runtime.data.options import ReadOptions
from diamond.runtime.data.paths import find_files, make_digest_key
from diamond.runtime.data.readers.corpus import (
    Bytes,
    EncodedCorpus,
    Tokens,
    read_documents,
)
from diamond.runtime.data.sampling import Integers, draw_bits, split_held_out
from diamond.runtime.deprecated import OldDatasetNames
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.system.notes import as_warning

BYTE_VOCAB_SIZE = 256
# The default corpus has this many bytes, few enough to load without noticeable delay.
DEFAULT_CORPUS_BYTES = 8 * 2**20
# Text is held out in chunks of this many tokens from across the corpus, because its end
# may not be representative. Small corpora use smaller chunks, of at least one window.
CHUNK_TOKENS = 16 * 2**10
MIN_CHUNKS = 64
# This many evaluation windows suffice to estimate the loss to about 1%.
MAX_HELD_OUT_WINDOWS = 512
SKIPPED_DIRS = ("site-packages", "dist-packages", "test", "tests")


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class TextDataset(OldDatasetNames):
    """Serves token windows `x` and the same windows shifted by one token as `y`.

    Attributes:
        train_text: 1-D array of training tokens.
        held_out_text: 1-D array of evaluation tokens.
        context: Tokens per window.
        batch_size: Windows per step.
        seed: Seed for the window offsets.
        fingerprint: Digests that identify the corpus in checkpoints.
        num_classes: Vocabulary size.
        separator: ID of the end-of-document token, across which the model masks
            attention. None for plain causal attention.
    """

    train_text: Tokens
    held_out_text: Tokens
    context: int
    batch_size: int
    seed: int
    fingerprint: Fingerprint
    num_classes: int
    separator: int | None

    @property
    def num_examples(self) -> int:
        """Number of non-overlapping training windows, which defines one epoch."""
        return max(1, (len(self.train_text) - 1) // self.context)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the slice `rows` of a step's randomly positioned windows."""
        num_starts = len(self.train_text) - self.context
        bits = draw_bits(self.seed, step, self.batch_size)[rows]
        return self._read(self.train_text, (bits % num_starts).astype(np.int64))

    def held_out(self) -> Batch:
        """Returns up to `MAX_HELD_OUT_WINDOWS` evenly spaced, disjoint windows."""
        num_windows = max(0, (len(self.held_out_text) - 1) // self.context)
        num_selected = min(num_windows, MAX_HELD_OUT_WINDOWS)
        windows = np.linspace(0, num_windows - 1, num_selected).astype(np.int64)
        return self._read(self.held_out_text, windows * self.context)

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns `int32[batch, context]` for both `x` and `y`."""
        shape = jax.ShapeDtypeStruct((self.batch_size, self.context), np.int32)
        return {"x": shape, "y": shape}

    def to_rows(self) -> ArrayDataset:
        """Returns the text as disjoint windows, one in each row.

        Unlike windows at random offsets, rows can be dealt to sites and counted.
        """
        text, count, held_out = self.train_text, self.num_examples, self.held_out()
        arrays = {}
        for shift, name in enumerate("xy"):
            windows = text[shift : shift + count * self.context].reshape(count, -1)
            arrays[name] = np.concatenate([windows, held_out[name].astype(text.dtype)])
        train, rest = np.split(np.arange(len(arrays["x"])), [count])
        fields = self.batch_size, self.seed, self.num_classes, self.fingerprint
        return ArrayDataset(arrays, train, rest, *fields, separator=self.separator)

    def _read(self, text: Tokens, starts: Integers) -> Batch:
        # One extra token provides the target of the last position.
        indices = starts[:, None] + np.arange(self.context + 1)
        tokens = text[indices].astype(np.int32)
        return {"x": tokens[:, :-1], "y": tokens[:, 1:]}


def open_text(config: Text, options: ReadOptions, context: int) -> TextDataset:
    """Loads and tokenizes a corpus and splits off the held-out text.

    Args:
        config: File pattern, tokenizer, batch size and held-out fraction.
        options: Their seed decides the offsets of the windows.
        context: Tokens per window.

    Raises:
        DataError: If no file matches, a file is no text, or the corpus is too short.

    Example:
        >>> data = open_text(Text(batch=2), ReadOptions(), context=16)
        >>> batch = data.batch_at(0)
        >>> batch["x"].shape, (batch["x"][:, 1:] == batch["y"][:, :-1]).all().item()
        ((2, 16), True)
    """
    root, log, is_raw = options.root, options.log, options.rules.reads_raw_text
    checksums, marker = {}, {}
    paths: list[Path] = []
    if config.files is None:
        texts = [read_standard_library()]
    else:
        if is_raw:
            paths, texts = old_formats.read_corpus(root, config.files, log)
            marker = old_formats.FORMAT_1_MARKER
        else:
            paths = find_files(root, config.files, skips_hidden=True)
            needs_utf8 = config.tokenizer is not None
            texts = read_documents(paths, needs_utf8=needs_utf8, log=log)
        checksums = {
            make_digest_key(path, root): f"{zlib.crc32(text.data):08x}"
            for path, text in zip(paths, texts, strict=True)
        }
    # The hash covers the concatenated text, so that renaming or re-splitting files does
    # not by itself prevent a resume.
    digest = hashlib.sha256()
    for text in texts:
        digest.update(text.data)
    if config.tokenizer is None:
        corpus = EncodedCorpus(np.concatenate(texts), BYTE_VOCAB_SIZE)
        unit, saved = "bytes", {}
    else:
        # The import is late, because `tokenizers` is an optional dependency.
        from diamond.runtime.data.readers.tokens import encode_documents

        corpus = encode_documents(texts, config.tokenizer, config.separator, root, log)
        digest.update(corpus.tokens.data)
        unit = "tokens"
        saved = {"tokenizer": corpus.tokenizer_json, "separator": corpus.separator}
    if corpus.first_split is not None and not config.split_files:
        name = paths[corpus.first_split] if paths else "the default corpus"
        fact = f"`{config.separator}` occurs inside {name}"
        if not _may_cut_attention(fact, is_raw, log):
            corpus = corpus._replace(separator=None)
    train_text, held_out_text = _split_text(
        corpus.tokens, context, config.held_out, unit
    )
    fingerprint = Fingerprint(
        {CONTENTS_KEY: digest.hexdigest()}, checksums, preprocessing={**saved, **marker}
    )
    return TextDataset(
        train_text,
        held_out_text,
        context,
        batch_size=config.batch,
        seed=options.seed,
        fingerprint=fingerprint,
        num_classes=corpus.vocab_size,
        separator=corpus.separator,
    )


def _may_cut_attention(fact: str, is_raw: bool, log: LogFn) -> bool:
    """Warns of a separator inside a file, and returns whether to mask attention.

    Attention is normally cut at each separator, so that documents do not see each
    other. The model cannot tell a separator inside a file from one at its end, so
    attention is then not cut at all. Only a run from the first release (`is_raw`) keeps
    cutting it.
    """
    if is_raw:
        old_formats.warn(log, f"attention is cut where the separator {fact}")
        return True
    warning = as_warning(
        f"the separator {fact}, so attention is not cut at any separator, "
        "which could hide a question from its answer: set `separator` to a token that "
        "the files do not contain, or `split_files = true` if it divides a file into "
        "unrelated documents"
    )
    log(warning)
    return False


def _split_text(
    text: Tokens, context: int, fraction: float, unit: str
) -> tuple[Tokens, Tokens]:
    """Returns the training text and a held-out `fraction` of randomly chosen chunks."""
    window_length = context + 1
    if len(text) < window_length:
        raise DataError(
            f"the text has {len(text):,} {unit}, but a window needs {window_length:,}: "
            "add more text, or reduce `context`"
        )
    if fraction and len(text) < 2 * window_length:
        raise DataError(
            f"the text has {len(text):,} {unit}, but one training window and one "
            f"held-out window need {2 * window_length:,}: add more text, reduce "
            "`context`, or set `held_out = 0`"
        )
    chunk_length = max(window_length, min(CHUNK_TOKENS, len(text) // MIN_CHUNKS))
    # The last chunk absorbs the remainder.
    chunks = np.split(text, np.arange(1, len(text) // chunk_length) * chunk_length)

    def concat_chunks(indices: Integers) -> Tokens:
        # The empty slice keeps this valid if no chunk is held out.
        return np.concatenate([text[:0], *(chunks[i] for i in indices)])

    train, held_out = split_held_out(len(chunks), fraction)
    return concat_chunks(train), concat_chunks(held_out)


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


def _read_file(path: Path) -> Bytes:
    with as_data_error(f"{path} cannot be read"):
        return np.fromfile(path, np.uint8)
