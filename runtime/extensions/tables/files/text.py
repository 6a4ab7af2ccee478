"""Parses the text formats: CSV, JSON Lines and libsvm.

Each parser takes a `Part`, which holds complete records in UTF-8. A record is the text
of one row, and may span lines if a value is quoted. The CSV parser gives every column
as text, because `reading.py` decides a column's type for all files together.
"""

import contextlib
import functools
import io
import json
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.json

from diamond.dsl.diagnostics.wording import format_count, shorten
from diamond.runtime.extensions.tables.files.cells import (
    MISSING_WORDS,
    is_bare,
    may_contain,
)
from diamond.runtime.extensions.tables.files.dialect import (
    MAX_ROW_BYTES,
    UNSPLIT,
    Dialect,
    check_width,
    match_value,
    repeat,
)
from diamond.runtime.extensions.tables.files.formats import (
    SPARK_VECTOR_FIELDS,
    WIDTH_KEY,
)
from diamond.runtime.failures import DataError

# The keys of JSON are counted in this many bytes before a file is parsed.
SNIFFED_JSON_BYTES = 4 * 2**20
# This matches a string of JSON, which may be cut off, and any colon after it.
JSON_STRING = re.compile(rb'("(?:[^"\\]++|\\.)*+"?)(\s*+:)?')
# Lines are counted in slabs of this size, which fit the processor's cache.
COUNTED_BYTES = 2**17
# A spreadsheet often ends with a row of totals, which is not an example and is refused.
# It is sought among this many last rows, since a row of means or a note may follow it.
MAX_SUMMARY_ROWS = 3
TOTAL = re.compile(r"((grand )?totals?|sum|summe|gesamt):?", re.IGNORECASE)
NUMBER = re.compile(r" *-?\d+([.,]\d+)?\s*")
QUOTE_ADVICE = "close it, or set `quotes = none` if quotation marks are ordinary text"


class Part(NamedTuple):
    """Consecutive records of a file in UTF-8, with the line number of the first."""

    path: Path
    dialect: Dialect
    data: bytes | bytearray
    first_line: int

    def make_error(self, offset: int, problem: str) -> DataError:
        """Returns an error that names the line of a byte in `data`."""
        line = self.first_line + count_lines(self.data[: max(offset, 0)])
        return DataError(f"{self.path}, line {line:,}: {problem}")


Parser = Callable[[Part], pa.Table]


def count_lines(data: bytes | bytearray) -> int:
    """Counts line ends, whether they are those of Unix, Windows or old Macs."""
    count, characters = 0, np.frombuffer(data, np.uint8)
    # NumPy counts four times as fast as `bytes.count`.
    for start in range(0, len(data), COUNTED_BYTES):
        stop = start + COUNTED_BYTES
        is_feed = characters[start : stop + 1] == ord("\n")
        count += int(np.count_nonzero(is_feed[:COUNTED_BYTES]))
        if data.find(b"\r", start, stop) >= 0:
            # A carriage return ends a line unless a line feed follows, which may be
            # the first byte of the next slab.
            is_end = characters[start:stop] == ord("\r")
            is_end[: len(is_feed) - 1] &= ~is_feed[1:]
            count += int(np.count_nonzero(is_end))
    return count


def split_records(
    path: Path, dialect: Dialect, chunks: Iterable[bytes], part_bytes: int
) -> Iterator[tuple[range, Part]]:
    """Yields parts of about `part_bytes`, each with its range of byte offsets.

    Raises:
        DataError: If a row exceeds `MAX_ROW_BYTES`.
    """
    buffer, start, line, limit = bytearray(), 0, dialect.first_line, part_bytes

    def find_records(data: bytearray) -> bytearray:
        """Skips any header and byte order mark, and otherwise returns `data` itself."""
        data = data if start else data[dialect.start :]
        return data.removeprefix(BOM_UTF8) if data.startswith(BOM_UTF8) else data

    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= limit:
            # The buffer itself is shortened and becomes the part, and only the few
            # bytes after the part's last record are copied, into a new buffer.
            rest = buffer[limit:]
            del buffer[limit:]
            part = Part(path, dialect, data := find_records(buffer), line)
            if end := _find_last_record_end(part):
                size, buffer = limit - len(data) + end, data[end:] + rest
                del data[end:]
                yield range(start, start + size), part
                line += count_lines(data)
                start, limit = start + size, part_bytes
            elif limit < MAX_ROW_BYTES:
                buffer += rest
                limit += part_bytes
            else:
                problem = f"a row is longer than {MAX_ROW_BYTES // 2**20} MiB"
                advice = f"shorten it, or if a quote is open, {QUOTE_ADVICE}"
                raise part.make_error(0, f"{problem}: {advice}")
    if buffer:
        part = Part(path, dialect, find_records(buffer), line)
        yield range(start, start + len(buffer)), part


