"""Reads the documents of a corpus, a passage at a time.

A plain file is one document. In a file of records, each record's text is one. A long
document is cut into *passages*, since a tokenizer needs many times a text's size.
"""

import contextlib
import io
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import escape_text, join_words, shorten
from diamond.runtime.core.data.readers import records
from diamond.runtime.core.data.readers.streams import HEAD_BYTES, open_stream
from diamond.runtime.failures import DataError

DEFAULT_FIELD = "text"
PASSAGE_BYTES = 2**16  # A passage of a plain file has at most this many bytes.
MAX_RECORD_BYTES = 2**22  # A longer record is cut like a plain file.
NUM_PROBED_RECORDS = 100
LINES_SUFFIXES = (".jsonl", ".ndjson")
MARKUP_SUFFIXES = (".json", *records.CSV_SUFFIXES)
# People keep text in these formats, but their bytes are not that text.
CONTAINERS = {
    records.PARQUET: "a Parquet file",
    records.ARROW_FILE + b"|" + records.ARROW_STREAM: "an Arrow file",
    rb"PK\x03\x04": "a zip archive or an office document",
    rb"\xd0\xcf\x11\xe0": "an office document",
    rb"%PDF-\d": "a PDF file",
    rb"\x04\x22\x4d\x18": "compressed with LZ4",
    rb"7z\xbc\xaf|Rar!\x1a": "a compressed archive",
    rb".{257}ustar(\x00|  \x00)": "a tar archive",
}
CHAT_FIELDS = {"messages", "conversations", "conversation", "completion", "instruction"}
_OBJECT = re.compile(rb'[\s\[]*\{\s*"')
_CHAT = re.compile(
    rf'\W{{0,32}}\{{.*"({"|".join(CHAT_FIELDS)})"\s*:'.encode(), re.DOTALL
)


class Passage(NamedTuple):
    """A part of a document.

    Attributes:
        text: The text, in UTF-8 unless it is from a plain file that has other bytes.
        is_last: Whether the document ends here.
        place: The position of the document's record, or "" in a plain file.
        notes: Pairs of a kind of thing that the user should know of, and its details.
        tokens: The document's tokens in place of its text, if its record has those.
    """

    text: bytes
    is_last: bool = False
    place: str = ""
    notes: tuple[tuple[str, str], ...] = ()
    tokens: list[int] | None = None


def has_records(path: Path, field: str | None) -> bool:
    """Returns whether a file is to be read as records, with their text in `field`.

    A corpus of source code may have JSON and CSV files among its documents. So unless
    the user names a field, these are records only if they have the default one.
    """
    suffix = records.get_suffix(path)
    if suffix in records.COLUMNAR_SUFFIXES or records.find_columnar_format(path):
        return True
    with open_stream(path) as stream:
        head = stream.read(HEAD_BYTES)
    # Conversations without such a field count as markup (`markup.py`).
    if suffix in LINES_SUFFIXES and not _CHAT.match(head):
        return True
    if suffix not in MARKUP_SUFFIXES and not _OBJECT.match(head):
        return False
    if field is not None:
        return True
    if suffix in records.CSV_SUFFIXES:
        names = re.split(
            rb"[,;\t]", head.strip().partition(b"\n")[0].partition(b"\r")[0]
        )
        return DEFAULT_FIELD.encode() in (name.strip(b' "') for name in names)
    # A single object is more likely a program's settings or translations than a corpus.
    first = itertools.islice(records.iter_records(path), NUM_PROBED_RECORDS)
    with contextlib.suppress(DataError):
        return sum(isinstance(x, dict) and DEFAULT_FIELD in x for _, x in first) > 1
    return False


def read_records(path: Path, field: str, drops_invalid: bool) -> Iterator[Passage]:
    """Yields the passages of a file of records.

    Raises:
        DataError: If the file is unreadable, no record has the field, or a record is
            broken and `drops_invalid` is false.
    """
    has_field, names = False, dict[str, None]()
    for count, (place, record) in enumerate(records.iter_records(path, [field])):
        try:
            text = _get_text(record, field)
        except ValueError as error:
            if not drops_invalid:
                advice = "`invalid = drop` in `data text` leaves out such records"
                raise DataError(f"{path}, {place}: {error} ({advice})") from None
            yield Passage(b"", notes=(("invalid", f"{place}: {error}"),))
            continue
        has_field = has_field or field in record
        if count < NUM_PROBED_RECORDS or not names:
            names |= dict.fromkeys(record)
        if isinstance(text, list):
            yield Passage(b"", True, place, (("record", place),), text)
        elif not text or text.isspace():
            kind = "empty" if record.get(field) is None else "blank"
            yield Passage(b"", notes=((kind, place),))
        elif len(text) <= MAX_RECORD_BYTES:
            yield Passage(text, True, place, (("record", place),))
        else:
            yield from (
                Passage(x, False, place) for x in cut_passages(io.BytesIO(text))
            )
            yield Passage(b"", True, place, (("record", place),))
    if names and not has_field:
        found = shorten(join_words(map(escape_text, names), "and"), 200)
        is_chat = CHAT_FIELDS & {*names}
        advice = (
            "use `data chats`"
            if is_chat
            else "name the one with the text as `field = NAME`"
        )
        raise DataError(
            f"no record of {path} has the field `{field}`, only {found}: {advice}"
        )


