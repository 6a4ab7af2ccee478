"""Turns documents into tokens: their bytes, or those of a Hugging Face tokenizer.

`TextEncoder` gathers the passages of some files into batches of about a megabyte, and
tokenizes a batch at once. It puts the tokenizer's first tokens before each document and
the separator after it, and counts the documents that have a separator inside. The
batches are cut before they are tokenized, so an interrupted shard can skip those that
the store already has.
"""

import itertools
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.runtime.base.storage.caches.seals import make_cache_key
from diamond.runtime.core.data.corpus.documents import Passage, align_to_character
from diamond.runtime.core.data.corpus.store import Encoded, Tally, add_case
from diamond.runtime.core.data.paths import find_file
from diamond.runtime.failures import DataError, as_data_error

BYTE_VOCAB_SIZE = 256
BETWEEN = "between"  # The settings lack this key if nothing is between records.
# This number is part of the store's keys. Raise it whenever a change of the code gives
# other tokens, batches or counts for the same files.
FORMAT = 1
# A batch has this much text, which the tokenizer spreads over all cores. Each passage
# counts some bytes more, so that a batch of empty records has an end too.
BATCH_BYTES, PASSAGE_OVERHEAD = 2**20, 64
# A longer stretch between separators is taken to be more than white space, without
# being decoded.
MAX_BLANK_TOKENS = 64
# A tokenizer may need 300 bytes of memory for each byte of a text, so a record that is
# longer than a batch reaches it in parts of at most this size.
PART_BYTES = 2**18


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


def read_vocabulary(
    root: Path, name: str | None, separator: str | int | None
) -> Vocabulary:
    """Returns the vocabulary of the `tokenizer.json` with this name, or that of bytes.

    Raises:
        DataError: If the tokenizer is unreadable, or lacks `separator`.
    """
    if name is None:
        token = separator if isinstance(separator, int) else None
        return Vocabulary(max(BYTE_VOCAB_SIZE, (token or 0) + 1), token)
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
    size = tokenizer.get_vocab_size(with_added_tokens=True)
    token = (
        tokenizer.token_to_id(separator) if isinstance(separator, str) else separator
    )
    is_too_high = isinstance(separator, int) and separator >= size
    if is_too_high or (separator is not None and token is None):
        suggestion = did_you_mean(str(separator), tokenizer.get_vocab())
        raise DataError(
            f"{path} has no token `{separator}` for `separator`"
            + (f": {suggestion}" if suggestion else "")
        )
    return Vocabulary(
        size, token, tokenizer, definition.decode(), make_cache_key(definition)
    )


def find_first_tokens(tokenizer: Any) -> list[int]:
    """Returns the tokens that a `Tokenizer` puts before each text, such as `<bos>`."""
    # No text is sure to give a token in every vocabulary, so padding stands for one.
    text, mark = tokenizer.encode("", add_special_tokens=False), 2**32 - 1
    text.pad(1, pad_id=mark)
    return [*itertools.takewhile(mark.__ne__, tokenizer.post_process(text).ids)]


def begin_with(first: list[int], tokens: list[int]) -> list[int]:
    """Puts `first` before a text's tokens, unless the text has spelled them itself."""
    return tokens if tokens[: len(first)] == first else first + tokens


def cut_record(passage: Passage) -> Iterator[Passage]:
    """Yields a passage, in parts if it is very long."""
    text = passage.text
    while len(passage.text) > BATCH_BYTES and len(text) > PART_BYTES:
        # Most tokenizers begin a token at the space between two words anyway.
        words = re.match(rb".*\S(?= \S)", text[:PART_BYTES], re.DOTALL)
        end = words.end() if words else align_to_character(text, PART_BYTES)
        yield Passage(text[:end], place=passage.place)
        text = text[end:]
    yield passage if text is passage.text else passage._replace(text=text)


