"""Converts a column from a site's own codes and units to those of the scheme.

All sites share one scheme, but a site may code sex as 1 and 2 where the scheme has `f`
and `m`, or measure in pounds. The site states that in its *description*, the file that
it passes with `--site-data` (`tables/description.py`), which has a `SiteColumn` for
each such column. `RowBlock.read` applies these functions whenever it reads such a
column.
"""

from collections.abc import Callable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary.site_data import SiteColumn
from diamond.runtime.core.data.dataset import format_value
from diamond.runtime.extensions.tables.files.cells import ColumnType, is_text
from diamond.runtime.extensions.tables.values import (
    Value,
    list_meanings,
    normalize_value,
    parse_number,
)
from diamond.runtime.failures import DataError

SIGNIFICANT_DIGITS = 14


def list_missing(term: SiteColumn) -> tuple[str, ...]:
    """Returns the texts that stand for a missing value in a described column."""
    return tuple(map(format_value, term.missing_values))


def find_coded_type(term: SiteColumn) -> pa.DataType:
    """Returns the type that a column has once the site's codes are replaced."""
    types = {type(code.name) for code in term.codes}
    if str in types or term.others == "keep":
        return pa.string()
    return pa.bool_() if types == {bool} else pa.float64()


def replace_codes(
    column: pa.ChunkedArray, term: SiteColumn, locate: Callable[[int], str]
) -> pa.ChunkedArray:
    """Replaces a site's codes by the scheme's values, and missing values by null.

    Raises:
        DataError: If the description maps a value in the column to none of the scheme's
            values, or to several. The message gets the row's place from `locate`.
    """
    names = ColumnType("names", "", list_missing(term))
    if not term.codes:
        if not (term.missing_values and is_text(column.type)):
            return column
        # A categorical column in Arrow's dictionary type may store an order of its
        # values, and a regression compares all other values with the first. `if_else`
        # would lose that order, so the missing values are made null by a filter, which
        # keeps it.
        mask = pc.if_else(names.strip(column).is_null(), None, True)
        return column.filter(mask, null_selection_behavior="emit_null")
    if pa.types.is_floating(column.type):
        column = pc.if_else(pc.is_nan(column), None, column)
    texts = names.convert(column).fill_null("")
    distinct, dtype = texts.unique(), find_coded_type(term)
    known = {normalize_value(x): code.name for code in term.codes for x in code.own}
    missing = {"", *map(parse_number, names.missing_values)} - {None}

    def translate(text: str) -> Value | None:
        meanings = list_meanings(text)
        values = {known[x] for x in meanings if x in known and text}
        if len(values) == 1:
            return format_value(*values) if is_text(dtype) else float(*values)
        if not values and meanings & missing:
            return None
        if not values and term.others == "keep":
            return text
        raise DataError(
            f"{locate(pc.index(texts, text).as_py())}: column `{term.own_name}` has "
            f"`{shorten(text)}`, which has {'two meanings' if values else 'no meaning'}"
            f" in the description of `{term.name}`: list it once, in `codes` or "
            "`missing_values`"
        )

    values = pa.array(map(translate, distinct.to_pylist())).cast(dtype)
    return pc.take(values, pc.index_in(texts, distinct))


def convert_unit(column: pa.ChunkedArray, term: SiteColumn) -> pa.ChunkedArray:
    """Converts numbers from the site's unit to the one that the scheme expects.

    Example:
        >>> percent = SiteColumn("share", factor=100)
        >>> convert_unit(pa.chunked_array([[0.29]]), percent)[0].as_py()
        29.0
    """
    own = column.cast(pa.float64(), safe=False).to_numpy()
    with np.errstate(all="ignore"):
        exact = (own + term.shift) * term.factor / term.divisor
        # The result is rounded, because 0.29 * 100 is just below 29 in floating point,
        # and would fail a condition that keeps the rows from 29 up.
        scale = 10 ** (SIGNIFICANT_DIGITS - np.ceil(np.log10(np.abs(exact))))
        rounded = np.round(exact * scale) / scale
    numbers = np.where(np.isfinite(rounded), rounded, exact)
    return pa.chunked_array([pa.array(numbers, from_pandas=True)])
