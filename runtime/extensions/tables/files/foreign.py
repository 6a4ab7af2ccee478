"""Reads spreadsheets and the files of Stata, SPSS and SAS whole into memory.

A cell of such a file may have two readings: a label such as "male", and the number that
codes it. The reader keeps both. It gives the labels at first, and `use_numbers`
switches a column to its numbers once it is known how the scheme uses that column. The
libraries that parse the files run in another process (`foreign_process.py`).
"""

import contextlib
import glob
import json
import re
import subprocess
import sys
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from decimal import Decimal
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import join_words, shorten
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.core.data.dataset import LogFn, fold_name
from diamond.runtime.core.data.paths import find_files
from diamond.runtime.core.data.sites.doubts import as_doubt
from diamond.runtime.extensions.tables.files import foreign_process
from diamond.runtime.extensions.tables.files.cells import TIME, ColumnType
from diamond.runtime.extensions.tables.files.code_pages import (
    ENCODING_ADVICE,
    advise_on_encoding,
)
from diamond.runtime.extensions.tables.files.dialect import (
    MAX_SNIFFED_ROWS,
    Dialect,
    Hints,
    Record,
    drop_titles,
)
from diamond.runtime.extensions.tables.files.formats import InMemoryReader
from diamond.runtime.extensions.tables.files.text import Part, check_totals
from diamond.runtime.extensions.tables.values import parse_number
from diamond.runtime.failures import DataError

READSTAT_FUNCTIONS = {
    ".dta": "read_dta",
    ".sav": "read_sav",
    ".zsav": "read_sav",
    ".sas7bdat": "read_sas7bdat",
    ".xpt": "read_xport",
}
ENDINGS = (".xlsx", ".xlsm", ".xls", ".ods", *READSTAT_FUNCTIONS)
CATALOG = ".sas7bcat"  # SAS keeps the labels of a `.sas7bdat` in such a file.
TYPES = {"date": pa.date32(), "datetime": TIME, "float32": pa.float32()}
# A file of Stata 14 or newer begins like this, and is in UTF-8. An older file does not
# say what its encoding is.
UNICODE_STATA = re.compile(rb"<stata_dta><header><release>(?!117)")


class ForeignReader(InMemoryReader):
    """A table in memory, of which some columns can also be read as numbers.

    Such a column holds labels or other text in `table`. `numbers` maps its index to the
    values to use instead if the scheme needs numbers. Once that choice is made, `codes`
    has the label of each number, for the labelled columns that are read as numbers.
    """

    def __init__(self, table: pa.Table, numbers: Mapping[int, pa.Array]) -> None:
        super().__init__(table)
        self.numbers = numbers
        self.codes: dict[str, dict[str, str]] = {}

    def use_numbers(
        self,
        columns: Mapping[str, str],
        missing_values: Mapping[str, tuple[str, ...]],
        log: LogFn,
    ) -> ForeignReader:
        """Returns a reader that gives `columns` as numbers, and the others as before.

        `columns` maps the file's name of each such column to the scheme's.
        `missing_values` has for each column the labels or numbers that become null.
        """
        table, labels = self._table, {}
        for index, numbers in self.numbers.items():
            name, names = table.field(index).name, table[index].chunk(0)
            column = numbers if name in columns else names
            if missing_values[name]:
                kind = ColumnType("names", "", missing_values[name])
                codes = kind.strip(kind.drop_missing_numbers(numbers))
                is_missing = pc.or_(codes.is_null(), kind.strip(names).is_null())
                column = column.filter(
                    pc.if_else(is_missing, None, True),
                    null_selection_behavior="emit_null",
                )
            if name in columns and pa.types.is_dictionary(names.type):
                _warn_of_labels(columns[name], names.filter(column.is_valid()), log)
                texts = (x.cast(pa.string()).to_pylist() for x in (numbers, names))
                pairs = set(zip(*texts, strict=True))
                labels[columns[name]] = {
                    x: y for x, y in pairs if y and parse_number(y) is None
                }
            table = table.set_column(index, name, column)
        reader = ForeignReader(table, {})
        reader.codes = labels
        return reader


