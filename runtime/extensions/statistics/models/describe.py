"""`describe`: the counts, shares, means and standard deviations of each group.

A group is the rows that have the same value in the column that the setting `by` names.
The first pass over the rows finds the means. The second sums the squared deviations
from them, which is more accurate than deriving variances from raw squares. A *level* is
one of the values of a categorical column. Each level and each class of the target
becomes a column of 0 and 1, whose mean is a share of the rows. So does the table's
`event` column, if it has one, which says whether a subject had an outcome such as
death. A column that the setting `unfitted` names may lack values, and gets one more
column of 0 and 1 that marks those rows. They include any whose value a site withholds
under its policy (`policy/gaps.py`), and the table then says so.
"""

import numpy as np

from diamond.dsl.vocabulary.sums import Describe
from diamond.runtime.core.data.dataset import EVENT
from diamond.runtime.core.tasks.sums_contract import (
    Arrays,
    Columns,
    Records,
    StudyRows,
    Sums,
)
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.joined import join_sums
from diamond.runtime.extensions.statistics.models.groups import (
    MISSING,
    Groups,
    find_groups,
)
from diamond.runtime.extensions.statistics.models.quartiles import quartiles
from diamond.runtime.extensions.statistics.regressions.design import Design
from diamond.runtime.extensions.tables.wildcards import select_columns

_NOTES = (
    "The mean time includes censored rows: it describes follow-up, and not survival.",
    "In the description, shares, means and standard deviations are weighted. Counts "
    "are those of the rows with a positive weight.",
)
# This replaces `MISSING` as the name of a line, if its count includes withheld values.
_WITHHELD = "(missing or withheld)"


def describe(term: Describe, columns: Columns, tolerance: float) -> Sums:
    """Builds the model that computes descriptive statistics in two passes.

    Quartiles take further passes. This raises `ValueError` for an unknown column.
    """
    groups = find_groups(term.by, columns, term.unfitted)
    model = _Description(columns, groups, term.unfitted)
    sums = Sums(
        model.init,
        model.statistics,
        model.update,
        lambda _, params: bool(params["passes"] >= 2),
        max_passes=2,
        tabulate=model.tabulate,
        tabulate_more=model.tabulate_more,
    )
    if term.quartiles:
        return join_sums(sums, "quartiles", quartiles(columns, groups))
    return sums


