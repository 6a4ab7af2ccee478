"""Turns documents into tokens: their bytes, or those of a Hugging Face tokenizer."""

import itertools
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.runtime.data.corpus.documents import Passage
from diamond.runtime.data.corpus.store import Encoded, Tally, add_case
from diamond.runtime.data.paths import find_file
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.storage.caches.seals import make_cache_key

BYTE_VOCAB_SIZE = 256
# This number is part of the store's keys. Raise it whenever a change of the code gives
# other tokens, batches or counts for the same files.
FORMAT = 1
# A batch has this much text, which the tokenizer spreads over all cores. Each passage
# counts some bytes more, so that a batch of empty records has an end too.
BATCH_BYTES, PASSAGE_OVERHEAD = 2**20, 64
# A longer stretch between separators is taken to be more than white space, without
# being decoded.
MAX_BLANK_TOKENS = 64


@dataclass(frozen=True)
class Vocabulary:
    """What the tokens of a corpus mean. By default, each is a byte.

    Attributes:
        size: The number of different tokens, including added ones.
        separator: The token that follows each document, or None.
        tokenizer: The `Tokenizer`, if there is one.
        definition: The contents of its `tokenizer.json`, to be saved for inference.
        digest: Identifies the tokenizer.
    """

    size: int = BYTE_VOCAB_SIZE
    separator: int | None = None
    tokenizer: Any = None
    definition: str | None = None
    digest: str = ""


def read_vocabulary(root: Path, name: str | None, separator: str | None) -> Vocabulary:
    """Returns the vocabulary of the `tokenizer.json` with this name, or that of bytes.

    Raises:
        DataError: If the tokenizer is unreadable, or lacks `separator`.
    """
    if name is None:
        return Vocabulary()
    from tokenizers import Tokenizer  # This library is an optional dependency.

    # Symlinks are allowed because the Hugging Face cache consists of them.
    path = find_file(root, name, allow_symlink=True)
    # `tokenizers` raises plain `Exception`.
    with as_data_error(f"{path} is not a valid tokenizer", (Exception,)):
        definition = path.read_bytes()
        tokenizer = Tokenizer.from_buffer(definition)
    # The file may enable truncation or padding, which would corrupt the corpus.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    token = None if separator is None else tokenizer.token_to_id(separator)
    if separator is not None and token is None:
        suggestion = did_you_mean(separator, tokenizer.get_vocab())
        raise DataError(
            f"{path} has no token `{separator}` for `separator`"
            + (f": {suggestion}" if suggestion else "")
        )
    size = tokenizer.get_vocab_size(with_added_tokens=True)
    return Vocabulary(
        size, token, tokenizer, definition.decode(), make_cache_key(definition)
    )


class TextEncoder:
    """The store's `Encoder` for text.

    Its tally has the kinds of the passages' notes, and `split` for each document that
    has text on both sides of a separator.
    """

    def __init__(
        self,
        vocabulary: Vocabulary,
        read: Callable[[Path], Iterator[Passage]],
        how: str,
    ) -> None:
        """Takes the function that reads a file, and a text `how` that identifies it."""
        self._vocabulary, self._read = vocabulary, read
        self.key = f"text {FORMAT} {vocabulary.digest} {vocabulary.separator} {how}"
        dtype = "<u2" if vocabulary.size <= 2**16 else "<u4"
        self.dtype = np.dtype("u1" if vocabulary.tokenizer is None else dtype)

    def encode_files(
        self, paths: Sequence[Path], skip: int
    ) -> Generator[Encoded, None, None]:
        """Yields the files' batches, except for the first `skip`."""
        seen = ""  # See `_follow`.
        for number, batch in enumerate(self._iter_batches(paths)):
            if number < skip:
                seen = "" if batch[-1][1].is_last else "text"
                continue
            tally: Tally = {}
            parts = self._encode(
                [passage.text for _, passage in batch], paths[batch[0][0]]
            )
            for (file, passage), tokens in zip(batch, parts, strict=True):
                for kind, details in passage.notes:
                    add_case(tally, kind, file, details)
                if (separator := self._vocabulary.separator) is None:
                    continue
                if seen or separator in tokens or not passage.is_last:
                    before, seen = seen, self._follow(seen, tokens)
                    if seen == "split" != before:
                        add_case(tally, "split", file, passage.place)
                if passage.is_last:
                    tokens.append(separator)
                    seen = ""
            if self._vocabulary.tokenizer is None:
                yield Encoded(np.frombuffer(b"".join(parts), self.dtype), tally)
            else:
                all_tokens = itertools.chain.from_iterable(parts)
                yield Encoded(np.fromiter(all_tokens, self.dtype), tally)

    def _iter_batches(
        self, paths: Sequence[Path]
    ) -> Iterator[list[tuple[int, Passage]]]:
        """Yields lists of passages, each with the index of its file."""
        batch, size = [], 0
        for file, path in enumerate(paths):
            for passage in self._read(path):
                batch.append((file, passage))
                if (size := size + len(passage.text) + PASSAGE_OVERHEAD) >= BATCH_BYTES:
                    yield batch
                    batch, size = [], 0
        if batch:
            yield batch

    def _encode(self, texts: list[bytes], path: Path) -> list[Any]:
        """Returns a list of tokens for each text, or without a tokenizer the texts."""
        if (tokenizer := self._vocabulary.tokenizer) is None:
            return texts
        strings = [text.decode("utf-8", "replace") for text in texts]
        message = f"{path}, or a file after it, cannot be tokenized"
        with as_data_error(message, (Exception,)):
            # This method is faster than `encode_batch`, since it keeps no offsets.
            encodings = tokenizer.encode_batch_fast(strings, add_special_tokens=False)
        return [encoding.ids for encoding in encodings]

    def _follow(self, seen: str, tokens: list[int]) -> str:
        """Returns what a document has shown so far, given its next tokens.

        That goes from "" to "text" at the first text, to "ended" at a separator after
        it, and to "split" at further text.
        """
        separator, tokenizer = self._vocabulary.separator, self._vocabulary.tokenizer
        if seen == "split" or (seen == "text" and separator not in tokens):
            return seen
        for is_separator, group in itertools.groupby(tokens, lambda x: x == separator):
            if is_separator:
                seen = seen and "ended"
            elif (
                len(run := list(group)) > MAX_BLANK_TOKENS
                or tokenizer.decode(run, skip_special_tokens=False).strip()
            ):
                if seen == "ended":
                    return "split"
                seen = "text"
        return seen