class TextEncoder:
    """The store's `Encoder` for text.

    Its tally has the kinds of the passages' notes, `split` for each document that has
    text on both sides of a separator, and `plain` for each plain file that gets one.

    Attributes:
        settings: What a run must have in common with a written store to train on it.
    """

    def __init__(
        self,
        vocabulary: Vocabulary,
        read: Callable[[Path], Iterator[Passage]],
        how: str,
        *,
        begins_documents: bool = True,
        splits: bool = False,
        has_blank_lines: bool = False,
    ) -> None:
        """Takes the function that reads a file, and a text `how` that identifies it.

        With `begins_documents`, each begins with the tokenizer's first tokens. With
        `splits`, each separator in a text begins a document too. `has_blank_lines`
        says that `read` ends each record with one.
        """
        self._vocabulary, self._read = vocabulary, read
        self.key = f"text {FORMAT} {vocabulary.digest} {vocabulary.separator} {how}"
        dtype = "<u2" if vocabulary.size <= 2**16 else "<u4"
        self.dtype = np.dtype("u1" if vocabulary.tokenizer is None else dtype)
        tokenizer = vocabulary.tokenizer if begins_documents else None
        first = find_first_tokens(tokenizer) if tokenizer else []
        # A separator that is also the first token stands before each document already.
        self._first = [] if first == [vocabulary.separator] else first
        self._splits = splits and bool(self._first) and vocabulary.separator is not None
        self.settings = {
            "tokenizer": vocabulary.digest,
            "separator": vocabulary.separator,
            "first_tokens": self._first,
            "split_files": self._splits,
            "dtype": self.dtype.str,
        }
        if has_blank_lines:
            self.settings[BETWEEN] = "blank_line"
        self.key += repr(self.settings)

    def encode_files(self, paths: Sequence[Path], skip: int) -> Generator[Encoded]:
        """Yields the files' batches, except for the first `skip`."""
        seen = ""  # See `_follow`.
        for number, batch in enumerate(self._iter_batches(paths)):
            if number < skip:
                # Only a document that goes on ends its batch with a passage of text.
                seen = "text" if batch[-1][1].text and not batch[-1][1].is_last else ""
                continue
            tally: Tally = {}
            parts = self._encode([x.text for _, x, _ in batch], paths[batch[0][0]])
            for (file, passage, begins), tokens in zip(batch, parts, strict=True):
                for kind, details in passage.notes:
                    add_case(tally, kind, file, details)
                if passage.tokens:
                    tokens += self._check_tokens(passage, paths[file])
                    continue
                separator = self._vocabulary.separator
                if separator is not None and (
                    seen or separator in tokens or not passage.is_last
                ):
                    before, seen = seen, self._follow(seen, tokens)
                    if seen == "split" != before:
                        add_case(tally, "split", file, passage.place)
                if self._first:
                    tokens[:] = self._begin_documents(tokens, begins)
                if passage.is_last and separator is not None:
                    add_case(tally, "plain", file, "", int(not passage.place))
                    tokens.append(separator)
                    seen = ""
            if self._vocabulary.tokenizer is None:
                yield Encoded(np.frombuffer(b"".join(parts), self.dtype), tally)
            else:
                all_tokens = itertools.chain.from_iterable(parts)
                yield Encoded(np.fromiter(all_tokens, self.dtype), tally)

    def _check_tokens(self, passage: Passage, path: Path) -> list[int]:
        """Returns the tokens that a record has in place of text, with a separator."""
        tokens, known = passage.tokens or [], self._vocabulary
        if not known.tokenizer or min(tokens) < 0 or max(tokens) >= known.size:
            fact = f"it has tokens from {min(tokens):,} to {max(tokens):,}"
            raise DataError(f"{path}, {passage.place}: {fact}: set their `tokenizer`")
        if known.separator is None or known.separator in tokens or not passage.is_last:
            return tokens
        return [*tokens, known.separator]

    def _begin_documents(self, tokens: list[int], begins: bool) -> list[int]:
        """Adds the first tokens to a passage if it `begins`, and wherever it splits."""
        separator = self._vocabulary.separator
        if not self._splits:
            return begin_with(self._first, tokens) if begins else tokens
        result: list[int] = []
        for is_end, run in itertools.groupby(tokens, lambda x: x == separator):
            result += begin_with(self._first if begins and not is_end else [], [*run])
            begins = is_end
        return result

    def _iter_batches(
        self, paths: Sequence[Path]
    ) -> Iterator[list[tuple[int, Passage, bool]]]:
        """Yields lists of a file's index, a passage, and whether it begins a document.

        The last is told from the text, since a resumed shard skips the earlier tokens.
        """
        batch, size, begins = [], 0, True
        separator, tokenizer = self._vocabulary.separator, self._vocabulary.tokenizer
        end = tokenizer.decode([separator], False).encode() if self._splits else ()
        for file, path in enumerate(paths):
            for passage in self._read(path):
                batch.append((file, passage, begins and bool(passage.text)))
                begins = (
                    passage.is_last or not passage.text or passage.text.endswith(end)
                )
                size += len(passage.tokens or passage.text) + PASSAGE_OVERHEAD
                if size >= BATCH_BYTES:
                    yield batch
                    batch, size = [], 0
        if batch:
            yield batch

    def _encode(self, texts: list[bytes], path: Path) -> list[Any]:
        """Returns a list of tokens for each text, or without a tokenizer the texts."""
        if (tokenizer := self._vocabulary.tokenizer) is None:
            if self._vocabulary.separator is not None:
                raise DataError(f"{path} needs a `tokenizer` for its `separator`")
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