def _warn_of_labels(name: str, names: pa.Array, log: LogFn) -> None:
    """Warns if a column that is read as numbers has labelled values.

    Among measurements, a labelled number such as 99 for "unknown" often marks a missing
    value that the file does not declare.
    """
    values = names.unique().drop_null().to_pylist()
    labels = [shorten(value) for value in values if parse_number(value) is None]
    if labels and len(values) > 2:
        message = (
            f"column `{name}` takes the codes of "
            f"{join_words(labels[:5], 'and')} as numbers: if a label marks a gap, list "
            "it in `missing_values`"
        )
        log(as_doubt("labelled", name, message))


# Opening a file gives three things: its reader, a `Dialect` that says how it is
# written, and the number that each row has in its sheet. For a file of Stata, SPSS or
# SAS, the dialect is None and there are no row numbers. A spreadsheet gets a dialect so
# that later stages treat its cells like those of a CSV file.
Opened = tuple[ForeignReader, Dialect | None, Sequence[int]]


def open_file(path: Path, hints: Hints, log: LogFn) -> Opened:
    """Reads a file with one of `ENDINGS`.

    Raises:
        ValueError: If the file is unreadable.
        DataError: If it is unclear which sheet to read, or the library for the format
            is missing.
    """
    if function := READSTAT_FUNCTIONS.get(path.suffix.lower()):
        return _read_variables(path, function, hints), None, ()
    # Without a header, columns are named by their positions, as `c1`, `c2` and so on.
    # Dropping an empty column would rename those after it, so empty columns are then
    # kept.
    sheets, hidden = _call_library(
        "python_calamine",
        path,
        sheet=hints.sheet,
        keeps_gaps=hints.header == 0,
    )
    sheet = _choose_sheet(path, sheets, hints, log)
    if sheet in hidden and sheet != hints.sheet:
        message = f"{path}: the sheet `{shorten(sheet)}` is hidden, and may be outdated"
        log(as_doubt("sheet", "", f"{message}: set `sheet` to the one to read"))
    return _read_sheet(path, dict(sheets[sheet]), hints)


def is_plain_text(path: Path) -> bool:
    """Returns whether a file named `.xls` holds text, as some systems export it.

    Raises:
        ValueError: If it is a web page, which Excel opens too.
    """
    with path.open("rb") as file:
        head = file.read(512)
    if re.match(rb"(\xef\xbb\xbf|\xff\xfe)?\s*<", head):
        raise ValueError("it is a web page or XML: open it, and save it as .xlsx")
    return not head.startswith((b"\xd0\xcf\x11\xe0", b"PK\3\4"))


def _call_library(library: str, path: Path, **options: object) -> Any:
    """Runs `foreign_process.py` on a file, and returns the JSON that it prints."""
    if not find_spec(library):
        raise DataError(
            f"{path} needs {library}: run `{format_extra_command('statistics')}`"
        )
    request = json.dumps({"path": str(path.absolute()), **options}).encode()
    command = [sys.executable, "-P", foreign_process.__file__]
    process = subprocess.run(command, input=request, capture_output=True, check=False)
    if process.returncode:
        lines = process.stderr.decode(errors="replace").splitlines()
        reason = (
            lines[-1]
            if lines and process.returncode == 1
            else "it is damaged or too large"
        )
        advice = (
            "set `encoding`"
            if "codec" in reason or "encoding" in reason
            else "save it again"
        )
        raise ValueError(f"{reason}; {advice}")
    return json.loads(process.stdout)


def _make_array(values: Sequence[Any]) -> pa.Array:
    """Converts values to Arrow, as integers if all are whole numbers.

    A category is then named `1` in every file format, and never `1.0`.
    """
    array = pa.array(values, from_pandas=True)
    if pa.types.is_floating(array.type):
        whole = array.cast(pa.int64(), safe=False)
        return whole if whole.cast(array.type, safe=False).equals(array) else array
    return array


def _format_cell(cell: Any) -> str:
    """Writes a value as a spreadsheet does in CSV, but with all its digits."""
    if isinstance(cell, bool):
        return str(cell).upper()
    return cell if isinstance(cell, str) else repr(cell).removesuffix(".0")


