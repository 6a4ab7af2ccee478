"""Divides the rows into the groups that a summary's setting `by` defines.

A *level* is one of the values of a categorical column, and each level has a group.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from diamond.runtime.core.tasks.sums_contract import Columns, StudyRows
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions.design import Design
from diamond.runtime.extensions.tables.wildcards import select_columns

MAX_GROUPS = 100
# The tables give this name to the rows that have no value in a column.
MISSING = "(missing)"


class Groups(NamedTuple):
    """The groups into which the column `by` divides the rows, one for each level.

    Without `by`, all rows form a single group, whose name is None.
    """

    names: tuple[str | None, ...]
    mark: Callable[[StudyRows], Array]  # bool[groups, rows]
    column: str = ""

    @property
    def names_with_all(self) -> list[str | None]:
        """The names, after a None that stands for all rows together."""
        return list(dict.fromkeys([None, *self.names]))


def find_groups(by: str | None, columns: Columns, unfitted: Sequence[str]) -> Groups:
    """Returns the groups, or raises `ValueError` if `by` names no suitable column.

    A column among the `unfitted` may lack values, and those rows form one more group.
    """
    if by is None:
        return Groups((None,), lambda rows: np.ones((1, len(rows.x)), bool))
    levels = {name: values for name, values in columns.categories.items() if values}
    levels |= {columns.target: columns.classes} if columns.classes else {}
    if len(matches := select_columns([by], list(levels))) != 1:
        raise ValueError(
            f"`by` names `{by}`, but the columns with levels are "
            f"{moments.name_columns(levels) or 'none'}: name one of them, or add it to "
            "`categories`"
        )
    if len(names := levels[column := matches[0]]) > MAX_GROUPS:
        raise ValueError(
            f"`by = {by}` makes {len(names):,} groups, and the limit is {MAX_GROUPS}: "
            "name a column with fewer levels"
        )
    if column not in columns.categories:
        indices = np.arange(len(names))[:, None]
        return Groups(names, lambda rows: rows.y == indices, column)
    variable = Design((), columns).variables[column]
    names += (MISSING,) * bool(select_columns(unfitted, [column]))

    def mark(rows: StudyRows) -> Array:
        members = np.array(variable.compute(rows.x), bool)
        return np.vstack([members, ~members.any(0)])[: len(names)]

    return Groups(names, mark, column)
