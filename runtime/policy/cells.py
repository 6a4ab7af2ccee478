"""Holds what a model's sums would show of a site's rows against the site's policy.

The sum of a product of two columns is a cell of their cross table, and the other cells
follow from the totals. So a small cell is refused: suppressing it would hide nothing.
"""

import functools
import itertools
from collections.abc import Iterator, Sequence
from operator import and_
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.queries.regime import has_clusters
from diamond.dsl.vocabulary.sums import (
    Components,
    Describe,
    KaplanMeier,
    Regression,
    get_also,
    get_terms,
)
from diamond.runtime.data import Dataset
from diamond.runtime.data.dataset import CLUSTER, EVENT
from diamond.runtime.failures import DataError
from diamond.runtime.sums.contract import Columns, StudyRows
from diamond.runtime.sums.moments import Array
from diamond.runtime.sums.regressions.design import Design, Variable
from diamond.runtime.sums.rows import list_blocks, make_rows
from diamond.runtime.tables.wildcards import select_columns

ROWS_PER_UNKNOWN = 3  # DataSHIELD's rule. With fewer, a model nearly repeats its rows.
MAX_NAMED_CELLS = 4
MAX_VALUES = 100
CHUNK_ROWS = 4096


class _Side(NamedTuple):
    """The columns on one side of a cross table."""

    variables: Sequence[Variable]
    interactions: Sequence[Sequence[Variable]] = ()
    has_outcome: bool = True
    power: int = 1  # 2 if the squares of the numbers are summed too


def check_cells(
    model: object, columns: Columns, data: Dataset, site: int, min_rows: int
) -> None:
    """Raises `DataError` unless a site may send the sums of a built-in model."""
    if min_rows == 1:
        return
    table = _SiteTable(columns, data)
    way_out = "or lower `rows` in the site's policy"
    if isinstance(model, Regression):
        unknowns = _count_unknowns(model, Design(model.terms, columns).columns)
        num_rows = sum(np.count_nonzero(rows.weights) for rows in table.iter_rows())
        if num_rows < ROWS_PER_UNKNOWN * unknowns:
            raise DataError(
                f"site {site} has {num_rows:,} rows for {unknowns:,} coefficients, but "
                f"a policy requires {ROWS_PER_UNKNOWN} for each: use fewer columns, "
                f"levels or terms, {way_out} to 1"
            )
    if has_clusters(model) and table.count_clusters() < min_rows:
        raise DataError(
            f"site {site} has fewer than the {min_rows:,} groups that a policy needs "
            f"behind a sum: use a finer `group` or `errors = robust`, {way_out}"
        )
    for left, right in _iter_crossed(model, columns):
        if cells := table.list_small_cells(left, right, min_rows):
            rest = len(cells) - MAX_NAMED_CELLS
            raise DataError(
                f"site {site}: sums would single out fewer than {min_rows:,} rows, the "
                f"policy's `rows`, in the cell of {'; '.join(cells[:MAX_NAMED_CELLS])}"
                + (f"; and {rest:,} more" if rest > 0 else "")
                + f": leave out one of these columns, or its rare level with `where`, "
                f"{way_out}"
            )


def _count_unknowns(model: Regression, columns: Columns) -> int:
    count = len(columns.features) - len(columns.categories)
    return (count + getattr(model, "intercept", 0)) * max(len(columns.classes) - 1, 1)


def _iter_crossed(model: object, columns: Columns) -> Iterator[tuple[_Side, _Side]]:
    """Yields the sides of each cross table that a model sends."""
    if isinstance(model, Regression | Components):
        design = Design(get_terms(model), columns)
        side = _Side([*design.variables.values()], design.interactions)
        yield side, side
        yield _Side([], has_outcome=False), _Side(side.variables, power=2)
    for part in (model, *get_also(model)):
        if isinstance(part, Describe | KaplanMeier):
            plain = Design((), columns).variables
            by = [plain[x] for x in select_columns([part.by or ""], columns.categories)]
            groups = _Side(by, has_outcome=bool(part.by and not by))
            described = [*plain.values()] if isinstance(part, Describe) else []
            yield groups, _Side(described, power=2)


