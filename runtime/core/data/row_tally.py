"""Counts distinct rows, to enforce a minimum sample size for a site's statistics.

A site is one holder of data, and its policy may demand that every statistic cover a
minimum number of rows. Copies of one row would reveal as much as the row itself, so
they count once.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from typing import Any

import numpy as np

from diamond.runtime.core.data.sampling import Integers

# Such a function takes a row's index, and returns a value that is the same for equal
# rows.
ReadRow = Callable[[int], Hashable]


class RowTally:
    """Counts the distinct rows of several sets, reading no more rows than it must.

    A set holds the rows behind one statistic, such as the rows of one class. Once a set
    has `min_rows` distinct rows, its further rows are not read.

    Example:
        >>> tally = RowTally(2, read_row="aabc".__getitem__)
        >>> tally.add("first", [0, 1]), tally.add("last", [2, 3])
        (None, None)
        >>> tally.list_small()
        ['first']
    """

    def __init__(self, min_rows: int, read_row: ReadRow) -> None:
        self._min_rows, self._read_row = min_rows, read_row
        self._seen: dict[Hashable, set[Hashable]] = defaultdict(set)

    def add(self, name: Hashable, rows: Iterable[Any]) -> None:
        """Adds row indices to the set `name`.

        The set is created even if `rows` is empty, so `list_small` will report it.
        """
        seen = self._seen[name]
        for row in rows:
            if len(seen) >= self._min_rows:
                break
            seen.add(self._read_row(row))

    def add_departures(self, rows: Integers, x: np.ndarray, usual: np.ndarray) -> None:
        """Adds the rows that differ from the `usual` value of each column of `x`.

        `x` has the values of the rows with the indices `rows`, and `usual` has each
        column's most common value. Each column has its own set, named by its index. If
        few rows differ, the column's mean would give their values away.
        """
        departs = (x != usual) & ~(np.isnan(x) & np.isnan(usual))
        for column in np.flatnonzero(departs.any(axis=0)):
            self.add(int(column), rows[departs[:, column]])

    def list_small(self) -> list[Any]:
        """Returns the names of the sets with too few distinct rows."""
        return [name for name, seen in self._seen.items() if len(seen) < self._min_rows]
