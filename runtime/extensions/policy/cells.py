"""Rejects a statistical model whose summed statistics would expose a few rows.

To fit a regression, each *site*, or holder of data, sends sums of products of its
columns. If two columns hold only 0 and 1, the sum of their product counts the rows that
have both. That count is one *cell* of the columns' cross table, and the other cells
follow from the totals. The site's policy sets a minimum number of rows, in its setting
`rows`, and each cell must be empty or have at least that many. Leaving a small cell out
would hide nothing, since it could be computed from the other cells and the totals. So
the whole model is refused. Only a small count of missing values can be hidden instead,
as `gaps.py` describes.

`check_cells` lists the cross tables that a model's sums amount to, and counts their
cells at the site.
"""

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from operator import and_
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.queries.regime import has_clusters
from diamond.dsl.vocabulary.sums import (
    Components,
    Describe,
    KaplanMeier,
    Linear,
    Regression,
    get_also,
    get_description,
    get_terms,
)
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import CLUSTER, EVENT
from diamond.runtime.core.tasks.sums_contract import Columns, StudyRows
from diamond.runtime.extensions.policy.gaps import SmallGaps
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions.design import Design, Variable
from diamond.runtime.extensions.statistics.regressions.proportionality import (
    transform_times,
)
from diamond.runtime.extensions.statistics.rows import iter_rows, read_all_rows
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

# A site needs this many rows for each coefficient of a regression, or the run is
# refused. A model with nearly as many coefficients as rows fits those rows almost
# exactly, and so reveals them. DataSHIELD, a system for analyses across hospitals, has
# the same rule.
ROWS_PER_UNKNOWN = 3
# An error names at most this many of the small cells.
MAX_NAMED_CELLS = 4
# A numeric column with few distinct values is checked like a categorical one (see
# `_mark_number`). To recognize such a column, its distinct values are collected, up to
# this many.
MAX_VALUES = 100
# A crude regression depends on one column x alone. With the slope b, a pass of a
# Poisson regression sums exp(b x) times 1, x and x^2, which gives three more linear
# equations for how often each value occurs. Newton's method tries about six slopes
# before they agree to the digits of fp64, and so yields about this many equations. The
# other regressions are treated alike. This is an estimate and no proof: a very steep
# slope, a spline, or a search among whole counts can resolve more values.
CRUDE_SUMS = 19
CHUNK_ROWS = 4096


class _Side(NamedTuple):
    """The columns along one side of a cross table.

    Attributes:
        variables: The columns whose values are counted one column at a time.
        interactions: The groups of columns that the model multiplies with each other.
            Every combination of their values is counted.
        has_outcome: Whether the column that the model predicts is on this side too.
        power: The highest power of a numeric column that is summed, which is 1 or 2.
        transform: The transform of time by which the test of proportional hazards
            weights the events, if their sums are on this side.
        is_crude: Whether each column has a regression of its own, whose passes give
            `CRUDE_SUMS` sums of it.
    """

    variables: Sequence[Variable]
    interactions: Sequence[Sequence[Variable]] = ()
    has_outcome: bool = True
    power: int = 1
    transform: str | None = None
    is_crude: bool = False


def check_cells(
    model: object, columns: Columns, data: Dataset, site: int, min_rows: int
) -> Callable[[StudyRows], StudyRows] | None:
    """Raises `DataError` unless a site may send the sums of a built-in model.

    Args:
        model: The scheme's description of the model.
        columns: The names of the features, of their categories and of the target.
        data: The site's own rows.
        site: The site's number, which errors name.
        min_rows: The policy's `rows`, which is the fewest rows behind any sum.

    Returns:
        None, or a function through which all rows of the site must pass before they are
        summed, since it withholds some of their values.
    """
    if min_rows == 1:
        return None
    table, unfitted = _SiteTable(model, columns, data), get_description(model).unfitted
    withhold = None
    if unfitted and (gaps := SmallGaps(model, columns, min_rows)).has_any(
        table.iter_rows()
    ):
        withhold = gaps.withhold
        table.sent_rows = withhold(read_all_rows(data, CHUNK_ROWS))
    way_out = "or lower `rows` in the site's policy"
    if isinstance(model, Regression):
        unknowns = _count_unknowns(
            model, Design(model.terms, columns, unfitted).columns
        )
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
            advice = "leave out one of these columns, or its rare level with `where`"
            if left.is_crude:
                advice = (
                    "a crude regression shows how often each of a number's few values "
                    "occurs, so cut the column into `bands`, only describe it with "
                    "`unfitted`, do without `crude`"
                )
            raise DataError(
                f"site {site}: sums would single out fewer than {min_rows:,} rows, the "
                f"policy's `rows`, in the cell of {'; '.join(cells[:MAX_NAMED_CELLS])}"
                + (f"; and {rest:,} more" if rest > 0 else "")
                + f": {advice}, {way_out}"
            )
    return withhold