def _read_variables(path: Path, function: str, hints: Hints) -> ForeignReader:
    """Reads a file of Stata, SPSS or SAS with the named function of pyreadstat."""
    catalog = _find_catalog(path) if function == "read_sas7bdat" else None
    is_current = not hints.rules.misreads_cells
    with path.open("rb") as file:
        is_undeclared = function == "read_dta" and not UNICODE_STATA.match(
            file.read(32)
        )
    # Latin-1 gives one character for each byte, so the texts can be decoded here.
    encodings = (
        ["ISO-8859-1"] if is_undeclared and is_current else [None, hints.encoding]
    )
    variables = _call_library(
        "pyreadstat", path, function=function, encodings=encodings, catalog=catalog
    )
    if encodings[0]:
        variables = _decode_variables(variables, hints.encoding or hints.rules.encoding)
    columns, numbers = {}, {}
    for index, (name, kind, values, labels) in enumerate(variables):
        column = (
            pa.array(values).cast(TYPES[kind]) if kind in TYPES else _make_array(values)
        )
        # In a numeric column, a letter such as Stata's `.a` stands for a missing value.
        # A label for such a letter is dropped, so that the value stays missing and does
        # not become a category.
        labels = {
            code: label.strip()
            for code, label in labels
            if isinstance(code, str) == (kind == "str") and code is not None
        }
        if labels and not labels.keys().isdisjoint(values):
            numbers[index], column = column, _apply_labels(values, labels)
            # R's factor of 0 and 1 becomes the codes 1 and 2 with the labels `0` and
            # `1`. Whoever looks at the table sees the labels, so they are the numbers.
            # If some labels are words, the column is parsed as a CSV file's would be.
            spelled = {x: parse_number(labels[x]) for x in labels.keys() & values}
            is_renumbered = any(y not in (None, x) for x, y in spelled.items())
            if is_renumbered and is_current and kind != "str":
                meant = _make_array([spelled.get(x, x) for x in values])
                numbers[index] = column if None in spelled.values() else meant
        columns[name] = column
    return ForeignReader(pa.table(columns), numbers)


def _decode_variables(variables: list[Any], encoding: str | None) -> Any:
    """Decodes the texts of a file that names no encoding, and was read as Latin-1.

    As in a CSV file, UTF-8 comes first, then the scheme's `encoding`, and without that
    Windows-1252. ReadStat's own conversion cannot try them in turn, since it drops an
    invalid last character without an error.
    """
    texts: dict[bytes, None] = {}

    def decode(value: Any, encoding: str) -> Any:
        if isinstance(value, list):
            return [decode(each, encoding) for each in value]
        # ReadStat gives Stata's long strings in Unicode, which may exceed Latin-1.
        if not isinstance(value, str) or value.isascii() or max(value) > "\xff":
            return value
        texts[data := value.encode("latin-1")] = None
        return data.decode(encoding)

    with contextlib.suppress(UnicodeError):
        return decode(variables, "utf-8")
    try:
        variables = decode(variables, encoding or "cp1252")
    except UnicodeError, LookupError:
        advice: str | None = ENCODING_ADVICE
    else:
        advice = None if encoding else advise_on_encoding(texts)
    if advice:
        raise ValueError(f"its text is in another encoding: {advice}")
    return variables


def _find_catalog(path: Path) -> str | None:
    """Returns the path of the file with the labels of a SAS table, if there is one."""
    for name in (path.stem + CATALOG, "formats" + CATALOG):
        if path.with_name(name).exists():
            return str(find_files(path.parent, glob.escape(name))[0].absolute())
    return None


def _apply_labels(values: Sequence[Any], labels: Mapping[Any, str]) -> pa.Array:
    """Replaces codes by their labels, as categories in the order of the codes.

    If several codes share a label, each gets its code appended to stay distinct.
    """
    given = {*values, *labels} - {None}
    # `code == code` is false only for NaN, which is thus left out.
    codes = sorted(code for code in given if code == code)
    names = {code: labels.get(code) or _format_cell(code) for code in codes}
    counts = Counter(names.values())
    levels = [
        name if counts[name] == 1 else f"{name} ({_format_cell(code)})"
        for code, name in names.items()
    ]
    positions = {code: index for index, code in enumerate(codes)}
    indices = pa.array(map(positions.get, values), pa.int32())
    return pa.DictionaryArray.from_arrays(indices, levels, ordered=True)


