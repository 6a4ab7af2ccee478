"""Detects a text table's *dialect*: encoding, separator, quotes and header line.

Python's `csv.Sniffer` knows neither of title lines above the header nor of the column
names that the user's scheme expects. So each separator is tried with `csv.reader`
instead, and the one that gives the best header wins.
"""

import codecs
import contextlib
import csv
import itertools
import re
import unicodedata
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.core.data.readers.streams import ENCODINGS, open_decompressed
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.extensions.tables.files.code_pages import (
    ENCODING_ADVICE,
    advise_on_encoding,
)
from diamond.runtime.failures import DataError

SEPARATORS = ",;\t|"
# A file whose only column is free text is parsed with this control character as its
# separator. Ordinary text does not contain it, so each line stays one value even if it
# has commas.
UNSPLIT = "\x1f"
CHUNK_BYTES = 2**20
MAX_ROW_BYTES = 64 * 2**20
# A spreadsheet has at most 16,384 columns, and a table of all human genes about 60,000.
MAX_COLUMNS = 2**16
MAX_SNIFFED_LINES = 1000
MAX_SNIFFED_ROWS = 100
# A line is split no further than this. That leaves room for separators within quotes.
MAX_SNIFFED_SEPARATORS = 16 * MAX_COLUMNS
# This pattern matches the start of a row of JSON Lines or libsvm.
ROW = re.compile(r"\ufeff?[{\d+-]")


class Hints(NamedTuple):
    """What is known of a table's files before they are opened. None means unknown.

    Attributes:
        encoding: Encoding of the files that are not Unicode.
        separator: The character between values.
        header: Line of the column names, from 1. 0 if there is none.
        quotes: How a quotation mark is escaped: `double` or `backslash`. With `none`,
            quotation marks are ordinary text.
        names: Columns that the header is expected to have.
        is_binding: Whether the hints must be followed. It is False for a file on which
            a trained model predicts, since the hints describe the training files and
            this file may be written differently. A detected dialect then takes
            precedence if its header has all `names`.
        rules: How the release of Diamond that began the run read its data, which a
            resumed run keeps to (`data/rules.py`). The first release detected
            only the separator.
        text: The column of free text, if there is one.
        sheet: The sheet to read of a workbook that has several.
        numbers: Patterns for the columns that are read as nothing but numbers, so that
            a cache need not keep their text (`measurements.py`).
        not_numbers: Patterns for the exceptions among them, such as categories.
    """

    encoding: str | None = None
    separator: str | None = None
    header: int | None = None
    quotes: str | None = None
    names: tuple[str, ...] = ()
    is_binding: bool = True
    rules: Rules = CURRENT
    text: str | None = None
    sheet: str | None = None
    numbers: tuple[str, ...] = ()
    not_numbers: tuple[str, ...] = ()


class Dialect(NamedTuple):
    """How one text file is written. Only CSV needs more than the encoding.

    Attributes:
        encoding, separator, header, quotes: As in `Hints`.
        columns: Column names, which may be empty or repeated.
        first_line: Line of the first row of values.
        start: The byte offset of that row, once the text is converted to UTF-8.
        is_padded: Whether a space follows each separator.
        has_bare_na: Whether `NA` without quotes means a missing value, as in files that
            R writes.
    """

    encoding: str
    separator: str = ""
    header: int = 0
    quotes: str = "none"
    columns: tuple[str, ...] = ()
    first_line: int = 1
    start: int = 0
    is_padded: bool = False
    has_bare_na: bool = False


class Record(NamedTuple):
    """The cells of a row that is not blank, and the lines that it spans."""

    first_line: int
    last_line: int
    cells: list[str]


def check_width(path: Path, num_columns: int) -> None:
    """Raises `DataError` if a file has more than `MAX_COLUMNS` columns."""
    if num_columns > MAX_COLUMNS:
        raise DataError(
            f"{path} has more than {MAX_COLUMNS:,} columns: keep only those that you "
            "need, or save the numbers as arrays for `data arrays`"
        )


