"""Hides a small count of missing values, in a column that a study only describes.

A policy lets no count of 1 to `rows - 1` leave a *site*, or holder of data. Nearly
every real table has a column with so few *gaps*, or missing values, in some group of
`describe`. Leaving that count out would hide nothing, since it is the size of the group
minus the number of values. So the site *withholds* further values of that group, which
then count as gaps too, until there are enough. Every sum of the column is taken without
those values, and the site adds only a bound on how many they can be.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.sums import get_also, get_description
from diamond.runtime.core.tasks.sums_contract import Columns, StudyRows
from diamond.runtime.extensions.statistics.models.groups import find_groups
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions.design import Design, Variable
from diamond.runtime.extensions.tables.wildcards import select_columns


def list_withholdable(model: object, names: Iterable[str]) -> list[str]:
    """Returns those of the columns `names` of which a site may withhold values.

    These are the `unfitted` ones, except any that defines groups. The sizes of its
    groups would show what was withheld.
    """
    unfitted = select_columns(get_description(model).unfitted, [*names])
    by = [getattr(part, "by", None) or "" for part in (model, *get_also(model))]
    return [name for name in unfitted if not select_columns(by, [name])]


class SmallGaps:
    """Finds and hides the counts of gaps that are below a policy's `min_rows`."""

    def __init__(self, model: object, columns: Columns, min_rows: int) -> None:
        term, variables = get_description(model), Design((), columns).variables
        self._features = columns.features
        self._groups = find_groups(term.by, columns, term.unfitted)
        # Under `scale = standard`, a site has sent the exact sum of each numeric column
        # already. A sum without the withheld values would give those values away.
        self._variables = {
            name: variables[name]
            for name in list_withholdable(model, variables)
            if variables[name].levels or not columns.shifts
        }
        # Under `rows = 2`, a hidden count could only be 1, so 2 is hidden as well.
        self._least = max(min_rows, 3)

    def has_any(self, chunks: Iterator[StudyRows]) -> bool:
        """Returns whether a site with these rows must withhold values."""
        if not self._variables:
            return False
        counts: Any = sum(
            np.array([self._mark(x, rows).sum(-1) for x in self._variables.values()])
            for rows in chunks
        )
        return bool(self._is_small(counts[:, 0], counts[:, 1]).any())

    def withhold(self, rows: StudyRows) -> StudyRows:
        """Returns all rows of a site, with gaps in place of the withheld values."""
        x, withheld = rows.x.copy(), {}
        for name, variable in self._variables.items():
            lacks, has_value = self._mark(variable, rows)
            gaps, known = lacks.sum(1), has_value.sum(1)
            features = [*map(self._features.index, variable.features)]
            withheld[name] = np.zeros(len(gaps))
            for group in np.flatnonzero(self._is_small(gaps, known)):
                chosen = np.flatnonzero(has_value[group])
                count = max(self._least - gaps[group], 0)
                # Too few remaining values would be a small count too, so all then go.
                withheld[name][group] = 2 * (self._least - 1)
                if known[group] - count >= self._least:
                    chosen = chosen[self._choose(variable, rows.x[chosen], count)]
                    withheld[name][group] = self._least - 1
                x[chosen[:, None], features] = 0 if variable.levels else np.nan
        rows = rows.with_features(x)
        rows.withheld = withheld
        return rows

    def _mark(self, variable: Variable, rows: StudyRows) -> Array:
        """Returns the rows of each group that lack a value, and those that have one."""
        members = self._groups.mark(rows) & (rows.weights > 0)
        lacks = variable.mark_gaps(rows.x)
        return np.array([members & lacks, members & ~lacks])

    def _is_small(self, gaps: Array, known: Array) -> Array:
        has_few_values = (known > 0) & (known < self._least)
        return np.asarray((gaps > 0) & ((gaps < self._least) | has_few_values))

    def _choose(self, variable: Variable, x: Array, count: int) -> Array:
        """Returns the indices of `count` rows, whose values are evenly spaced in rank.

        Such values change the column's mean and quartiles little.
        """
        vectors = variable.compute(x)
        values = np.argmax(vectors, 0) if variable.levels else vectors[0]
        order = np.argsort(values, kind="stable")
        _, index, copies = np.unique(values, return_inverse=True, return_counts=True)
        # The sums count each level, and each value of a column that has at most three
        # (`cells.py`). Such a count must not become small by the loss of these rows.
        is_spare = copies[index[order]] >= self._least + count
        if (variable.levels or len(copies) <= 3) and is_spare.any():
            order = order[is_spare]
        return order[(2 * np.arange(count) + 1) * len(order) // (2 * count)]