def _get_text(record: object, field: str) -> bytes | list[int]:
    """Returns a record's text in UTF-8 or its tokens, or raises `ValueError`."""
    if isinstance(record, ValueError):
        raise record
    if not isinstance(record, dict):
        raise ValueError(f"it is not an object with the field `{field}`")
    text = record.get(field)
    if isinstance(text, list) and {*map(type, text)} <= {int}:
        return text or b""
    if not isinstance(text, str | bytes | None):
        raise ValueError(
            f"its `{field}` is not text, but of the type {type(text).__name__}"
        )
    try:
        # Parquet may keep text in a column of bytes, which are checked by decoding.
        return (text.decode() if isinstance(text, bytes) else text or "").encode()
    except UnicodeError:
        raise ValueError("it is not UTF-8, or has half of a surrogate pair") from None


def read_plain(path: Path, *, needs_utf8: bool) -> Iterator[Passage]:
    """Yields the passages of a file that is one document.

    Args:
        path: The file.
        needs_utf8: Whether to reject other bytes. Otherwise they are kept and noted.

    Raises:
        DataError: If the file is unreadable, or is no text.
    """
    with open_stream(path) as stream:
        head = stream.read(HEAD_BYTES)
    for signature, kind in CONTAINERS.items():
        if re.match(signature, head, re.DOTALL):
            raise DataError(
                f"{path} is {kind}, not UTF-8 text: extract its text, or exclude it "
                "from `files`"
            )
    problem, line = None, 1
    if b"\0" in head:
        problem = " has NUL bytes, so it is binary or UTF-16, not UTF-8 text"
    with open_stream(path) as stream:
        for text in cut_passages(stream):
            try:
                text.decode()
            except UnicodeDecodeError as error:
                line += text.count(b"\n", 0, error.start)
                fact = f"byte 0x{text[error.start]:02X} is not UTF-8"
                problem = problem or f", line {line:,}: {fact}"
            if problem and needs_utf8:
                raise DataError(
                    f"{path}{problem}: exclude it from `files`, or convert it, as with "
                    "`iconv -f WINDOWS-1252 -t UTF-8` if that is its encoding; a file "
                    "of tokens needs the ending .bin"
                )
            line += text.count(b"\n")
            yield Passage(text)
    notes = [("bytes", problem)] if problem else []
    if markup := find_markup(path, head):
        notes.append((markup, ""))
    yield Passage(b"", True, notes=tuple(notes))


def find_markup(path: Path, head: bytes) -> str | None:
    """Returns "chats" or "markup" for a file that begins like JSON or CSV."""
    if _CHAT.match(head):
        return "chats"
    is_markup = _OBJECT.match(head) or records.get_suffix(path) in MARKUP_SUFFIXES
    return "markup" if is_markup else None


def cut_passages(stream: io.BufferedIOBase) -> Iterator[bytes]:
    """Yields passages of at most `PASSAGE_BYTES`, which end with a line if they can."""
    text = b""
    # One more byte tells whether a cut would fall inside a character.
    while text := text + stream.read(PASSAGE_BYTES + 1 - len(text)):
        end = text.rfind(b"\n", 0, PASSAGE_BYTES) + 1
        end = end or align_to_character(text, PASSAGE_BYTES)
        yield text[:end]
        text = text[end:]


def align_to_character(text: bytes, offset: int) -> int:
    """Moves an offset back to the first byte of its character in UTF-8."""
    # A character has at most 4 bytes, and continuation bytes match 0b10xxxxxx.
    for start in range(offset, offset - 4, -1):
        if not 0 < start < len(text) or text[start] & 0xC0 != 0x80:
            return start
    return offset  # The text is not valid UTF-8.