class _Description:
    """The sums and the table of `describe`, whose arrays are `[groups, lines]`.

    The first group holds all rows. A line of the table describes a numeric column, or
    one level of a categorical column.
    """

    def __init__(
        self, columns: Columns, groups: Groups, unfitted: tuple[str, ...]
    ) -> None:
        self.columns, self.groups, self.names = columns, groups, groups.names_with_all
        variables = Design((), columns).variables
        if unknown := [x for x in unfitted if not select_columns([x], variables)]:
            raise ValueError(
                f"`unfitted` names `{unknown[0]}`, but the table's columns are "
                f"{moments.name_columns(variables) or 'none'}: add it to `inputs` or "
                "`categories`"
            )
        self.unfitted = {x: variables[x] for x in select_columns(unfitted, variables)}
        # The column and the level of each line. The first line has neither, and counts
        # the rows of the group.
        self.lines: list[tuple[str | None, str | None]] = [(None, None)]
        for name, variable in variables.items():
            self.lines += [(name, level) for level in variable.levels or [None]]
        self.lines += [(columns.target, level) for level in columns.classes or [None]]
        self.lines += [(name, MISSING) for name in self.unfitted]
        self.lines.append(("events", ""))
        self.is_number = np.array([level is None for _, level in self.lines])
        # For each line of a column that may lack values, this has the line that counts
        # the rows without one.
        self.gap_lines = {
            i: self.lines.index((name, MISSING))
            for i, (name, level) in enumerate(self.lines)
            if name in self.unfitted and level != MISSING
        }

    def init(self, seed: int) -> Arrays:
        shape = len(self.names), len(self.lines)
        params: Arrays = {key: np.zeros(shape) for key in ("rows", "mean", "variance")}
        params["weight"] = np.zeros(len(self.names))
        if self.unfitted:
            params["withheld"] = np.zeros(len(self.unfitted))
        return params | {"passes": np.zeros(()), "notes": np.zeros(len(_NOTES))}

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        x, y, weights = rows
        shift, scale = moments.get_units(self.columns)
        if classes := self.columns.classes:
            y = y[:, None] == np.arange(len(classes))
        events = rows.roles.get(EVENT, np.zeros(len(x)))
        gaps = (variable.mark_gaps(x) for variable in self.unfitted.values())
        values = np.column_stack([np.ones(len(x)), shift + scale * x, y, *gaps, events])
        is_known = np.ones(values.shape, bool)
        for line, gap_line in self.gap_lines.items():
            is_known[:, line] = values[:, gap_line] == 0
        values[~is_known] = 0
        has_weight = weights > 0
        members = [has_weight, *(self.groups.mark(rows) & has_weight)]
        counts, sums, squares = np.zeros((3, *params["mean"].shape))
        for k, mean in enumerate(params["mean"]):
            own, known, weight = (a[members[k]] for a in (values, is_known, weights))
            counts[k] = np.where(self.is_number, known.sum(0), own.sum(0))
            sums[k], squares[k] = weight @ own, weight @ ((own - mean) * known) ** 2
        is_weighted = not np.allclose(weights[has_weight], 1)
        notes = np.array([EVENT in rows.roles, is_weighted], float)
        sent = {"rows": counts, "sums": sums, "squares": squares, "notes": notes}
        if self.unfitted:
            bounds = [np.sum(rows.withheld.get(name, 0)) for name in self.unfitted]
            sent["withheld"] = np.array(bounds, float)
        return sent

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        weight = totals["sums"][:, 0]
        divisor = np.repeat(weight[:, None], len(self.lines), 1)
        for line, gap_line in self.gap_lines.items():
            divisor[:, line] -= totals["sums"][:, gap_line]
        divisor[divisor <= 0] = 1
        mean, variance = totals["sums"] / divisor, totals["squares"] / divisor
        return {
            **{
                key: totals[key].round()
                for key in ("rows", "withheld")
                if key in params
            },
            "mean": mean,
            "variance": variance * (variance > (moments.ROUNDING * mean) ** 2),
            "weight": weight,
            "passes": params["passes"] + 1,
            "notes": np.sign(totals["notes"]),
        }

    def tabulate(self, params: Arrays) -> Records:
        table, (has_events, _) = [], params["notes"]
        withheld = self._bound_withheld(params)
        lines = list(enumerate(self.lines[: None if has_events else -1]))
        # The count of a column's missing values is moved up to its other lines.
        places = {gap_line: line for line, gap_line in self.gap_lines.items()}
        lines.sort(key=lambda line: places.get(line[0], line[0]))
        for i, (column, level) in lines:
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
                elif i not in self.gap_lines or (
                    params["rows"][k, self.gap_lines[i]] < params["rows"][k, 0]
                ):
                    cells["mean" if level is None else "share"] = mean
                if cells["mean"] is not None and rows > 1 and params["passes"] > 1:
                    variance = params["variance"][k, i] * rows / (rows - 1)
                    cells["standard_deviation"] = float(np.sqrt(variance))
                label = _WITHHELD if level == MISSING and column in withheld else level
                place = {"column": column, "level": label, "group": self.names[k]}
                place["by"] = self.groups.column
                table.append({**place, "rows": rows, **cells})
        return table

    def tabulate_more(self, params: Arrays) -> dict[str, Records]:
        notes = [{"note": _NOTES[i]} for i in np.flatnonzero(params["notes"])]
        if self.unfitted:
            note = (
                "A column with missing values is described by the rows that have one."
            )
            notes.append({"note": note})
        for name, count in self._bound_withheld(params).items():
            note = (
                "Under a policy, a site hides a small count of missing values by "
                "withholding further ones. Of the missing or withheld values of "
                f"`{name}`, at most {count:,} are withheld."
            )
            notes.append({"note": note})
        return {"description": self.tabulate(params), "notes": notes}

    def _bound_withheld(self, params: Arrays) -> dict[str, int]:
        """Returns the most values that are withheld, for each column that has any."""
        pairs = zip(self.unfitted, params.get("withheld", ()), strict=True)
        return {name: int(count) for name, count in pairs if count}
