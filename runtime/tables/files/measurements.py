"""Parses the measurements of a large CSV file straight into numbers.

A *measurement* is a column that the scheme reads only as numbers, and that begins with
a value such as `0.25`, which can only have a decimal point. Its later text can decide
nothing (`forms.py`). So only the file's first cached part keeps that text, and the
others store float64, as a Parquet file would. That saves a pass over the text, and
over half of the cache's size.

This is only a shortcut. A part with anything unusual is left to `parse_csv`, which
alone drops rows and words errors.
"""

from collections.abc import Collection

import pyarrow as pa
import pyarrow.compute as pc

from diamond.runtime.data.dataset import fold_name
from diamond.runtime.failures import DataError
from diamond.runtime.tables.files.cells import (
    FORMS,
    ColumnType,
    is_text,
    may_contain,
    parse_plain_numbers,
)
from diamond.runtime.tables.files.dialect import Hints
from diamond.runtime.tables.files.parts import PartReader
from diamond.runtime.tables.files.text import MAX_SUMMARY_ROWS, TOTAL, Part, split_cells
from diamond.runtime.tables.wildcards import select_columns

# A column must show its decimal point within this many rows.
NUM_FIRST_ROWS = 100


def find_measurements(first: PartReader, hints: Hints) -> set[str]:
    """Returns the names of a file's measurements, given its first part."""
    names = first.schema.names
    folded = [*map(fold_name, names)]
    excluded = set(select_columns(map(fold_name, hints.not_numbers), folded))
    candidates = [
        name
        for name in select_columns(hints.numbers, names)
        if first.has_numbers(name) and fold_name(name) not in excluded
        # Under a name such as `0`, a repeated header would pass for a row.
        if parse_plain_numbers(pa.chunked_array([[name]])) is None
    ]
    if not (candidates and first.block_sizes):
        return set()
    rows = first.read(0, candidates)[:NUM_FIRST_ROWS]
    point, comma = (ColumnType("numbers", form).convert for form in FORMS["numbers"])
    return {
        x for x in candidates if comma(rows[x]).null_count > point(rows[x]).null_count
    }


def parse_measured(part: Part, measurements: Collection[str]) -> pa.Table | None:
    """Works like `parse_csv`, but gives the measurements as float64.

    Returns None for a part that `parse_csv` might read differently, or refuse.
    """
    try:
        table = split_cells(part, measurements)
    except (DataError, pa.ArrowException):
        return None
    if not table.num_rows or _has_empty_row(table):
        return None
    for column in table.columns:
        if is_text(column.type):
            # These are the signs of a row of totals, and of rows between stray quotes.
            last = filter(None, column[-MAX_SUMMARY_ROWS:].to_pylist())
            has_total = any(TOTAL.fullmatch(cell.strip()) for cell in last)
            if has_total or may_contain(column, b"\n"):
                return None
        # With a space before it, `nan` is parsed as a number and not as missing.
        elif pc.any(pc.is_nan(column)).as_py():
            return None
    return table.rename_columns(list(part.dialect.columns))


def _has_empty_row(table: pa.Table) -> bool:
    """Returns whether all values of some row are missing or blank."""
    # The numbers come first, since they rule out most rows at no cost.
    for field in sorted(table.schema, key=lambda field: is_text(field.type)):
        column = table[field.name]
        column = ColumnType("names").strip(column) if is_text(field.type) else column
        if not column.null_count:
            return False
        table = table.filter(column.is_null())
    return True
