"""A program that prints a workbook, or a file of Stata, SPSS or SAS, as JSON.

It has a process of its own because calamine and ReadStat may abort on a damaged file.
It imports nothing of Diamond, so that it starts quickly.
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

XPORT_RECORD_BYTES = 80


def read_sheets(path: str) -> dict[str, Any]:
    """Returns the rows of each sheet that has any. A cell with an error is empty."""
    from python_calamine import CalamineWorkbook, SheetTypeEnum

    workbook = CalamineWorkbook.from_path(path)
    listed = (x for x in workbook.sheets_metadata if x.typ == SheetTypeEnum.WorkSheet)
    sheets = (workbook.get_sheet_by_name(x.name) for x in listed)
    return {x.name: x.to_python(skip_empty_area=False) for x in sheets if x.height}


def read_variables(
    path: str, function: str, encoding: str | None, catalog: str | None
) -> list[tuple[Any, ...]]:
    """Returns the name, type, values and labels of each variable."""
    import pyreadstat

    def read(function: str, path: str, **options: Any) -> Any:
        call = getattr(pyreadstat, function)
        try:
            return call(path, output_format="dict", **options)
        except (UnicodeError, pyreadstat.ReadstatError):
            # The scheme's encoding may be meant for the files of other sites.
            return call(path, output_format="dict", encoding=encoding, **options)

    if function == "read_xport" and Path(path).stat().st_size % XPORT_RECORD_BYTES:
        raise ValueError("it is truncated")  # The format does not count its rows.
    formats = read(function, path, metadataonly=True)[1].original_variable_types
    # pyreadstat knows only a few of the ways in which Stata displays a date.
    shown = {x: x.replace("%-", "%").lower() for x in formats.values() if x}
    dates = [x for x in shown if shown[x].startswith(("%td", "%d"))]
    times = [x for x in shown if shown[x].startswith("%tc")]
    columns, metadata = read(
        function, path, extra_date_formats=dates, extra_datetime_formats=times
    )
    labelled = read("read_sas7bcat", catalog)[1] if catalog else metadata
    variables = []
    for name, values in columns.items():
        # The format `SEX6.` of SAS is `SEX.` with a width.
        key = re.sub(r"\d+\.\d*$", ".", metadata.variable_to_label.get(name, ""))
        labels = labelled.value_labels.get(key, {})
        kind = type(next((x for x in values if x is not None), None)).__name__
        if kind == metadata.readstat_variable_types[name] == "float":
            kind = "float32"
        variables.append((name, kind, values, list(labels.items())))
    return variables


if __name__ == "__main__":
    request = json.load(sys.stdin)
    try:
        content = (
            read_variables(**request)
            if "function" in request
            else read_sheets(**request)
        )
    except BaseException as error:  # A panic of Rust is no `Exception`.
        sys.exit(str(error))
    print(json.dumps(content, default=str))
