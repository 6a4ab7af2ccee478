"""Streams the records of a file, in the formats in which data sets are published.

A record is a line of JSON Lines, an item of a JSON array, or a row of Parquet, Arrow or
CSV. Only a few records are in memory at a time, so a file may have any size. CSV is
recognized by the file's name, and the other formats by their first bytes.
"""

import contextlib
import csv
import io
import itertools
import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TextIO

from diamond.runtime.base.system.extras import explain_missing_extra
from diamond.runtime.core.data.readers.streams import open_stream
from diamond.runtime.failures import DataError, as_data_error, format_reason

# A record is read into memory whole, so one with this many characters is broken.
MAX_CHARACTERS = 2**26
ROWS_AT_ONCE = 256
PARQUET = rb"PAR1\x15"
# Arrow has a format for files and one for streams. `datasets` saves the latter.
ARROW_FILE, ARROW_STREAM = rb"ARROW1\x00", rb"\xff{4}..[\x00-\x0f]\x00\x10\x00"
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zstd")
CSV_SUFFIXES, COLUMNAR_SUFFIXES = (".csv", ".tsv"), (".parquet", ".arrow")
ONE_A_LINE = "write each record as JSON on one line"
TOO_LONG = f"it has over {MAX_CHARACTERS:,} characters: divide it into several records"
# These match a string of JSON, which may be cut off, and the characters of CSV that
# stand beside no quote.
_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+("?)')
_FILLING = re.compile(r'(?<=[^"])[^"\r\n]+(?=[^"])')
_BLANKS = re.compile(r"\s*")
_END_OF_ITEM = re.compile(r"\s*([,\]])")

# These are pairs of a position, such as `line 12`, and the record that stands there.
Records = Iterator[tuple[str, Any]]


def get_suffix(path: Path) -> str:
    """Returns the ending of a file's name that tells its format.

    Example:
        >>> get_suffix(Path("web.00.JSONL.zst"))
        '.jsonl'
    """
    is_compressed = path.suffix.lower() in COMPRESSED_SUFFIXES
    return Path(path.stem if is_compressed else path).suffix.lower()


def find_columnar_format(path: Path) -> bytes | None:
    """Returns the signature of Parquet or Arrow with which a file begins, if any."""
    with as_data_error(f"{path} cannot be read"), path.open("rb") as file:
        head = file.read(16)
    signatures = PARQUET, ARROW_FILE, ARROW_STREAM
    return next((x for x in signatures if re.match(x, head, re.DOTALL)), None)


def iter_records(
    path: Path,
    fields: Sequence[str] | None = None,
    make_object: Callable[[list[tuple[str, Any]]], Any] | None = None,
) -> Records:
    """Yields each record of a file with its position. Blank lines are passed over.

    If a record is broken but the following ones can still be found, a `ValueError` with
    the cause is yielded in its place. The caller may then refuse it or skip it. Bytes
    that are not UTF-8 are kept as surrogates, which `str.encode` rejects.

    Args:
        path: A file of records. JSON and CSV may be compressed.
        fields: The only columns to read of Parquet and Arrow, if the file has them all.
        make_object: Builds each JSON object from its pairs, or raises `ValueError`.

    Raises:
        DataError: If the file cannot be read any further.
    """
    if signature := find_columnar_format(path):
        yield from _iter_rows(path, signature, fields)
        return
    with open_stream(path) as stream:
        suffix, start = get_suffix(path), stream.peek(1).lstrip()[:1]
        is_csv, is_array = suffix in CSV_SUFFIXES and start != b"{", start == b"["
        if suffix in COLUMNAR_SUFFIXES and start != b"{":
            raise DataError(
                f"{path} does not begin as Parquet or Arrow does: download it again, "
                "with `git lfs pull` if it is from a clone"
            )
        # The CSV reader handles line ends itself, since they may stand inside a value.
        newline = "" if is_csv else None
        file = io.TextIOWrapper(stream, "utf-8", "surrogateescape", newline)
        decoder = json.JSONDecoder(object_pairs_hook=make_object)
        if is_csv:
            yield from _iter_csv(path, file)
        elif is_array:
            yield from _iter_items(path, file, decoder)
        else:
            lines = iter(lambda: file.readline(MAX_CHARACTERS), "")
            for number, line in enumerate(lines, 1):
                if len(line) >= MAX_CHARACTERS:
                    yield f"line {number}", ValueError(TOO_LONG)
                    while not line.endswith("\n"):
                        line = next(lines, "\n")
                # Files that were concatenated may each begin with a byte order mark.
                elif line := line.lstrip("\ufeff").rstrip():
                    yield f"line {number}", _decode_line(decoder, line)


def _decode_line(decoder: json.JSONDecoder, line: str) -> Any:
    """Returns the value of a line of JSON, or a `ValueError` if it has none."""
    try:
        return decoder.decode(line)
    except json.JSONDecodeError as error:
        cause = f"{error.msg}: column {error.colno}"
        return ValueError(f"it is not JSON ({cause}): {ONE_A_LINE}")
    except RecursionError:
        return ValueError("it is nested too deeply")
    except ValueError as error:
        return error


def _iter_items(path: Path, file: TextIO, decoder: json.JSONDecoder) -> Records:
    """Yields the items of a JSON array, of which only a window is held as `text`."""
    text, start = file.read(2**16).lstrip()[1:], 0
    for number in itertools.count(1):
        is_long = False
        while True:
            start = _BLANKS.match(text, start).end()  # type: ignore[union-attr]
            if number == 1 and text.startswith("]", start):
                return
            try:
                value, stop = decoder.raw_decode(text, start)
                if end := _END_OF_ITEM.match(text, stop):
                    break
                cause = "neither `,` nor `]` follows it"
            except (ValueError, RecursionError) as error:
                cause = getattr(error, "msg", None) or format_reason(error)
                cause = cause.removesuffix(" starting at")
                # If the window ends in a string or in an escape, all of it is one item.
                # The end of a long one is found without the contents of its strings.
                is_cut = "Unterm" in cause or len(text) - getattr(error, "pos", 0) < 12
                if is_cut and len(text) - start >= MAX_CHARACTERS:
                    text, start, is_long = _STRING.sub(r'"\1', text[start:]), 0, True
            # The item may only seem broken because the window ends inside it. Doubling
            # the window keeps the repeated parsing of a long item linear in its length.
            rest = text[start:]
            if len(rest) >= MAX_CHARACTERS or not (
                more := file.read(len(rest) + 2**16)
            ):
                raise DataError(f"{path}, item {number}: it is not JSON ({cause})")
            text, start = rest + more, 0
        yield f"item {number}", ValueError(TOO_LONG) if is_long else value
        start = end.end()
        if end[1] == "]":
            if (text[start:] + file.read(2**16)).strip():
                raise DataError(
                    f"{path} goes on after its array ends: write one array, or one "
                    "JSON object on each line"
                )
            return


def _iter_csv(path: Path, file: TextIO) -> Records:
    """Yields the rows of a CSV file, by the names in its first line."""
    size = 0  # This counts the characters of the present row.

    def iter_lines() -> Iterator[str]:
        nonlocal size
        line = ""
        while len(line) < MAX_CHARACTERS and (part := file.readline(MAX_CHARACTERS)):
            # Of a row that is too long, only what decides where it ends is kept.
            size += len(part)
            line += part if size < MAX_CHARACTERS else _FILLING.sub("", part)
            if len(part) < MAX_CHARACTERS or part[-1] in "\r\n":
                yield line
                line = ""
        if line:
            raise DataError(f"{path} has a line whose end is not found: {TOO_LONG}")

    lines = iter_lines()
    header = next((line for line in lines if line.strip()), "")
    csv.field_size_limit(max(csv.field_size_limit(), 2 * MAX_CHARACTERS))
    delimiter = max(",;\t", key=header.count)
    rows = csv.reader(
        itertools.chain([header], lines), delimiter=delimiter, strict=True
    )
    number = 0
    try:
        names = [name.strip() for name in next(rows, [])]
        for number, row in enumerate(
            (x for x in rows if x[1:] or "".join(x).strip()), 1
        ):
            counts = f"it has {len(row)} values, but the first line has {len(names)}"
            is_whole = len(row) == len(names)
            if size >= MAX_CHARACTERS:
                is_whole, counts = False, TOO_LONG
            size = 0
            record = dict(zip(names, row, strict=False))
            yield f"row {number}", record if is_whole else ValueError(counts)
    except csv.Error as error:
        raise DataError(f"{path}, row {number + 1}: it is not CSV ({error})") from None


def _iter_rows(path: Path, signature: bytes, fields: Sequence[str] | None) -> Records:
    """Yields the rows of a Parquet or Arrow file, without their null fields."""
    with explain_missing_extra("data", f"{path} needs pyarrow"):
        import pyarrow as pa
        from pyarrow.parquet import ParquetFile

    def choose(names: list[str]) -> list[str]:
        return [*fields] if fields and {*fields} <= {*names} else names

    errors = OSError, ValueError, pa.ArrowException
    with (
        as_data_error(f"{path} cannot be read", errors),
        contextlib.ExitStack() as stack,
    ):
        file = stack.enter_context(path.open("rb"))
        if signature == PARQUET:
            # These options keep pyarrow from reading a whole group of rows at once.
            table = ParquetFile(file, buffer_size=2**20, pre_buffer=False)
            columns = choose(table.schema_arrow.names)
            parts = table.iter_batches(ROWS_AT_ONCE, columns=columns, use_threads=False)
        elif signature == ARROW_FILE:
            table = pa.ipc.open_file(file)
            parts = map(table.get_batch, range(table.num_record_batches))
        else:
            parts = pa.ipc.open_stream(file)
        numbers = itertools.count(1)
        for part in parts:
            part.validate()  # A damaged file must not lead to reads outside a buffer.
            part = part.select(choose(part.schema.names))
            for start in range(0, len(part), ROWS_AT_ONCE):
                for row in _convert_rows(part.slice(start, ROWS_AT_ONCE)):
                    yield f"row {next(numbers)}", row


def _convert_rows(part: Any) -> list[Any]:
    """Returns Arrow's rows as dicts, with a `ValueError` for each that is broken."""
    try:
        part.validate(full=True)
        return [_drop_nulls(row) for row in part.to_pylist()]
    except (ValueError, OverflowError) as error:
        if len(part) == 1:
            return [ValueError(f"it cannot be read ({format_reason(error)})")]
        return [x for i in range(len(part)) for x in _convert_rows(part.slice(i, 1))]


def _drop_nulls(value: Any) -> Any:
    """Removes the null fields of all objects.

    All objects in a column have the same keys, so a key that only some of them use is
    null in the others.
    """
    if isinstance(value, dict):
        return {key: _drop_nulls(x) for key, x in value.items() if x is not None}
    return [*map(_drop_nulls, value)] if isinstance(value, list) else value
