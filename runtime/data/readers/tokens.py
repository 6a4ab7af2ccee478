"""Tokenizes documents with a Hugging Face tokenizer and caches the result on disk.

`open_text` calls this if a `tokenizer.json` is configured. Documents are processed in
parts of about `PART_BYTES`, each cached as `.diamond/<hash>.npy`. The hash covers
the text and the tokenizer, so entries never go stale, and an interrupted run only has
to encode the remaining parts.
"""

import contextlib
import io
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.data.paths import (
    CACHE_DIR,
    find_file,
    make_cache_dir,
    make_cache_key,
)
from diamond.runtime.data.readers.corpus import Bytes, EncodedCorpus, Tokens
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.storage import files

PART_BYTES = 32 * 2**20  # Each cache file covers this many bytes of text.
PIECE_BYTES = 2**16  # The tokenizer gets strings of at most this many bytes.
# A longer stretch between separators is taken to be more than white space, without
# being decoded.
MAX_BLANK_TOKENS = 64


def encode_documents(
    documents: Sequence[Bytes],
    tokenizer_file: str,
    separator: str | None,
    root: Path,
    log: LogFn = no_log,
) -> EncodedCorpus:
    """Tokenizes documents, reusing cached parts.

    Args:
        documents: UTF-8 bytes of each document.
        tokenizer_file: Path of a `tokenizer.json`, relative to `root`.
        separator: Token to append to each document, or None to append nothing.
        root: Base directory for the tokenizer and the cache.
        log: Receives a message for each large part that has to be encoded.

    Raises:
        DataError: If the tokenizer is unreadable or lacks `separator`, or the cache is
            not writable.
    """
    # Symlinks are allowed because the Hugging Face cache consists of them.
    path = find_file(root, tokenizer_file, allow_symlink=True)
    # `tokenizers` raises plain `Exception`.
    with as_data_error(f"{path} is not a valid tokenizer", (Exception,)):
        tokenizer_json = path.read_bytes()
        tokenizer = Tokenizer.from_buffer(tokenizer_json)
    # The file may enable truncation or padding, which would corrupt the corpus.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    separator_id = None
    if separator is not None:
        separator_id = tokenizer.token_to_id(separator)
        if separator_id is None:
            suggestion = did_you_mean(separator, tokenizer.get_vocab())
            raise DataError(
                f"{path} has no token `{separator}` for `separator`"
                + (f": {suggestion}" if suggestion else "")
            )

    settings = tokenizer.to_str().encode()
    vocab_size = tokenizer.get_vocab_size(with_added_tokens=True)
    dtype = np.uint16 if vocab_size <= 2**16 else np.uint32
    cache_dir = root / CACHE_DIR
    parts: list[Tokens] = []
    first_split = None
    hint = "it is needed to cache tokenized text"
    is_locked = False
    with (
        as_data_error(f"{cache_dir} cannot be written", hint=hint),
        contextlib.ExitStack() as stack,
    ):
        make_cache_dir(root)
        for index, document in enumerate(documents):
            start = len(parts)
            for text in _split_into_parts(document):
                key = make_cache_key(settings + b"\0" + text)
                cache_file = cache_dir / f"{key}.npy"
                # Other processes wait, and then read what this one has encoded. If all
                # is cached, the hosts need not take turns.
                if not is_locked and not cache_file.exists():
                    stack.enter_context(files.lock_directory(cache_dir))
                    is_locked = True
                parts.append(_encode_cached(tokenizer, text, dtype, cache_file, log))
            if first_split is None and _is_split(
                parts[start:], separator_id, tokenizer
            ):
                first_split = index
            parts.append(np.array([] if separator is None else [separator_id], dtype))
    tokens = np.concatenate(parts)
    return EncodedCorpus(
        tokens, vocab_size, separator_id, tokenizer_json.decode(), first_split
    )


def _is_split(
    parts: Sequence[Tokens], separator: int | None, tokenizer: Tokenizer
) -> bool:
    """Returns whether a document has text on both sides of a separator."""
    if separator is None or not any(separator in part for part in parts):
        return False
    tokens = np.concatenate(parts)
    bounds = np.concatenate([[-1], np.flatnonzero(tokens == separator), [len(tokens)]])
    pieces = (tokens[start + 1 : stop] for start, stop in itertools.pairwise(bounds))
    texts = (
        piece
        for piece in pieces
        if len(piece) > MAX_BLANK_TOKENS
        or tokenizer.decode(piece.tolist(), skip_special_tokens=False).strip()
    )
    return len(list(itertools.islice(texts, 2))) == 2


def _encode_cached(
    tokenizer: Tokenizer, text: bytes, dtype: type, path: Path, log: LogFn
) -> Tokens:
    """Loads tokens from `path`, or encodes `text` and stores them there."""
    # The cached file may be missing or corrupt.
    with contextlib.suppress(OSError, ValueError, EOFError):
        # The size limit allows one 4-byte token per byte of text, plus the header.
        data = files.read_regular(path.parent, path.name, 4 * PART_BYTES + 2**10)
        cached_tokens: Tokens = np.load(io.BytesIO(data))
        return cached_tokens
    # Small files are not logged, since there may be thousands.
    if len(text) >= PIECE_BYTES:
        log(f"encoding {len(text) / 1e6:.1f} MB of text (first run only)")
    pieces = list(_split_at_lines(text))
    encodings = tokenizer.encode_batch(pieces, add_special_tokens=False)
    ids = [token for encoding in encodings for token in encoding.ids]
    tokens: Tokens = np.array(ids, dtype)
    data_file = io.BytesIO()
    np.save(data_file, tokens)  # Given a real file, NumPy would drop a write's errno.
    # `write_atomic` would list the cache once for each of thousands of documents.
    with files.open_atomic(path) as file:
        file.write(data_file.getvalue())
    return tokens


def _align_to_character(text: bytes | Bytes, offset: int) -> int:
    """Moves an offset back to the first byte of its character in UTF-8."""
    # A character has at most 4 bytes, and continuation bytes match 0b10xxxxxx.
    for start in range(offset, offset - 4, -1):
        if not 0 < start < len(text) or text[start] & 0xC0 != 0x80:
            return start
    return offset  # The text is not valid UTF-8.


def _split_into_parts(document: Bytes) -> Iterator[bytes]:
    """Yields parts of about `PART_BYTES` without splitting a character."""
    for offset in range(0, len(document), PART_BYTES):
        start = _align_to_character(document, offset)
        stop = _align_to_character(document, offset + PART_BYTES)
        yield document[start:stop].tobytes()


def _split_at_lines(text: bytes) -> Iterator[str]:
    """Yields pieces of at most `PIECE_BYTES`, as long strings tokenize slowly."""
    start = 0
    while start < len(text):
        end = text.rfind(b"\n", start, start + PIECE_BYTES) + 1
        if end <= start:
            # There is no newline in range, so split between two characters.
            end = _align_to_character(text, start + PIECE_BYTES)
        yield text[start:end].decode("utf-8", "replace")
        start = end
