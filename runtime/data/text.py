"""Datasets of text, whose tokens are its bytes or those of a tokenizer."""

import dataclasses
import functools
import hashlib
import os
import sysconfig
import zlib
from pathlib import Path

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.data import Text
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    CONTENTS,
    Batch,
    Fingerprint,
    LogFn,
    no_log,
)
from diamond.runtime.data.paths import find_files, name_contents
from diamond.runtime.data.sampling import Integers, random_bits, split_held_out
from diamond.runtime.failures import DataError

VOCABULARY = 256
# Bytes of the default corpus: few enough to be read in an instant.
DEFAULT_SIZE = 8 * 2**20
# Held-out text is taken in chunks from all over the corpus, not from its end, which
# may be of another kind. A small corpus is cut into smaller ones, of at least a window.
CHUNK_SIZE = 16 * 2**10
MIN_CHUNKS = 64
# Held-out windows that are evaluated: enough to know the loss to about 1 %.
MAX_HELD_OUT = 512
SKIPPED_FOLDERS = ("site-packages", "dist-packages", "test", "tests")

Bytes = NDArray[np.uint8]
Tokens = NDArray[np.unsignedinteger]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class TextDataset:
    """Windows of a text, in which the target of each token is the next one.

    Attributes:
        train_text: The tokens to train on.
        held_out_text: The tokens held out.
        context: Tokens in a window.
        batch: Windows a step.
        seed: Seed of the windows.
        fingerprint: What identifies the text.
        classes: The size of the vocabulary.
        separator: The token after each document, whose tokens attend to no others; None
            where all attend to all before them.
    """

    train_text: Tokens
    held_out_text: Tokens
    context: int
    batch: int
    seed: int
    fingerprint: Fingerprint
    classes: int = VOCABULARY
    separator: int | None = None

    @property
    def num_examples(self) -> int:
        """The number of windows that the text to train on is long."""
        return max(1, (len(self.train_text) - 1) // self.context)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns windows that start anywhere in the text, drawn for each step."""
        num_starts = len(self.train_text) - self.context
        bits = random_bits(self.seed, step, self.batch)[rows]
        return self._read(self.train_text, (bits % num_starts).astype(np.int64))

    def held_out(self) -> Batch:
        """Returns windows of the held-out text that do not overlap, evenly spaced."""
        count = max(0, (len(self.held_out_text) - 1) // self.context)
        windows = np.linspace(0, count - 1, min(count, MAX_HELD_OUT)).astype(np.int64)
        return self._read(self.held_out_text, windows * self.context)

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
        shape = jax.ShapeDtypeStruct((self.batch, self.context), np.int32)
        return {"x": shape, "y": shape}

    def _read(self, text: Tokens, starts: Integers) -> Batch:
        indices = starts[:, None] + np.arange(self.context + 1)
        tokens = text[indices].astype(np.int32)
        return {"x": tokens[:, :-1], "y": tokens[:, 1:]}


def open_text(
    term: Text, root: Path, seed: int, context: int, log: LogFn = no_log
) -> TextDataset:
    """Opens the text files that a term names, by default Python's standard library.

    Raises:
        DataError: If no file matches, or the text is shorter than a window.

    Example:
        >>> data = open_text(Text(batch=2), Path("."), seed=0, context=16)
        >>> batch = data.batch_at(0)
        >>> batch["x"].shape, (batch["x"][:, 1:] == batch["y"][:, :-1]).all().item()
        ((2, 16), True)
    """
    checksums = {}
    if term.files is None:
        texts = [read_standard_library()]
    else:
        paths = find_files(root, term.files)
        texts = _read_files(paths)
        checksums = {
            name_contents(path, root): f"{zlib.crc32(part.data):08x}"
            for path, part in zip(paths, texts, strict=True)
        }
    vocabulary, separator = VOCABULARY, None
    preprocessing: dict[str, str | int | None] = {}
    # One digest of the whole text, which may be spread over other files next time.
    digest = hashlib.sha256()
    for part in texts:
        digest.update(part.data)
    text: Tokens
    if term.tokenizer is None:
        text = np.concatenate(texts)
    else:
        from diamond.runtime.data.tokens import encode_documents

        text, vocabulary, separator, definition = encode_documents(
            texts, term.tokenizer, term.separator, root, log
        )
        digest.update(text.data)
        preprocessing = {"tokenizer": definition, "separator": separator}
    unit = "bytes" if term.tokenizer is None else "tokens"
    _check_length(len(text), context, term.held_out, unit)

    size = max(context + 1, min(CHUNK_SIZE, len(text) // MIN_CHUNKS))
    # The last chunk also has the rest of the text.
    chunks = np.split(text, np.arange(1, len(text) // size) * size)
    train_text, held_out_text = (
        np.concatenate([text[:0], *(chunks[i] for i in indices)])  # there may be none
        for indices in split_held_out(len(chunks), term.held_out)
    )
    return TextDataset(
        train_text,
        held_out_text,
        context,
        term.batch,
        seed,
        Fingerprint(
            {CONTENTS: digest.hexdigest()}, checksums, preprocessing=preprocessing
        ),
        vocabulary,
        separator,
    )


def read_standard_library() -> Bytes:
    """Returns the source of Python's standard library, the first 8 MiB by file name."""
    return _read_sources(Path(sysconfig.get_path("stdlib")))


@functools.lru_cache(maxsize=1)
def _read_sources(root: Path) -> Bytes:
    paths: list[Path] = []
    for folder, subfolders, names in os.walk(root):
        # Changed in place, which keeps `os.walk` out of the others.
        subfolders[:] = [name for name in subfolders if name not in SKIPPED_FOLDERS]
        paths += [Path(folder, name) for name in names if name.endswith(".py")]
    paths = sorted(path for path in paths if path.is_file())
    if not paths:
        raise DataError(
            f"the standard library's source is not in {root}: name your own `files`"
        )
    sizes = np.cumsum([path.stat().st_size for path in paths])
    num_files = int(np.searchsorted(sizes, DEFAULT_SIZE)) + 1
    return np.concatenate(_read_files(paths[:num_files]))[:DEFAULT_SIZE]


def _read_files(paths: list[Path]) -> list[Bytes]:
    try:
        return [np.fromfile(path, np.uint8) for path in paths]
    except OSError as error:
        raise DataError(f"the text cannot be read: {error}") from error


def _check_length(size: int, context: int, held_out: float, unit: str) -> None:
    window = context + 1
    if size < window:
        raise DataError(
            f"the text has {size:,} {unit} and a window needs {window:,}: name more "
            "text, or make `context` smaller"
        )
    if held_out and size < 2 * window:
        raise DataError(
            f"the text has {size:,} {unit}, and a window to train on and one to hold "
            f"out need {2 * window:,}: name more text, make `context` smaller, or "
            "set `held_out = 0`"
        )
