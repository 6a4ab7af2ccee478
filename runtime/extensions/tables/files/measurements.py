"""Parses the decimal columns of a large CSV file directly to floats, as a fast path.

A *measurement* is a column that the scheme reads only as numbers, and whose first rows
have a value such as `0.25`, which can only have a decimal point. Its later text can
decide nothing (`forms.py`), except in closing rows such as totals. So only the first
and the last cached part of a file keep that text, and the others store float64, as a
Parquet file would. That saves a pass over the text, and over half of the cache's size.

This is only a shortcut. A part with anything unusual is left to `parse_csv`, which
alone drops rows and words errors.
"""

from collections import Counter
from collections.abc import Collection

import pyarrow as pa
import pyarrow.compute as pc

from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.extensions.tables.files.cells import (
    FORMS,
    ColumnType,
    is_text,
    may_contain,
    parse_plain_numbers,
)
from diamond.runtime.extensions.tables.files.dialect import Hints
from diamond.runtime.extensions.tables.files.parts import PartReader
from diamond.runtime.extensions.tables.files.text import Part, split_cells
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

# A column must show its decimal point within this many rows.
NUM_FIRST_ROWS = 100


def find_measurements(first: PartReader, hints: Hints) -> set[str]:
    """Returns the names of a file's measurements, given its first part."""
    names = first.schema.names
    folded = Counter(map(fold_name, names))
    excluded = set(select_columns(map(fold_name, hints.not_numbers), folded))
    excluded |= {name for name, count in folded.items() if count > 1}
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
    return {name for name in candidates if _rules_out_comma(rows[name])}


def _rules_out_comma(column: pa.ChunkedArray) -> bool:
    """Returns whether some text is a number with a decimal point, but not a comma."""
    point, comma = (ColumnType("numbers", x).convert(column) for x in FORMS["numbers"])
    return bool(comma.null_count > point.null_count)


def parse_measured(part: Part, measurements: Collection[str]) -> pa.Table | None:
    """Works like `parse_csv`, but gives the measurements as float64.

    The part must not be the file's last, since no row of totals is sought. The result
    is None if `parse_csv` might read the part differently, or refuse it.
    """
    try:
        table = split_cells(part, measurements)
    except DataError, pa.ArrowException:
        return None
    if not table.num_rows or _has_empty_row(table):
        return None
    for column in table.columns:
        # A line break in a value may mean rows that lie between two stray quotes.
        if is_text(column.type) and may_contain(column, b"\n"):
            return None
        # With a space before it, `nan` is parsed as a number and not as missing.
        if not is_text(column.type) and pc.any(pc.is_nan(column)).as_py():
            return None
    return table.rename_columns(list(part.dialect.columns))


def _has_empty_row(table: pa.Table) -> bool:
    """Returns whether all values of some row are missing or blank."""
    is_empty = pa.scalar(True)
    # The numbers come first, since they rule out most rows at little cost.
    for column in sorted(table.columns, key=lambda column: is_text(column.type)):
        column = ColumnType("names").strip(column) if is_text(column.type) else column
        is_empty = pc.and_(is_empty, column.is_null())
        if not pc.any(is_empty).as_py():
            return False
    return True
