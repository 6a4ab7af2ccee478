"""Computes the *follow-up* of each row: the days between two of its dates.

A registry stores when a patient was diagnosed and last seen, whereas survival analysis
needs the time in between. The table's setting `follow_up` names the two columns of
dates. `RowBlock.read` then gives their difference as if the file had a column for it.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import shorten
from diamond.runtime.extensions.tables.files.cells import TIME, ColumnType
from diamond.runtime.extensions.tables.values import select_names
from diamond.runtime.failures import DataError

MICROSECONDS_PER_DAY = 86_400e6
# Databases write a date such as 9999-12-31 for "not yet", or 1800-01-01 for "unknown".
# A follow-up of more years than this is taken to come from such a date.
MAX_YEARS = 150


class FollowUp(NamedTuple):
    """A column that is computed from two dates.

    Attributes:
        name: The scheme's name for the computed column, or None if there is none.
        dates: The columns of the first and the last date, with how each is read.
    """

    name: str | None = None
    dates: Mapping[str, ColumnType] = {}

    def count_days(
        self, table: pa.Table, locate: Callable[[int], str]
    ) -> pa.ChunkedArray:
        """Returns the days between the `dates` in `table`, or null if one is missing.

        Raises:
            DataError: If a value is no date, or the dates are implausibly far apart.
                The message gets the row's place from `locate`.
        """
        start, end = (self._read(table[name], name, locate) for name in self.dates)
        microseconds = pc.subtract(end, start).cast(pa.float64(), safe=False)
        days = pc.divide(microseconds, MICROSECONDS_PER_DAY)
        is_far = pc.greater(pc.abs(days), MAX_YEARS * 365.25)
        if (row := pc.index(is_far, True).as_py()) >= 0:
            first, last = self.dates
            raise DataError(
                f"{locate(row)}: `{first}` and `{last}` are over {MAX_YEARS} years "
                "apart: correct the date, or list it in `missing_values`"
            )
        return days

    def _read(
        self, column: pa.ChunkedArray, name: str, locate: Callable[[int], str]
    ) -> pa.ChunkedArray:
        """Returns a column of dates as microseconds since 1970."""
        kind = self.dates[name]
        if pa.types.is_date(column.type) or pa.types.is_timestamp(column.type):
            times = column.cast(TIME, safe=False)
        else:
            # A number such as 20240331 spells a date. Other numbers are refused, since
            # nothing tells what they count.
            times = kind.convert(column)
            is_bad = pc.and_(times.is_null(), kind.strip(column).is_valid())
            if (row := pc.index(is_bad, True).as_py()) >= 0:
                text = shorten(str(column[row]))
                raise DataError(
                    f"{locate(row)}: column `{name}` has `{text}`, expected a date: "
                    "correct it, or list it in `missing_values`"
                )
        if kind.missing_values:
            # A file that stores dates by type has no text in which they were sought.
            texts = times.unique().drop_null().cast(pa.string()).to_pylist()
            missing = pa.array(select_names(kind.missing_values, texts), pa.string())
            times = pc.if_else(pc.is_in(times, missing.cast(TIME)), None, times)
        return times.cast(pa.int64())
