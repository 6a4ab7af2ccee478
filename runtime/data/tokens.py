"""Text as the tokens of a tokenizer of the library `tokenizers`, encoded once.

    .diamond/                    in the scheme's folder
      8c1d0a7be2f94365.npy       the tokens of a part of a document

A run that is stopped while it encodes goes on after the last part.
"""

import contextlib
import hashlib
import io
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.runtime import files
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.data.paths import CACHE, find_file, make_cache
from diamond.runtime.failures import DataError, format_reason

PART_SIZE = 32 * 2**20  # bytes of text per cache file
TEXT_SIZE = 2**16  # bytes per string that the tokenizer is given

Bytes = NDArray[np.uint8]
TokenIds = NDArray[np.unsignedinteger]


class Tokens(NamedTuple):
    """Encoded documents, one after another.

    Attributes:
        tokens: The tokens, as unsigned integers of 16 or 32 bits.
        vocabulary: How many different ones there are.
        separator: The token after each document; None where there is none.
        definition: The `tokenizer.json`.
    """

    tokens: TokenIds
    vocabulary: int
    separator: int | None
    definition: str


def encode_documents(
    documents: Sequence[Bytes],
    tokenizer: str,
    separator: str | None,
    root: Path,
    log: LogFn = no_log,
) -> Tokens:
    """Encodes documents, or reads what was encoded before.

    Args:
        documents: The text of each, in UTF-8.
        tokenizer: The name of a `tokenizer.json`.
        separator: The token to put after each document.
        root: The scheme's folder.
        log: Reports that text is encoded.

    Raises:
        DataError: If the tokenizer cannot be read, or lacks the separator.
    """
    # The cache of Hugging Face is made of links, and `pretrained` follows them, too.
    path = find_file(root, tokenizer, may_link=True)
    try:
        definition = path.read_bytes()
        encoder = Tokenizer.from_buffer(definition)
    except Exception as error:  # the library raises no class of its own
        raise DataError(f"{path} is no tokenizer: {error}") from error
    # A tokenizer.json may carry both, which would drop most of each long text.
    encoder.no_truncation()
    encoder.no_padding()
    settings = encoder.to_str().encode()
    vocabulary = encoder.get_vocab_size(with_added_tokens=True)
    dtype = np.uint16 if vocabulary <= 2**16 else np.uint32
    end: TokenIds = np.empty(0, dtype)
    if separator is not None:
        separator_id = encoder.token_to_id(separator)
        if separator_id is None:
            advice = did_you_mean(separator, encoder.get_vocab())
            raise DataError(
                f"{path} has no token `{separator}` for `separator`"
                + (f": {advice}" if advice else "")
            )
        end = np.array([separator_id], dtype)
    parts: list[TokenIds] = []
    try:
        # Other processes wait, and then read what this one has encoded.
        with files.lock_folder(make_cache(root)):
            for document in documents:
                for start in range(0, len(document), PART_SIZE):
                    first, stop = (_align(document, start + n) for n in (0, PART_SIZE))
                    text = document[first:stop].tobytes()
                    name = hashlib.sha256(settings + b"\0" + text).hexdigest()[:16]
                    path = root / CACHE / f"{name}.npy"
                    parts.append(_encode_once(encoder, text, dtype, path, log))
                parts.append(end)
    except OSError as error:
        raise DataError(
            f"{root / CACHE} cannot be written: {format_reason(error)}; tokens are "
            "kept there, to be encoded once"
        ) from error
    separator_id = None if separator is None else int(end[0])
    tokens = np.concatenate([end[:0], *parts])
    return Tokens(tokens, vocabulary, separator_id, definition.decode())


def _encode_once(
    encoder: Tokenizer, text: bytes, dtype: type, path: Path, log: LogFn
) -> TokenIds:
    with contextlib.suppress(OSError, ValueError, EOFError):  # missing or damaged
        # A token of 4 bytes for each byte of text at most, after a header.
        data = files.read_regular(path.parent, path.name, 4 * PART_SIZE + 2**10)
        saved: TokenIds = np.load(io.BytesIO(data))
        return saved
    if len(text) >= TEXT_SIZE:  # else there might be a line for each of many files
        log(f"encoding {len(text) / 1e6:.1f} MB of text, once")
    encodings = encoder.encode_batch(list(_split(text)), add_special_tokens=False)
    tokens: TokenIds = np.array(
        [i for encoding in encodings for i in encoding.ids], dtype
    )
    file = io.BytesIO()
    np.save(file, tokens)
    files.write_atomic(path.parent, path.name, file.getvalue())
    return tokens


def _align(text: bytes | Bytes, offset: int) -> int:
    """Moves an offset back to the first byte of its character in UTF-8."""
    for start in range(offset, offset - 4, -1):
        if not 0 < start < len(text) or text[start] & 0xC0 != 0x80:
            return start
    return offset  # this is no UTF-8


def _split(text: bytes) -> Iterator[str]:
    """Cuts a text after ends of lines, since tokenizers are slow with long ones."""
    start = 0
    while start < len(text):
        end = text.rfind(b"\n", start, start + TEXT_SIZE) + 1
        if end <= start:
            end = _align(text, start + TEXT_SIZE)
        yield text[start:end].decode("utf-8", "replace")
        start = end