def _choose_sheet(
    path: Path, sheets: Mapping[str, Any], hints: Hints, log: LogFn
) -> str:
    """Returns the sheet that the scheme names, or else the likeliest one.

    The likeliest sheet is the one whose header has the most of the scheme's columns.
    """
    if not sheets:
        raise DataError(f"{path} has no rows")
    names, counts, too_large = set(map(fold_name, hints.names)), {}, []
    for sheet, rows in sheets.items():
        if isinstance(rows, str):
            too_large.append(f"{path}: the sheet `{shorten(sheet)}` {rows}")
        else:
            top = (row for number, row in rows if number <= MAX_SNIFFED_ROWS)
            headers = ({fold_name(str(x)) for x in row} for row in top)
            counts[sheet] = max((len(names & x) for x in headers), default=0)
    if hints.sheet is not None and hints.sheet in counts:
        return hints.sheet
    # A sheet that is too large to read may be the wanted one. So the file is refused,
    # unless another sheet has all the columns that the scheme names.
    if too_large and not (names and len(names) in counts.values()):
        raise DataError(
            f"{too_large[0]}, which is too large: delete the stray cells beyond its "
            "table" + (", or set `sheet` to another" if len(sheets) > 1 else "")
        )
    for problem in too_large:
        message = f"{problem}, and is too large to search for the columns"
        log(as_doubt("sheet", "", message))
    best, *equals = (x for x in counts if counts[x] == max(counts.values()))
    # If there are several sheets, the file is refused when two are equally likely, or
    # when the scheme names a sheet that is not there. It is also refused when a trained
    # model predicts on it (`is_binding` is False), because `diamondc predict` has no
    # log in which to say which sheet it chose.
    if len(sheets) > 1 and (equals or hints.sheet or not hints.is_binding):
        advice = "set `sheet` to one of them" if hints.is_binding else "save one alone"
        raise DataError(
            f"{path} has the sheets {join_words(map(shorten, sheets), 'and')}: {advice}"
        )
    if hints.sheet or len(sheets) > 1:
        log(f"{path}: reading only the sheet `{shorten(best)}`")
    return best


def _read_sheet(path: Path, rows: Mapping[int, Sequence[Any]], hints: Hints) -> Opened:
    """Finds the table among a sheet's rows, which are keyed by their numbers."""
    records = [Record(n, n, [*map(_format_cell, row)]) for n, row in rows.items()]
    records = [record for record in records if any(map(str.strip, record.cells))]
    line = hints.header if hints.is_binding or hints.header == 0 else None
    top = records[: MAX_SNIFFED_ROWS + (line or 0)]
    if not (top := drop_titles(top, set(map(fold_name, hints.names)), line)):
        raise DataError(f"{path} has no column names: set `header` to their row")
    header = top[0]
    if line == 0:
        header = Record(0, 0, [f"c{index + 1}" for index in range(len(header.cells))])
    body = [
        x
        for x in records
        if x.first_line > header.first_line and x.cells != header.cells
    ]
    names = tuple(unicodedata.normalize("NFC", name.strip()) for name in header.cells)
    dialect = Dialect("utf-8", ",", header.first_line, "double", names)
    columns = [pa.array(x.cells[i] for x in body) for i in range(len(names))]
    # `check_totals` refuses a row near the end that begins with a word such as `Total`,
    # since a row of totals is not an example. That function is written for text files,
    # and its error names a line. So it gets a text with one line for each row of the
    # sheet, which makes that line the row's number.
    text = "\n".join(repr(rows.get(n + 1)) for n in range(max(rows))).encode()
    check_totals(Part(path, dialect, text, 1), pa.table(columns, names=names))
    numbers = {}
    for index in range(len(names)):
        cells = [rows[record.first_line][index] for record in body]
        if all(cell == "" or type(cell) in (int, float) for cell in cells):
            columns[index] = _make_array([None if x == "" else float(x) for x in cells])
        else:
            numbers[index] = pa.array(map(_format_without_mark, cells))
    table = pa.table(columns, names=names)
    return ForeignReader(table, numbers), dialect, [x.first_line for x in body]


def _format_without_mark(cell: Any) -> str:
    """Writes a number without a decimal mark, such as 1.234 as `1234e-3`.

    The column also has cells of text, which may use a decimal comma. This spelling has
    the same value whichever mark is chosen for the column.
    """
    if not isinstance(cell, float) or cell.is_integer():
        return _format_cell(cell)
    is_negative, digits, exponent = Decimal(repr(cell)).as_tuple()
    return f"{'-' * is_negative}{''.join(map(str, digits))}e{exponent}"