class _SiteTable:
    """Counts the training rows of one site."""

    def __init__(self, columns: Columns, data: Dataset) -> None:
        self._columns, self._data = columns, data
        # The first values of each number, which tell those that have few.
        self._values: dict[str, Array] = {}

    def iter_rows(self) -> Iterator[StudyRows]:
        """Yields the rows in chunks."""
        for block in list_blocks(self._data, CHUNK_ROWS, 0, 1):
            for batch in block.chunks:
                yield make_rows(batch, self._data.num_classes)

    def count_clusters(self) -> int:
        """Returns the number of groups."""
        own = [rows.roles[CLUSTER] for rows in self.iter_rows()]
        return len(np.unique(np.concatenate(own)))

    def list_small_cells(self, left: _Side, right: _Side, min_rows: int) -> list[str]:
        """Describes the cells that have some rows, but too few."""
        self._find_values([*left.variables, *right.variables])
        counts: Any = 0
        for rows in self.iter_rows():
            marked = self._mark_side(left, rows)
            sets = marked, marked if right is left else self._mark_side(right, rows)
            above, beside = (np.array([*each.values()], float) for each in sets)
            counts += (above * (rows.weights > 0)) @ beside.T
        first, second = map(list, sets)
        is_small = (counts > 0) & (counts < min_rows)
        # Of a set that is small itself, the cells need no mention.
        is_small[1:, 1:] &= ~is_small[1:, :1] & ~is_small[:1, 1:]
        cells = (sorted({*first[i], *second[j]}) for i, j in np.argwhere(is_small))
        return list(dict.fromkeys(map(" with ".join, sorted(cells, key=len))))

    def _find_values(self, variables: Sequence[Variable]) -> None:
        for rows in self.iter_rows():
            numbers = {self._columns.target: rows.y}
            for each in variables:
                if not each.levels:
                    numbers[each.features[0]] = each.compute(rows.x)[0]
            for name, x in numbers.items():
                if len(known := self._values.get(name, x[:0])) < MAX_VALUES:
                    values = np.union1d(known, x[rows.weights > 0])
                    self._values[name] = values[:MAX_VALUES]

    def _mark_side(self, side: _Side, rows: StudyRows) -> dict[tuple[str, ...], Array]:
        """Returns the mask of each set, by its conditions. The first has none."""
        crosses = [[], *([each] for each in side.variables), *side.interactions]
        factors = [
            [self._mark(x, rows, side.power) for x in cross] for cross in crosses
        ]
        factors += [[self._mark_outcome(rows)]] if side.has_outcome else []
        everyone = np.ones(len(rows.y), bool)
        return {
            tuple(dict(cell)): functools.reduce(and_, dict(cell).values(), everyone)
            for cross in factors
            for cell in itertools.product(*map(dict.items, cross))
        }

    def _mark(
        self, variable: Variable, rows: StudyRows, power: int
    ) -> dict[str, Array]:
        """Returns the sets of rows over which a product with a column is a sum."""
        features = zip(variable.features, variable.compute(rows.x), strict=True)
        if variable.levels:
            return {f"`{name}`": x > 0 for name, x in features}
        name, x = next(features)
        return self._mark_number(name, x, power * len(variable.features)) | {
            f"`{name}` from {low:.15g} to {high:.15g}": (low < x) & (x < high)
            for low, high in variable.supports
        }

    def _mark_outcome(self, rows: StudyRows) -> dict[str, Array]:
        target, classes = self._columns.target, self._columns.classes
        if EVENT in rows.roles:
            has_event = rows.roles[EVENT] > 0
            return {"the event": has_event, "no event": ~has_event}
        if classes:
            return {f"`{target}={name}`": rows.y == k for k, name in enumerate(classes)}
        return self._mark_number(target, rows.y)

    def _mark_number(self, name: str, x: Array, num_sums: int = 1) -> dict[str, Array]:
        # With the count, the sums of k powers tell how often each of k + 1 values is.
        if 2 <= len(values := self._values[name]) <= num_sums + 1:
            return {f"`{name}={value:.15g}`": x == value for value in values}
        return {f"`{name}` other than 0": x != 0}
