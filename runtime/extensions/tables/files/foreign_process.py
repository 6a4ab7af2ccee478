"""Prints a spreadsheet, or a file of Stata, SPSS or SAS, as JSON.

`foreign.py` runs this file as a program, and passes its request as JSON on the standard
input. It has a process of its own because the libraries that parse these files,
calamine and ReadStat, may abort on a damaged one. It imports nothing of Diamond, so
that it starts quickly.
"""

import contextlib
import datetime
import html
import json
import re
import sys
import tempfile
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

XPORT_RECORD_BYTES = 80
# calamine holds a sheet as a full rectangle, and refuses one of 100 million cells.
_CELL_LIMIT = re.compile(r"Cell limit exceeded \((\d+) cells")
# These display formats of Stata and SAS mark a number as a count of milliseconds or of
# seconds. With any other format of dates, it counts days. SPSS always counts seconds.
_MILLISECONDS = re.compile(r"%-?tc", re.IGNORECASE)
_SECONDS = re.compile(r"TIME|AMPM|8601(DT|DN|TM)|DTDATE|HHMM|TOD")


def read_sheets(
    path: str, sheet: str | None, keeps_gaps: bool
) -> tuple[dict[str, Any], list[str]]:
    """Returns the sheet of this name, or else all sheets that have any rows.

    The first result maps each sheet's name to its rows, as `_read_rows` returns them.
    For a sheet that is too large it has a phrase instead, such as "reaches to
    XFD90000", which names its last cell and goes into a message for the user. The
    second result has the names of the hidden sheets.
    """
    from python_calamine import CalamineError

    loaders, hidden = _list_sheets(path)

    def read(name: str) -> Any:
        try:
            return _read_rows(loaders[name](name), keeps_gaps)
        except CalamineError as error:
            if not (limit := _CELL_LIMIT.search(str(error))):
                raise
            if corner := _find_corner(path, name):
                return f"reaches to {corner}"
            return f"spans {int(limit[1]):,} cells"

    if sheet in loaders and (rows := read(sheet)):
        return {sheet: rows}, hidden
    return {name: rows for name in loaders if (rows := read(name))}, hidden


def _list_sheets(path: str) -> tuple[dict[str, Callable[[str], Any]], list[str]]:
    """Returns a function that loads each worksheet by name, and the hidden sheets."""
    from python_calamine import (
        CalamineError,
        CalamineWorkbook,
        SheetTypeEnum,
        SheetVisibleEnum,
    )

    try:
        workbook = CalamineWorkbook.from_path(path)
    except CalamineError as error:
        if not (_CELL_LIMIT.search(str(error)) and path.lower().endswith(".ods")):
            raise
    else:
        sheets = workbook.sheets_metadata
        names = (x.name for x in sheets if x.typ == SheetTypeEnum.WorkSheet)
        hidden = [x.name for x in sheets if x.visible != SheetVisibleEnum.Visible]
        return dict.fromkeys(names, workbook.get_sheet_by_name), hidden

    # calamine loads all sheets of an ODS file at once, so one oversized sheet makes it
    # refuse them all. Each sheet is therefore copied to a temporary file and loaded
    # alone.
    def load_alone(table: str, name: str) -> Any:
        with tempfile.NamedTemporaryFile(suffix=".ods") as file:
            with zipfile.ZipFile(file.name, "w") as copy:
                for member in ("mimetype", "META-INF/manifest.xml"):
                    copy.writestr(member, zipfile.Path(path, member).read_bytes())
                copy.writestr("content.xml", table)
            return CalamineWorkbook.from_path(file.name).get_sheet_by_name(name)

    content = zipfile.Path(path, "content.xml").read_text("utf-8")
    pattern = r'(?s)<table:table\s[^>]*?table:name="([^"]*)".*?</table:table>'
    tables = re.finditer(pattern, content)
    return {html.unescape(x[1]): partial(load_alone, x[0]) for x in tables}, []


def _read_rows(sheet: Any, keeps_gaps: bool) -> list[tuple[int, list[Any]]]:
    """Returns the number and the cells of each row. A cell with an error is empty.

    One stray cell can add a million empty rows, so empty rows are left out. So are
    empty columns, unless `keeps_gaps` is set.
    """
    if not sheet.height:
        return []
    # The first column is kept even if it is empty. A row is a comment if its first cell
    # begins with `#`, and dropping an empty first column could thus turn a row of data
    # into a comment.
    rows, columns = [], {0}
    for number, cells in enumerate(sheet.iter_rows(), 1):
        if cells.count("") < len(cells):
            # calamine begins a row at the first column that is in use.
            filled = {i: x for i, x in enumerate(cells, sheet.start[1]) if x != ""}
            rows.append((number, filled))
            columns.update(filled)
    kept = range(sheet.end[1] + 1) if keeps_gaps else sorted(columns)
    return [(number, [row.get(i, "") for i in kept]) for number, row in rows]


