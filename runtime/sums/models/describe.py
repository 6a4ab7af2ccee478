"""`describe`: the counts, shares, means and standard deviations of each group.

A group is the rows that have the same value in the column that the setting `by` names.
The first pass over the rows finds the means. The second sums the squared deviations
from them, which is more accurate than deriving variances from raw squares. A *level* is
one of the values of a categorical column. Each level and each class of the target
becomes a column of 0 and 1, whose mean is a share of the rows. So does the table's
`event` column, if it has one, which says whether a subject had an outcome such as
death.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary.sums import Describe
from diamond.runtime.data.dataset import EVENT
from diamond.runtime.sums import moments
from diamond.runtime.sums.moments import Array
from diamond.runtime.sums.regressions.design import Design
from diamond.runtime.tables.wildcards import select_columns
from diamond.runtime.tasks.sums_contract import (
    Arrays,
    Columns,
    Records,
    StudyRows,
    Sums,
)

MAX_GROUPS = 100
_NOTES = (
    "The mean time includes censored rows: it describes follow-up, and not survival.",
    "In the description, shares, means and standard deviations are weighted. Counts "
    "are those of the rows with a positive weight.",
)


class Groups(NamedTuple):
    """The groups into which the column `by` divides the rows, one for each level.

    Without `by`, all rows form a single group, whose name is None.
    """

    names: tuple[str | None, ...]
    mark: Callable[[StudyRows], Array]  # bool[groups, rows]
    column: str = ""


def find_groups(by: str | None, columns: Columns) -> Groups:
    """Returns the groups, or raises `ValueError` if `by` names no suitable column."""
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
    return Groups(names, lambda rows: np.array(variable.compute(rows.x), bool), column)


def describe(term: Describe, columns: Columns, tolerance: float) -> Sums:
    """Builds the model that computes descriptive statistics in two passes."""
    model = _Description(columns, term.by)
    return Sums(
        model.init,
        model.statistics,
        model.update,
        lambda _, params: bool(params["passes"] >= 2),
        max_passes=2,
        tabulate=model.tabulate,
        tabulate_more=model.tabulate_more,
    )


class _Description:
    """The sums and the table of `describe`, whose arrays are `[groups, lines]`.

    The first group holds all rows. A line of the table describes a numeric column, or
    one level of a categorical column.
    """

    def __init__(self, columns: Columns, by: str | None) -> None:
        self.columns, self.groups = columns, find_groups(by, columns)
        self.names = list(dict.fromkeys([None, *self.groups.names]))
        # The column and the level of each line. The first line has neither, and counts
        # the rows of the group.
        self.lines: list[tuple[str | None, str | None]] = [(None, None)]
        for name, variable in Design((), columns).variables.items():
            self.lines += [(name, level) for level in variable.levels or [None]]
        self.lines += [(columns.target, level) for level in columns.classes or [None]]
        self.lines.append(("events", ""))
        self.is_number = np.array([level is None for _, level in self.lines])

    def init(self, seed: int) -> Arrays:
        shape = len(self.names), len(self.lines)
        params: Arrays = {key: np.zeros(shape) for key in ("rows", "mean", "variance")}
        params["weight"] = np.zeros(len(self.names))
        return params | {"passes": np.zeros(()), "notes": np.zeros(len(_NOTES))}

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        x, y, weights = rows
        shift, scale = moments.get_units(self.columns)
        if classes := self.columns.classes:
            y = y[:, None] == np.arange(len(classes))
        events = rows.roles.get(EVENT, np.zeros(len(x)))
        values = np.column_stack([np.ones(len(x)), shift + scale * x, y, events])
        has_weight = weights > 0
        members = [has_weight, *(self.groups.mark(rows) & has_weight)]
        counts, sums, squares = np.zeros((3, *params["mean"].shape))
        for k, mean in enumerate(params["mean"]):
            own, weight = values[members[k]], weights[members[k]]
            counts[k] = np.where(self.is_number, len(own), own.sum(0))
            sums[k], squares[k] = weight @ own, weight @ (own - mean) ** 2
        is_weighted = not np.allclose(weights[has_weight], 1)
        notes = np.array([EVENT in rows.roles, is_weighted], float)
        return {"rows": counts, "sums": sums, "squares": squares, "notes": notes}

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        weight = totals["sums"][:, 0]
        divisor = np.where(weight > 0, weight, 1)[:, None]
        mean, variance = totals["sums"] / divisor, totals["squares"] / divisor
        return {
            "rows": totals["rows"].round(),
            "mean": mean,
            "variance": variance * (variance > (moments.ROUNDING * mean) ** 2),
            "weight": weight,
            "passes": params["passes"] + 1,
            "notes": np.sign(totals["notes"]),
        }

    def tabulate(self, params: Arrays) -> Records:
        table, (has_events, _) = [], params["notes"]
        for i, (column, level) in enumerate(self.lines[: None if has_events else -1]):
            # The column that defines the groups is constant within each, so it gets no
            # line. If the data has no target, the target's name is "", and that line is
            # skipped too.
            if column in ("", self.groups.column):
                continue
            for k in np.flatnonzero(params["weight"]):
                rows, mean = int(params["rows"][k, i]), float(params["mean"][k, i])
                cells = dict.fromkeys(("share", "mean", "standard_deviation"))
                if column is None:
                    cells["share"] = float(params["weight"][k] / params["weight"][0])
                else:
                    cells["mean" if level is None else "share"] = mean
                if cells["mean"] is not None and rows > 1 and params["passes"] > 1:
                    variance = params["variance"][k, i] * rows / (rows - 1)
                    cells["standard_deviation"] = float(np.sqrt(variance))
                place = {"column": column, "level": level, "group": self.names[k]}
                place["by"] = self.groups.column
                table.append({**place, "rows": rows, **cells})
        return table

    def tabulate_more(self, params: Arrays) -> dict[str, Records]:
        notes = [{"note": _NOTES[i]} for i in np.flatnonzero(params["notes"])]
        return {"description": self.tabulate(params), "notes": notes}