def _count_unknowns(model: Regression, columns: Columns) -> int:
    """Returns the number of coefficients that a regression estimates."""
    # Each categorical column has a reference level, which gets no coefficient.
    count = len(columns.features) - len(columns.categories)
    return (count + getattr(model, "intercept", 0)) * max(len(columns.classes) - 1, 1)


def _iter_crossed(model: object, columns: Columns) -> Iterator[tuple[_Side, _Side]]:
    """Yields the two sides of each cross table that a model's sums would reveal."""
    if isinstance(model, Regression | Components):
        design = Design(get_terms(model), columns, get_description(model).unfitted)
        side = _Side([*design.variables.values()], design.interactions)
        yield side, side
        yield _Side([], has_outcome=False), _Side(side.variables, power=2)
        if transform := getattr(model, "proportionality", None):
            yield side._replace(has_outcome=False), _Side([], transform=transform)
        # Least squares sums the same powers in every pass, so its crude fits add none.
        if getattr(model, "crude", False) and not isinstance(model, Linear):
            yield _Side(side.variables, has_outcome=False, is_crude=True), _Side([])
    for part in (model, *get_also(model)):
        if isinstance(part, Describe | KaplanMeier):
            plain = Design((), columns).variables
            by = [plain[x] for x in select_columns([part.by or ""], columns.categories)]
            groups = _Side(by, has_outcome=bool(part.by and not by))
            described = [*plain.values()] if isinstance(part, Describe) else []
            yield groups, _Side(described, power=2)