def _find_corner(path: str, sheet: str) -> str | None:
    """Returns the last column and row with a value in an XLSX sheet, such as `J90`."""
    from xml.etree.ElementTree import fromstring

    try:
        archive = zipfile.ZipFile(path)
        entries = fromstring(archive.read("xl/workbook.xml")).iterfind(".//{*}sheet")
        [entry] = (x.attrib for x in entries if x.get("name") == sheet)
        [link] = (entry[key] for key in entry if key.endswith("}id"))
        links = fromstring(archive.read("xl/_rels/workbook.xml.rels"))
        [target] = (x.attrib["Target"] for x in links if x.get("Id") == link)
        content = archive.read("xl/" + target.removeprefix("/xl/")).decode()
        # A cell that has formatting but no value is written as `<c .../>`, which the
        # pattern skips.
        cells = re.findall(r'<c r="([A-Z]+)(\d+)"[^>]*(?<!/)>', content)
        _, column = max((len(letters), letters) for letters, _ in cells)
    except KeyError, ValueError, zipfile.BadZipFile:  # The file is no XLSX workbook.
        return None
    return f"{column}{max(int(row) for _, row in cells)}"


def read_variables(
    path: str, function: str, encodings: list[str | None], catalog: str | None
) -> list[tuple[Any, ...]]:
    """Returns the name, type, values and labels of each variable.

    The `encodings` are tried in turn. None stands for the one that the file declares,
    which normally comes before the scheme's. All sites share the scheme, so its
    `encoding` may be meant for another site's files.
    """
    import pyreadstat

    def read(function: str, path: str, **options: Any) -> Any:
        call = partial(getattr(pyreadstat, function), path, output_format="dict")
        for encoding in encodings[:-1]:
            with contextlib.suppress(UnicodeError, pyreadstat.ReadstatError):
                return call(encoding=encoding, **options)
        return call(encoding=encodings[-1], **options)

    def read_columns(names: list[str]) -> dict[str, Any]:
        # pyreadstat gives up on the whole file at one date that Python cannot hold. The
        # columns are then halved until those with such dates are found.
        options = {"usecols": names if len(names) < len(formats) else None}
        with contextlib.suppress(OverflowError, pyreadstat.PyreadstatError):
            return dict(read(function, path, **options, **conversions)[0])
        if half := len(names) // 2:
            return read_columns(names[:half]) | read_columns(names[half:])
        numbers, _ = read(function, path, **options, disable_datetime_conversion=True)
        return {x: _spell_dates(numbers[x], function, formats[x] or "") for x in names}

    if function == "read_xport" and Path(path).stat().st_size % XPORT_RECORD_BYTES:
        # SAS's XPORT format stores no row count. A file consists of 80-byte records, so
        # a size that is no multiple of 80 is the only sign that it was cut short.
        raise ValueError("it is truncated")
    metadata = read(function, path, metadataonly=True)[1]
    formats = metadata.original_variable_types
    # Stata stores a date as a number with a display format. pyreadstat recognizes only
    # a few such formats, so it is given all that this file uses for dates and times.
    shown = {x: x.replace("%-", "%").lower() for x in formats.values() if x}
    dates = [x for x in shown if shown[x].startswith(("%td", "%d"))]
    times = [x for x in shown if shown[x].startswith("%tc")]
    conversions = {"extra_date_formats": dates, "extra_datetime_formats": times}
    columns = read_columns(list(formats))
    labelled = read("read_sas7bcat", catalog)[1] if catalog else metadata
    variables = []
    for name, values in columns.items():
        # In SAS, a column names the set of labels for its values through its display
        # format. That name may end in a display width, which is removed here: `SEX6.`
        # refers to the set `SEX.`.
        key = re.sub(r"\d+\.\d*$", ".", metadata.variable_to_label.get(name, ""))
        labels = labelled.value_labels.get(key, {})
        kind = type(next((x for x in values if x is not None), None)).__name__
        if kind == metadata.readstat_variable_types[name] == "float":
            kind = "float32"
        variables.append((name, kind, values, list(labels.items())))
    return variables


def _spell_dates(values: list[Any], function: str, form: str) -> list[str | None]:
    """Writes the dates of a column as text, and an impossible one as its number.

    Such a number, as 99999999, often marks a missing value. If the scheme uses the
    column, it is parsed like any text, so that `missing_values` can list the number and
    an error can name its row. `form` is the column's display format.
    """
    origin, unit = datetime.datetime(1960, 1, 1), "days"
    if function == "read_sav":
        origin, unit = datetime.datetime(1582, 10, 14), "seconds"
    elif _MILLISECONDS.match(form):
        unit = "milliseconds"
    elif _SECONDS.search(form):
        unit = "seconds"

    def spell(value: Any) -> str:
        with contextlib.suppress(OverflowError, TypeError):
            return str(origin + datetime.timedelta(**{unit: value}))
        return str(value).removesuffix(".0")

    return [None if x is None or x != x else spell(x) for x in values]


if __name__ == "__main__":
    request = json.load(sys.stdin)
    try:
        content = (
            read_variables(**request)
            if "function" in request
            else read_sheets(**request)
        )
    except BaseException as error:
        # calamine is written in Rust, whose panics do not derive from `Exception`. So
        # `BaseException` is caught.
        sys.exit(str(error))
    print(json.dumps(content, default=str))