def _has_quotes(part: Part) -> bool:
    return part.dialect.quotes != "none" and b'"' in part.data


def _has_plain_quotes(part: Part, end: int) -> bool:
    """Returns whether up to offset `end`, each pair of quotes encloses a whole value.

    Most programs write CSV in that way, and this check is much faster than the regular
    expression of `_match_text`, which remains for all other files.
    """
    if part.dialect.quotes == "backslash":
        return False
    data = np.frombuffer(part.data, np.uint8, end)
    quotes = np.flatnonzero(data == ord('"'))
    # A quotation mark within a value is doubled, so it ends one pair and opens another.
    is_border = np.zeros(256, bool)
    is_border[list(f'{part.dialect.separator}\r\n"'.encode())] = True
    # At either end of the data, the index is clipped to the quotation mark itself.
    outside = data.take(np.append(quotes[::2] - 1, quotes[1::2] + 1), mode="clip")
    return len(quotes) % 2 == 0 and bool(is_border[outside].all())


def _match_text(dialect: Dialect, stops: str = "") -> str:
    """Returns a regular expression for text in which every quoted value is closed.

    The match ends at any character in `stops` that stands outside quotes.
    """
    value = match_value(dialect.separator, dialect.quotes)
    inside = rf"[^{re.escape(dialect.separator)}\r\n]"
    padded = rf"(?<={re.escape(dialect.separator)} )(?:{value})|"
    padded = padded if dialect.is_padded else ""
    return repeat(rf'[^"{stops}]++|{padded}(?<={inside})"|{value}')


def _find_last_record_end(part: Part) -> int:
    """Returns the offset after the last complete record, or 0 if there is none."""
    newline = "\n" if b"\n" in part.data else "\r"
    end = part.data.rfind(newline.encode()) + 1
    if not _has_quotes(part) or _has_plain_quotes(part, end):
        return end
    records = repeat(_match_text(part.dialect, newline) + newline)
    match = re.match(records.encode(), part.data)
    assert match is not None
    return match.end()


def parse_csv(part: Part) -> pa.Table:
    """Parses rows of text. Blank rows and repeated headers are dropped.

    Raises:
        DataError: For an open quote, a row with too many or too few values, or a row of
            totals at the end.
    """
    dialect, table = part.dialect, split_cells(part)
    if not (width := table.num_columns):
        return table
    # In a file with one free text on each line, an empty line is kept as a row.
    # `diamondc predict` gives one prediction for each row, so its n-th prediction then
    # belongs to the file's n-th text, even after an empty one.
    if dialect.separator == UNSPLIT:
        return table.rename_columns(list(dialect.columns))
    # A file that was concatenated from several repeats the header, which is not a row.
    header = [dialect.columns] if dialect.header and width > 1 else []
    table = _drop_rows(table, [[""] * width, *header])
    if _has_quotes(part):
        _check_swallowed_rows(part, table)
    check_totals(part, table)
    return table.rename_columns(list(dialect.columns))


def split_cells(part: Part, numbers: Collection[str] = ()) -> pa.Table:
    """Splits CSV records into columns, which are named by their positions.

    The columns that `numbers` names are parsed as float64, and all others stay text.

    Raises:
        DataError: For an open quote, or a row with too many or too few values.
        pa.ArrowInvalid: If one of the `numbers` has other text.
    """
    dialect, data = part.dialect, part.data
    if not dialect.columns or not data or data.isspace():
        return pa.table({})
    separator = dialect.separator.encode()
    if has_quotes := _has_quotes(part):
        is_plain = _has_plain_quotes(part, len(data))
        match = None if is_plain else re.match(_match_text(dialect).encode(), data)
        if match and match.end() < len(data):
            problem = "a quote does not close, or the file is truncated"
            raise part.make_error(match.end(), f"{problem}: {QUOTE_ADVICE}")
        if dialect.is_padded:
            data = data.replace(separator + b' "', separator + b'"')
    uneven = []

    def skip_blank(row: Any) -> str:
        if not row.text.replace(dialect.separator, "").strip(" \t\x1a"):
            return "skip"
        uneven.append(row)
        return "error"

    names = [str(index) for index in range(len(dialect.columns))]
    types = [pa.float64() if x in numbers else pa.string() for x in dialect.columns]
    try:
        return pyarrow.csv.read_csv(
            pa.BufferReader(data),
            pyarrow.csv.ReadOptions(
                use_threads=False, block_size=len(data) + 1, column_names=names
            ),
            pyarrow.csv.ParseOptions(
                delimiter=dialect.separator,
                quote_char=has_quotes and '"',
                escape_char=dialect.quotes == "backslash" and "\\",
                # Allowing line breaks in values costs a further pass over the text.
                newlines_in_values=has_quotes or dialect.quotes == "backslash",
                ignore_empty_lines=dialect.separator != UNSPLIT,
                invalid_row_handler=skip_blank,
            ),
            pyarrow.csv.ConvertOptions(
                column_types=dict(zip(names, types, strict=True)),
                check_utf8=not data.isascii(),
                # Text is missing only where R wrote a bare `NA`. In other files, these
                # words apply to the columns of numbers alone.
                null_values=["NA"] if dialect.has_bare_na else MISSING_WORDS,
                strings_can_be_null=dialect.has_bare_na,
                quoted_strings_can_be_null=not dialect.has_bare_na,
            ),
        )
    except pa.ArrowInvalid as error:
        if not uneven:
            raise
        row = uneven[0]
        raise part._replace(data=data).make_error(
            _find_row(data, row.text.encode()),
            f"the row {shorten(row.text)!r} has "
            f"{format_count(row.actual_columns, 'value')}, but there are {len(names)} "
            "columns: fix or delete it, or set `separator`, `header` or `quotes`",
        ) from error