class _SiteTable:
    """Counts one site's training rows in the cells of cross tables."""

    def __init__(self, model: object, columns: Columns, data: Dataset) -> None:
        self._columns, self._data = columns, data
        # If the site withholds values, the cells are counted in the rows without them.
        self.sent_rows: StudyRows | None = None
        variables = Design((), columns).variables
        unfitted = select_columns(get_description(model).unfitted, variables)
        # These columns may lack values. They are known by their first feature.
        self._unfitted = {variables[name].features[0]: name for name in unfitted}
        # For each numeric column, this holds up to `MAX_VALUES` of its distinct values.
        self._values: dict[str, Array] = {}

    def iter_rows(self) -> Iterator[StudyRows]:
        """Yields the rows in chunks."""
        if self.sent_rows is not None:
            return iter([self.sent_rows])
        return iter_rows(self._data, CHUNK_ROWS)

    def count_clusters(self) -> int:
        """Returns the number of groups for cluster-robust standard errors.

        A group is a set of related rows, such as the visits of one patient.
        """
        own = [rows.roles[CLUSTER] for rows in self.iter_rows()]
        return len(np.unique(np.concatenate(own)))

    def list_small_cells(self, left: _Side, right: _Side, min_rows: int) -> list[str]:
        """Describes the cells that have some rows, but fewer than `min_rows`."""
        self._find_values([*left.variables, *right.variables], right.transform)
        counts: Any = 0
        for rows in self.iter_rows():
            marked = self._mark_side(left, rows)
            sets = marked, marked if right is left else self._mark_side(right, rows)
            above, beside = (np.array([*each.values()], float) for each in sets)
            counts += (above * (rows.weights > 0)) @ beside.T
        first, second = map(list, sets)
        is_small = (counts > 0) & (counts < min_rows)
        # The first row and column of `counts` are the cross table's totals. If a total
        # is small, the error names only that total, and not the cells that add up to
        # it.
        is_small[1:, 1:] &= ~is_small[1:, :1] & ~is_small[:1, 1:]
        cells = (sorted({*first[i], *second[j]}) for i, j in np.argwhere(is_small))
        return list(dict.fromkeys(map(" with ".join, sorted(cells, key=len))))

    def _find_values(
        self, variables: Sequence[Variable], transform: str | None
    ) -> None:
        """Records the distinct values of the target and of the numeric `variables`.

        With a `transform`, it also records those of the events' transformed times.
        """
        for rows in self.iter_rows():
            numbers = {self._columns.target: rows.y}
            if transform:
                numbers |= self._find_event_times(transform, rows)
            for each in variables:
                if not each.levels:
                    numbers[each.features[0]] = each.compute(rows.x)[0]
            for name, x in numbers.items():
                if len(known := self._values.get(name, x[:0])) < MAX_VALUES:
                    values = np.union1d(known, x[(rows.weights > 0) & ~np.isnan(x)])
                    self._values[name] = values[:MAX_VALUES]

    def _find_event_times(self, transform: str, rows: StudyRows) -> dict[str, Array]:
        """Returns the transformed time of each event by a name, and NaN if censored."""
        times = np.where(
            rows.roles[EVENT] > 0, transform_times(transform, rows), np.nan
        )
        return {f"{transform}({self._columns.target}) of an event": times}

    def _mark_side(self, side: _Side, rows: StudyRows) -> dict[tuple[str, ...], Array]:
        """Returns a mask of the rows for each heading along one side of the table.

        A heading is a tuple of conditions, such as "`sex=f`". The first heading is
        empty, and so selects all rows.
        """
        crosses = [[], *([each] for each in side.variables), *side.interactions]
        factors = [[self._mark(x, rows, side) for x in cross] for cross in crosses]
        factors += [[self._mark_outcome(rows)]] if side.has_outcome else []
        if side.transform:
            [(name, times)] = self._find_event_times(side.transform, rows).items()
            factors.append([self._mark_number(name, times, num_sums=2)])
        everyone = np.ones(len(rows.y), bool)
        return {
            tuple(dict(cell)): functools.reduce(and_, dict(cell).values(), everyone)
            for cross in factors
            for cell in itertools.product(*map(dict.items, cross))
        }

    def _mark(
        self, variable: Variable, rows: StudyRows, side: _Side
    ) -> dict[str, Array]:
        """Returns a named mask for each set of rows that a column's sums reveal.

        For a categorical column, these are the rows of each category.
        """
        features = zip(variable.features, variable.compute(rows.x), strict=True)
        gaps = {}
        if column := self._unfitted.get(variable.features[0]):
            lacks = variable.mark_gaps(rows.x)
            gaps = {f"`{column}` missing": lacks, f"`{column}` not missing": ~lacks}
        if variable.levels:
            return gaps | {f"`{name}`": x > 0 for name, x in features}
        name, x = next(features)
        ranges = {
            f"`{name}` from {low:.15g} to {high:.15g}": (low < x) & (x < high)
            for low, high in variable.supports
        }
        num_sums = side.power * len(variable.features)
        if side.is_crude:
            num_sums = CRUDE_SUMS
        return gaps | self._mark_number(name, x, num_sums) | ranges

    def _mark_outcome(self, rows: StudyRows) -> dict[str, Array]:
        """Returns a named mask for each outcome, such as each class of the target.

        In a survival model, the two outcomes are that the event occurred or did not.
        """
        target, classes = self._columns.target, self._columns.classes
        if EVENT in rows.roles:
            has_event = rows.roles[EVENT] > 0
            return {"the event": has_event, "no event": ~has_event}
        if classes:
            return {f"`{target}={name}`": rows.y == k for k, name in enumerate(classes)}
        return self._mark_number(target, rows.y)

    def _mark_number(self, name: str, x: Array, num_sums: int = 1) -> dict[str, Array]:
        """Returns a named mask for each set of rows that a numeric column reveals.

        `num_sums` is the number of sums that the site sends of the column, such as 2
        for its values and their squares.
        """
        # Suppose that the site sends k sums of a column, of its first k powers. With
        # the number of rows, these are k + 1 equations. If the column has at most k + 1
        # distinct values, the equations can be solved for how often each occurs, so
        # each value is a cell. Otherwise the only cell is the rows that are not 0,
        # since they alone add to the sums.
        if 2 <= len(values := self._values[name]) <= num_sums + 1:
            return {f"`{name}={value:.15g}`": x == value for value in values}
        return {f"`{name}` other than 0": np.abs(x) > 0}
