"""Tokenizes a table's column of free text, for a model such as a text classifier.

The model is one that `diamondc import` has converted, and the tokenizer comes from its
folder. Rows stay text until they are in a batch, for two reasons. Padded tokens usually
take more memory than the text. And a streamed table reads many blocks before its first
step, which would all have to be tokenized.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from diamond.dsl.vocabulary.data import Table
from diamond.runtime.base.console.hazards import as_hazard
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.imported.folder import ModelFolder
from diamond.runtime.extensions.tables.files.columns import read_strings
from diamond.runtime.extensions.tables.files.digests import load_or_compute
from diamond.runtime.extensions.tables.files.source import RowBlock, count_rows
from diamond.runtime.failures import DataError, as_data_error

# The tokenizer needs many times the memory of its texts, so it gets only this many at
# once.
TEXTS_PER_CALL = 256
# The model takes a limited number of tokens, so tokenizing all of a long text would be
# wasted. At first only its *head* is tokenized: its beginning, or its end if the
# tokenizer cuts texts on the left. The head has this many characters for each token
# that the model takes.
HEAD_CHARACTERS = 32
# Python needs about this many bytes for a text, besides its characters.
OBJECT_BYTES = 48
MAX_UNCACHED_ROWS = 10_000
# Most collections have a tail of long texts, which loses little by being cut.
MAX_CUT_SHARE = 0.5


class TextColumn(NamedTuple):
    """A column of texts, and how they become the model's inputs."""

    name: str
    tokenizer: Any  # The tokenizer is set neither to cut nor to pad.
    length: int  # An example has this many tokens.
    # This many of those tokens are left for the text, since special tokens such as
    # `[CLS]` take the rest.
    room: int
    cut_side: str
    head_labels: tuple[str, ...] = ()  # The model's own head names its outputs so.
    # A row takes this many bytes on average, once `survey` has measured it.
    row_bytes: int = 0

    def read(self, block: RowBlock) -> NDArray[Any]:
        """Returns a block's texts as `bytes` objects. A missing one is empty."""
        with block.wrap_errors(self.name):
            column = read_strings(block.read_column(self.name)).fill_null("")
        return np.asarray(column.cast(pa.binary()).to_numpy())

    def tokenize(self, texts: NDArray[Any]) -> NDArray[Any]:
        """Turns a result of `read` into `int32[rows, length]`, with -1 as padding."""
        tokens = np.full((len(texts), self.length), -1, np.int32)
        for row, encoding in zip(tokens, self._encode(texts), strict=True):
            encoding.truncate(self.room, direction=self.cut_side)
            ids = self.tokenizer.post_process(encoding).ids
            row[: len(ids)] = ids
        return tokens

    def _encode(self, texts: NDArray[Any]) -> Iterator[Any]:
        """Yields the tokens of each text, without the special ones.

        A long text may be cut, but never to fewer tokens than the model takes.
        """
        encode = partial(self.tokenizer.encode_batch, add_special_tokens=False)
        size = HEAD_CHARACTERS * self.length
        head = slice(-size, None) if self.cut_side == "left" else slice(size)
        for start in range(0, len(texts), TEXTS_PER_CALL):
            with as_data_error(f"`{self.name}` cannot be tokenized", (Exception,)):
                part = [text.decode() for text in texts[start : start + TEXTS_PER_CALL]]
                heads = encode([text[head] for text in part])
                for text, encoding in zip(part, heads, strict=True):
                    # Cutting a text may change the tokens near the cut. That does no
                    # harm if the head has at least twice the tokens that the model
                    # takes, since those near the cut are then discarded. Otherwise the
                    # whole text is tokenized.
                    is_short = len(text) > size and len(encoding) < 2 * self.length
                    yield encode([text])[0] if is_short else encoding

    def survey(
        self, blocks: Sequence[RowBlock], config: Table, log: LogFn, root: Path | None
    ) -> TextColumn:
        """Reads all texts, warns of empty and overlong ones, and sets `row_bytes`.

        In training, `root` is the directory under which the counts for a large table
        are cached. It is None for rows to predict. Nothing is cached then, and it is no
        error if all texts are empty.
        """
        num_rows = int(count_rows(blocks).sum())

        def count() -> list[int]:
            if num_rows > MAX_UNCACHED_ROWS:
                log(f"reading {num_rows:,} texts once, to count their tokens")
            sums = np.zeros(3, np.int64)
            for texts in map(self.read, blocks):
                sizes = np.fromiter(map(len, self._encode(texts)), np.int64)
                num_empty = sum(not text.strip() for text in texts)
                sums += num_empty, int((sizes > self.room).sum()), sum(map(len, texts))
            return list(map(int, sums))

        is_large = num_rows > MAX_UNCACHED_ROWS
        key = replace(config, batch=1), self.tokenizer.to_str(), self.length
        num_empty, num_cut, num_bytes = (
            load_or_compute(root, blocks, key, count) if root and is_large else count()
        )
        where = f"column `{self.name}`" + (f" of `{config.files}`" if root else "")
        if root and num_empty == num_rows:
            raise DataError(f"{where} is empty: set `text` to the column of texts")
        if num_empty:
            log(as_warning(f"{where} is empty in {num_empty:,} of {num_rows:,} rows"))
        cut = (
            f"{where} is cut to the model's {self.length:,} tokens in {num_cut:,} of "
            f"{num_rows:,} rows"
        )
        if root and num_cut > MAX_CUT_SHARE * num_rows:
            log(as_hazard("cut_texts", f"{cut}: import it with a larger `--length`"))
        elif num_cut:
            log(as_warning(cut))
        return self._replace(row_bytes=OBJECT_BYTES + num_bytes // num_rows)


def open_text_column(config: Table, folder: ModelFolder | None) -> TextColumn | None:
    """Loads the tokenizer of the imported model in `folder`, for a column of texts."""
    if not (folder and config.text):
        return None
    folder.check_source("table")
    files = folder.read_files(["tokenizer.json", "tokenizer_config.json"])
    advice = f"install it with `{format_extra_command('data')}`"
    with as_data_error("`text` needs tokenizers", (ImportError,), hint=advice):
        from tokenizers import Tokenizer, models
    with as_data_error(f"{folder.path} has no valid tokenizer", (Exception,)):
        tokenizer = Tokenizer.from_buffer(data := files["tokenizer.json"])
        if isinstance(tokenizer.model, models.Unigram):
            # The library `transformers` parses the vocabulary's JSON in Python, and
            # `tokenizers` in Rust. The two may differ in the last bit of a token's
            # score, which decides ties between tokenizations. The vocabulary is
            # therefore parsed again in Python, to get the same tokens as
            # `transformers`.
            model = parse_json(data)["model"]
            tokenizer.model = models.Unigram(
                [*map(tuple, model["vocab"])],
                unk_id=model.get("unk_id"),
                byte_fallback=model.get("byte_fallback", False),
            )
        settings = parse_json(files.get("tokenizer_config.json", b"{}"))
        side = "left" if settings.get("truncation_side") == "left" else "right"
        tokenizer.encode_special_tokens = bool(settings.get("split_special_tokens"))
    tokenizer.no_truncation()
    tokenizer.no_padding()
    # A BPE tokenizer with `dropout` splits words at random. That is turned off, since a
    # step must get the same batch again when a run resumes.
    if hasattr(tokenizer.model, "dropout"):
        tokenizer.model.dropout = None
    if (room := folder.length - tokenizer.num_special_tokens_to_add(False)) < 1:
        raise DataError(
            f"{folder.path} has no room for text: import with more `--length`"
        )
    return TextColumn(config.text, tokenizer, folder.length, room, side, folder.labels)