def _find_row(data: bytes | bytearray, row: bytes) -> int:
    """Returns the offset of the first whole lines that equal `row`, or -1."""
    # A regular expression would take minutes to compile for a row of megabytes.
    start = data.find(row)
    while start >= 0:
        end = start + len(row)
        if not (data[start - 1 : start] + data[end : end + 1]).strip(b"\r\n"):
            break
        start = data.find(row, start + 1)
    return start


def _drop_rows(table: pa.Table, rows: Sequence[Sequence[str]]) -> pa.Table:
    """Removes the rows that have the cells of one of `rows`."""
    matches = [pa.scalar(True)] * len(rows)
    for column, *cells in zip(table.columns, *rows, strict=True):
        column = column if is_bare(column) else pc.utf8_trim_whitespace(column)
        are_equal = (pc.equal(column, cell).fill_null(False) for cell in cells)
        matches = list(map(pc.and_, matches, are_equal))
        if not any(pc.any(each).as_py() for each in matches):
            return table
    return table.filter(pc.invert(functools.reduce(pc.or_, matches)))


def _check_swallowed_rows(part: Part, table: pa.Table) -> None:
    """Refuses a quoted value that is really several rows between two stray quotes.

    A stray quote in one row and another in a later row make all that lies between them
    one value, so those rows would silently be lost. Such a value has `columns - 1`
    separators for each line break, as whole rows do. Real text could have that by
    chance, so a second test splits the row again as if it had no quotes. The value is
    refused only if every resulting row has numbers in the columns in which the parsed
    row has them.
    """
    separator, width = part.dialect.separator, table.num_columns
    for index, column in enumerate(table.columns):
        if not may_contain(column, b"\n"):
            continue
        breaks = pc.count_substring(column, "\n")
        separators = pc.count_substring(column, separator)
        fits = pc.equal(separators, pc.multiply(breaks, width - 1))
        for row in table.filter(pc.and_(fits, pc.greater(breaks, 0))).to_pylist():
            cells = [cell or "" for cell in row.values()]
            outside = [i for i in range(width) if i != index]
            numeric = [i for i in outside if NUMBER.fullmatch(cells[i])]
            rows = [line.split(separator) for line in separator.join(cells).split("\n")]
            if numeric and all(
                len(each) == width and all(NUMBER.fullmatch(each[i]) for i in numeric)
                for each in rows
            ):
                offset = part.data.find(f'"{cells[index]}'.encode())
                problem = f"a quote encloses {format_count(len(rows), 'row')}"
                raise part.make_error(offset, f"{problem}: {QUOTE_ADVICE}")


def check_totals(part: Part, table: pa.Table) -> None:
    """Refuses a row near the end whose first value is a word such as `Total`.

    The row is accepted if the word occurs elsewhere in its column, since it is then
    probably an ordinary value.
    """
    for row in range(max(table.num_rows - MAX_SUMMARY_ROWS, 2), table.num_rows):
        column = next((each for each in table.columns if each[row].as_py()), None)
        if column is None or not TOTAL.fullmatch(cell := column[row].as_py().strip()):
            continue
        if pc.sum(pc.equal(column, column[row])).as_py() == 1:
            raise part.make_error(
                part.data.rfind(cell.encode()),
                f"`{cell}` begins a row of totals: delete it, or move it up if it is "
                "an example",
            )