def read_text(path: Path, encoding: str = "utf-8") -> Iterator[bytes]:
    """Yields a file in chunks, decompressed, and recoded unless it is UTF-8.

    Raises:
        DataError: For a wrong encoding, or a line of more than `MAX_ROW_BYTES`.
    """
    line_bytes = 0  # This is the length so far of the line in which a chunk begins.
    for index, chunk in enumerate(_read_chunks(path, encoding)):
        # A chunk is far shorter than the limit, so the lines within it need no check.
        ends = [end for end in map(chunk.find, b"\r\n") if end >= 0]
        line_bytes += min(ends, default=len(chunk))
        if line_bytes > MAX_ROW_BYTES:
            # Lines are counted only now, since that would slow down every other file.
            earlier = itertools.islice(_read_chunks(path, encoding), index)
            line = 1 + sum(x.count(b"\n") or x.count(b"\r") for x in earlier)
            raise DataError(
                f"{path}, line {line:,}: a row is longer than "
                f"{MAX_ROW_BYTES // 2**20} MiB: shorten it, and write each row on a "
                "line of its own"
            )
        if ends:
            line_bytes = len(chunk) - 1 - max(map(chunk.rfind, b"\r\n"))
        yield chunk


def _read_chunks(path: Path, encoding: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(encoding)()
    with open_decompressed(path) as file:
        try:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk if encoding == "utf-8" else decoder.decode(chunk).encode()
            decoder.decode(b"", final=True)
        except UnicodeError as error:
            raise DataError(
                f"{path} is not valid {encoding}: {ENCODING_ADVICE}"
            ) from error


def detect_encoding(path: Path, fallback: str | None) -> str:
    """Returns the encoding of a file.

    The candidates are, in this order: the encoding that a byte order mark names, UTF-8,
    the scheme's `fallback`, and Windows-1252 if nothing speaks against that.

    Raises:
        DataError: If the file is in none of these, or `fallback` is unknown.
    """
    try:
        "".encode(fallback or "utf-8")
    except LookupError, ValueError:
        raise DataError(
            f'`{fallback}` is not an encoding: write one such as `encoding = "cp1252"`'
        ) from None
    head = next(read_text(path), b"")
    for encoding, marks in ENCODINGS.items():
        if head.startswith(marks):
            return encoding
    if b"\0" in head[:4] or head.startswith((b"PK\3\4", b"PAR1", b"\x1f\x8b")):
        # A zero byte at the start may mean UTF-16 without a byte order mark, so an
        # encoding that the scheme states is trusted.
        if fallback and b"\0" in head[:4]:
            return fallback
        raise DataError(f"{path} is binary, compressed or not UTF-8: {ENCODING_ADVICE}")
    with contextlib.suppress(UnicodeDecodeError):
        for _ in codecs.iterdecode(read_text(path), "utf-8"):
            pass
        return "utf-8"
    if fallback:
        return fallback
    if not (advice := advise_on_encoding(read_text(path))):
        return "cp1252"
    lines = enumerate(_read_lines(path, "utf-8"), 1)
    line = next((number for number, text in lines if "\ufffd" in text), 1)
    raise DataError(f"{path}, line {line:,}: the text is not UTF-8: {advice}")


def detect_dialect(path: Path, encoding: str, hints: Hints) -> Dialect:
    """Returns the dialect of a CSV file, without columns if the file is blank."""
    lines = _read_first_lines(path, encoding)
    marked, lines = lines, [line.lstrip("\ufeff") for line in lines]
    names = set(map(fold_name, hints.names))
    # If the hints are not binding, the dialect is first detected without them, and the
    # result is used if its header has all expected columns. There are up to two such
    # tries. The first keeps the hint on quotes, because detection cannot find out by
    # itself that quotation marks are ordinary text. The second drops that hint too. If
    # both fail, the hints are followed after all.
    for quotes in () if hints.is_binding else dict.fromkeys([hints.quotes, None]):
        free = Hints(quotes=quotes, names=hints.names, text=hints.text)
        dialect = detect_dialect(path, encoding, free)
        if names <= set(map(fold_name, dialect.columns)):
            return dialect
    separators = "\t" + SEPARATORS if ".tsv" in path.name.lower() else SEPARATORS
    # A first line such as `sep=;` tells Excel the separator.
    if lines and (told := re.fullmatch(r'"?sep=(.)"?\s*', lines[0])):
        separators, lines[0] = told[1], "\n"
    if hints.text and lines and {fold_name(lines[0]).strip('"')} == names:
        separators = UNSPLIT
    text = "".join(lines)
    tables = []
    for separator in hints.separator or separators:
        quotes = hints.quotes or _detect_quotes(text, separator)
        rows = _read_records(lines, separator, quotes)
        records = list(itertools.islice(rows, MAX_SNIFFED_ROWS + (hints.header or 0)))
        if records := drop_titles(records, names, hints.header):
            tables.append((Dialect(encoding, separator, quotes=quotes), records))
    if not tables:
        if re.search(r"\w", text):
            raise DataError(f"{path} has no column names: set `header` to their line")
        return Dialect(encoding)

    def rate(table: tuple[Dialect, list[Record]]) -> tuple[int, bool, float, int]:
        """Returns a score by which the best separator sorts last.

        What counts most is the number of expected names in the header. Next is whether
        the header has several columns, and then the share of rows that have as many
        cells as the header.
        """
        header, *rows = (record.cells for record in table[1])
        num_names = len(names.intersection(map(fold_name, header)))
        fit = sum(len(row) == len(header) for row in rows) / max(len(rows), 1)
        # If separators are otherwise equally good, the comma loses, since it may be a
        # decimal comma: rows such as `1,5;2,5` also split into equally many cells at
        # their commas.
        return num_names, len(header) > 1, fit, table[0].separator != ","

    dialect, (header, *body) = max(tables, key=rate)
    check_width(path, len(header.cells))
    if hints.header == 0:
        columns = tuple(f"c{index + 1}" for index in range(len(header.cells)))
        start = len(marked[0].encode()) - len(lines[0].encode())
        return dialect._replace(columns=columns, start=start)
    line = lines[header.first_line - 1]
    is_quoted = line.startswith('"') and line.rstrip().endswith('"')
    columns = tuple(unicodedata.normalize("NFC", name.strip()) for name in header.cells)
    if body and all(len(row.cells) == len(columns) + 1 for row in body):
        if not any(row.cells[-1].strip() for row in body):
            columns = (*columns, "")
        elif is_quoted and lines[body[0].first_line - 1].startswith('"'):
            # R's `write.table` gives its column of row names no header.
            columns = ("", *columns)
    return dialect._replace(
        header=header.first_line,
        columns=columns,
        first_line=header.last_line + 1,
        start=len("".join(marked[: header.last_line]).encode()),
        is_padded=f"{dialect.separator} " in re.sub(r'"[^"]*"', '""', line),
        has_bare_na=is_quoted,
    )


def find_line(path: Path, dialect: Dialect, row: int) -> int | None:
    """Returns the line of a zero-based row, by reading the file again."""
    lines = itertools.islice(
        _read_lines(path, dialect.encoding), dialect.first_line - 1, None
    )
    if dialect.separator:
        records = _read_records(lines, dialect.separator, dialect.quotes)
        # A file that was made by concatenating others repeats its header, and those
        # lines are not rows.
        header = list(dialect.columns)
        numbers = (each.first_line - 1 for each in records if each.cells != header)
    else:
        numbers = (number for number, line in enumerate(lines) if ROW.match(line))
    number = next(itertools.islice(numbers, row, None), None)
    return None if number is None else number + dialect.first_line


def match_value(separator: str, quotes: str) -> str:
    """Returns a regular expression for a quoted value, up to the next separator.

    As in pyarrow, a quotation mark opens a value only at its start. Text may follow the
    closing mark of a value on one line. A value that spans lines must end at its
    closing mark. Without that last rule, two stray marks on different lines would be
    taken for one long value.
    """
    end = rf"[{re.escape(separator)}\r\n]"
    escape, slash = (r'\\[\s\S]|""', r"\\") if quotes == "backslash" else ('""', "")
    on_one_line = repeat(rf'[^"\r\n{slash}]++|{escape}')
    on_any_lines = repeat(rf'[^"{slash}]++|{escape}')
    return rf'"{on_one_line}"|"{on_any_lines}"(?= *(?:{end}|\Z))'


def repeat(expression: str) -> str:
    """Repeats a regular expression without backtracking, so in linear time."""
    return f"(?>{expression})*+"


def _detect_quotes(text: str, separator: str) -> str:
    """Returns whether quotation marks are escaped by doubling or by a backslash.

    Spark and R write backslashes. Both ways are tried, and the one that leaves fewer
    *broken* values wins. A quoted value is broken if it is never closed, or if text
    follows its closing mark.
    """
    if '\\"' not in text:
        return "double"
    inside = rf"[^{re.escape(separator)}\r\n]"

    def count_broken(quotes: str) -> int:
        value = match_value(separator, quotes)
        ends = re.findall(rf'(?<!{inside})(?:(?:{value})({inside})?|("))', text)
        return sum(map(any, ends))

    return min(("double", "backslash"), key=count_broken)


def _read_lines(path: Path, encoding: str) -> Iterator[str]:
    rest = bytearray()
    for chunk in read_text(path, encoding):
        rest += chunk
        # Splitting at every chunk would take quadratic time for a long line.
        if b"\n" in chunk or b"\r" in chunk:
            *lines, rest = rest.splitlines(keepends=True)
            yield from (line.decode(errors="replace") for line in lines)
    yield from (x.decode(errors="replace") for x in rest.splitlines(keepends=True))


def _read_first_lines(path: Path, encoding: str) -> list[str]:
    """Returns the lines from which a dialect is detected, fewer if they are long."""
    lines: list[str] = []
    size = 0
    for line in itertools.islice(_read_lines(path, encoding), MAX_SNIFFED_LINES):
        size += len(line)
        if size > MAX_ROW_BYTES and lines[1:]:
            break
        lines.append(line)
    return lines


def _read_records(
    lines: Iterable[str], separator: str, quotes: str
) -> Iterator[Record]:
    """Splits lines into cells, and yields the rows that are not blank.

    A row with more than `MAX_COLUMNS` cells is the last one, and may be cut short.
    """

    def cut(line: str) -> str:
        if line.count(separator) <= MAX_SNIFFED_SEPARATORS:
            return line
        return line[: -len(line.split(separator, MAX_SNIFFED_SEPARATORS)[-1])]

    reader = csv.reader(
        map(cut, lines),
        delimiter=separator,
        skipinitialspace=separator != " ",
        quoting=csv.QUOTE_NONE if quotes == "none" else csv.QUOTE_MINIMAL,
        escapechar="\\" if quotes == "backslash" else None,
    )
    last_line = 0
    # Python's reader fails on a very long value, which pyarrow can still read. The
    # error is ignored, so only the records before that value are yielded.
    with contextlib.suppress(csv.Error):
        for cells in reader:
            if any(map(str.strip, cells)):
                yield Record(last_line + 1, reader.line_num, cells[: MAX_COLUMNS + 1])
            if len(cells) > MAX_COLUMNS:
                return
            last_line = reader.line_num


def drop_titles(
    records: list[Record], names: set[str], header: int | None
) -> list[Record]:
    """Returns the records from the header on, without any title lines above it.

    `header` is the header's line, if the scheme states it. Otherwise the header is the
    record with the most of the expected `names`.
    """
    if header is not None:
        return [record for record in records if record.first_line >= header]
    best, most_names, most_cells = 0, 0, 0
    for index, record in enumerate(records):
        cells = set(map(fold_name, record.cells)) - {""}
        # The header has more cells than any title above it, and no row of values has
        # more cells than the header. So only a record with more cells than all before
        # it can be the header.
        if len(cells) > most_cells and len(cells & names) > most_names:
            best, most_names = index, len(cells & names)
        # A comment line may have any number of cells, so it does not count.
        if not record.cells[0].startswith("#"):
            most_cells = max(most_cells, len(cells))
    return records[best:]
