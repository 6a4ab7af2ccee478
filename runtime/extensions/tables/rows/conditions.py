"""Tests the rows of a block against the conditions in a table's `where` setting.

The condition `among` lists the values that a column may have, and `within` gives a
range of numbers or dates. With the argument `exclude`, a condition is reversed: it
keeps the rows that do not match.
"""

import datetime
from collections.abc import Iterable

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from diamond.dsl.vocabulary.cohort import Among, Within
from diamond.runtime.extensions.tables.files.columns import read_numbers, read_strings
from diamond.runtime.extensions.tables.files.source import RowBlock
from diamond.runtime.extensions.tables.rows.roles import mark_names
from diamond.runtime.extensions.tables.values import Value, select_names

Mask = NDArray[np.bool_]
EPOCH = datetime.date(1970, 1, 1)


def mark_failures(block: RowBlock, condition: Within | Among) -> Mask:
    """Returns a mask of the rows that fail a condition.

    A missing value is not among any listed values, so its row fails `among`, unless
    `exclude` reverses the condition. Whether a missing value lies in a range is
    unknown, so its row is not marked as failing `within`. The caller must drop or
    refuse that row for its missing value.
    """
    if isinstance(condition, Among):
        is_among = mark_values(block, condition.column, condition.values)
        return is_among if condition.exclude else ~is_among
    column = block.read_column(condition.column)
    is_given, fails = ~mark_gaps(column), np.zeros(block.num_rows, bool)
    if is_given.any():
        with block.wrap_errors(condition.column):
            is_within = _mark_range(column.filter(is_given), condition)
        fails[is_given] = is_within == condition.exclude
    return fails


def mark_values(block: RowBlock, name: str, values: Iterable[Value]) -> Mask:
    """Returns a mask of the rows whose value in column `name` is one of `values`."""
    with block.wrap_errors(name):
        column = read_strings(block.read_column(name))
    return mark_names(
        column, select_names(values, column.unique().drop_null().to_pylist())
    )


def mark_gaps(column: pa.ChunkedArray) -> Mask:
    """Returns a mask of the rows whose value is null or NaN."""
    return np.array(column.is_null(nan_is_null=True).to_numpy())


def _mark_range(column: pa.ChunkedArray, condition: Within) -> Mask:
    """Returns a mask of the values within a range, which includes both bounds."""
    if not isinstance(condition.minimum or condition.maximum, str):
        # A float32 column is compared in float32. Widened to float64, its 0.1 would
        # exceed a bound of 0.1.
        is_narrow = column.type == pa.float32()
        values = read_numbers(column, np.float32 if is_narrow else np.float64)
    elif pa.types.is_date(column.type) or pa.types.is_timestamp(column.type):
        # Times are cut to whole days, so that a range which ends on a date includes all
        # of that day and not only its first instant.
        values = column.cast(pa.date32(), safe=False).cast(pa.int32()).to_numpy()
    else:
        raise ValueError(f"has type {column.type}, but `within` compares it with dates")

    def convert(bound: float | str | None, default: float) -> float:
        if isinstance(bound, str):
            return (datetime.date.fromisoformat(bound) - EPOCH).days
        return default if bound is None else bound

    low, high = convert(condition.minimum, -np.inf), convert(condition.maximum, np.inf)
    return (low <= values) & (values <= high)