def parse_json_lines(part: Part) -> pa.Table:
    """Parses one JSON object per line, or one array of objects."""
    if part.first_line == 1:
        # pyarrow makes a column of each key, with a cell for every row, and might run
        # out of memory before the columns could be counted.
        strings = JSON_STRING.findall(part.data, 0, SNIFFED_JSON_BYTES)
        check_width(part.path, len({text for text, colon in strings if colon}))
    # The text is parsed as a single chunk, so that types are inferred from all rows.
    options = pyarrow.json.ReadOptions(use_threads=False, block_size=len(part.data) + 1)
    with contextlib.suppress(pa.ArrowInvalid):
        table = pyarrow.json.read_json(pa.BufferReader(part.data), options)
        floats = [each for each in table.columns if each.type == pa.float64()]
        if any((pc.max(pc.abs(each)).as_py() or 0) >= 2**63 for each in floats):
            raise pa.ArrowInvalid("a long ID would be rounded")
        # pyarrow converts text that looks like a time, but a category must stay as it
        # is written. Such columns are therefore parsed again as text.
        times = [f.name for f in table.schema if pa.types.is_timestamp(f.type)]
        if not times:
            return table
        schema = pa.schema(dict.fromkeys(times, pa.string()))
        as_text = pyarrow.json.ParseOptions(explicit_schema=schema)
        again = pyarrow.json.read_json(pa.BufferReader(part.data), options, as_text)
        return again.select(table.column_names)
    # Python's slower parser takes over where pyarrow fails. It accepts `NaN` and mixed
    # types, and tells the position of an error.
    is_array = part.data.lstrip().startswith(b"[")
    records: list[dict[str, Any]] = []
    offset = 0
    for line in [part.data] if is_array else part.data.splitlines(keepends=True):
        advice = "write one object per line"
        try:
            value = (
                json.loads(line, parse_constant=_parse_constant) if line.strip() else []
            )
        except (json.JSONDecodeError, RecursionError) as error:
            position, reason = getattr(error, "pos", 0), getattr(error, "msg", "nested")
            offset += min(position, len(line.rstrip()))
            raise part.make_error(
                offset, f"invalid JSON ({reason}): {advice}"
            ) from None
        objects: list[Any] = value if is_array or not line.strip() else [value]
        if not all(isinstance(each, dict) for each in objects):
            raise part.make_error(offset, f"a row is not a JSON object: {advice}")
        records += objects
        offset += len(line)
    names = dict.fromkeys(name for record in records for name in record)
    return pa.table({n: _make_array([row.get(n) for row in records]) for n in names})


def _parse_constant(text: str) -> float | None:
    return None if text == "NaN" else float(text)


def _make_array(values: list[Any]) -> pa.Array:
    """Returns the values of a JSON key, as text if their types differ."""
    with contextlib.suppress(pa.ArrowException, OverflowError):
        return pa.array(values)
    return pa.array([x if isinstance(x, str | None) else json.dumps(x) for x in values])


def parse_libsvm(part: Part) -> pa.Table:
    r"""Parses lines of the form `label index:value ...`, with one-based indices.

    Returns:
        The columns `label` and `features` (sparse vectors), as in Spark. The schema
        metadata holds the largest index under `WIDTH_KEY`.

    Example:
        >>> table = parse_libsvm(Part(Path(), Dialect("utf-8"), b"1 2:0.5\n", 1))
        >>> table["features"].to_pylist()
        [{'type': 0, 'size': 2, 'indices': [1], 'values': [0.5]}]
    """
    from sklearn.datasets import load_svmlight_file  # scikit-learn is slow to import.

    matrix, labels = load_svmlight_file(io.BytesIO(part.data), zero_based=False)
    num_rows, width = matrix.shape
    offsets = pa.array(matrix.indptr.astype(np.int32))
    indices = pa.array(matrix.indices.astype(np.int32))
    features = pa.StructArray.from_arrays(
        [
            pa.array(np.zeros(num_rows, np.int8)),  # Type 0 means sparse.
            pa.array(np.full(num_rows, width, np.int32)),
            pa.ListArray.from_arrays(offsets, indices),
            pa.ListArray.from_arrays(offsets, pa.array(matrix.data)),
        ],
        names=SPARK_VECTOR_FIELDS,
    )
    table = pa.table({"label": labels, "features": features})
    return table.replace_schema_metadata({WIDTH_KEY: str(width)})


def parse_part(parse: Parser, part: Part) -> pa.Table:
    """Calls a parser, and adds the file's name to errors of pyarrow or scikit-learn."""
    try:
        return parse(part)
    except DataError:
        raise
    except (ValueError, pa.ArrowException) as error:
        where = f" from line {part.first_line:,} on" if part.first_line > 2 else ""
        raise DataError(f"{part.path} cannot be parsed{where}: {error}") from error
