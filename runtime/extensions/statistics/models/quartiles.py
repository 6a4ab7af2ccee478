"""Finds the medians and quartiles of `describe`, from counts of rows below thresholds.

A quantile lies between two values of given *ranks*, or places in the order of all rows.
Each such value is found by a search. The 64 bits of a number are read as a *key* that
sorts like the number. In each pass, the sites count their rows below 15 thresholds, and
the totals decide the key's next 4 bits. So 16 passes give the value exactly, whatever
the column's unit or its outliers. The quantiles are those of R's `quantile`.

The search would thus reveal the values of single rows. A site whose policy forbids that
first cuts its sorted values into *pools* of enough rows, and gives all rows of a pool
one value. The pools are the same in every pass, so each count, and each difference of
two counts, covers whole pools. A count is then off by less than one pool at each site.
The search allows for that *slack* with ranks that lie further out, and so finds a range
that holds the exact quantile.

`describe` also sends the exact sum of each group, from which the pools can be
subtracted. The remainder must not rest on a few rows either. A value is *rare* if fewer
rows share it than the policy demands. The pools are valued so that every rare value
adds to the remainder. If a group has too few rows with rare values for that to hide
them, the site leaves the group out of the search, and all its rows count as slack.
"""

from dataclasses import dataclass

import numpy as np

from diamond.runtime.core.tasks.sums_contract import (
    Arrays,
    Columns,
    Records,
    StudyRows,
    Sums,
)
from diamond.runtime.core.training.evaluation.bins import check_total
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.models.groups import Groups
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions.design import Design

QUANTILES = np.array([0.25, 0.5, 0.75])
DIGIT_BITS, NUM_PASSES = 4, 16
_SIGN = np.uint64(1 << 63)


def quartiles(columns: Columns, groups: Groups) -> Sums:
    """Builds the search for the quartiles of each numeric column in each group."""
    variables = Design((), columns).variables
    names = [name for name, variable in variables.items() if not variable.levels]
    names += [columns.target] if columns.target and not columns.classes else []
    model = _Search(columns, names, groups)
    return Sums(
        model.init,
        model.statistics,
        model.update,
        lambda _, params: bool(params["passes"] >= NUM_PASSES),
        max_passes=NUM_PASSES,
        # Pools are formed from all rows of a site.
        needs_whole_site=lambda params: True,
        tabulate_more=model.tabulate_more,
    )


@dataclass(frozen=True)
class _Search:
    """The searches, whose arrays are `[groups, columns, quantiles, 3 ranks]`.

    The ranks are those of the lower bound, the estimate and the upper bound. The first
    group holds all rows. `names` are the numeric features, which come before all
    others, and then the target if it is a number.
    """

    columns: Columns
    names: list[str]
    groups: Groups

    def init(self, seed: int) -> Arrays:
        shape = len(self.groups.names_with_all), len(self.names)
        params: Arrays = {key: np.zeros(shape) for key in ("rows", "slack")}
        # The state is stored as floats, which cannot hold a key of 64 bits. So each key
        # is stored as its digits.
        params["digits"] = np.zeros((*shape, len(QUANTILES), 3, NUM_PASSES))
        return params | {"passes": np.zeros(())}

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        shift, scale = moments.get_units(self.columns)
        place = 64 - DIGIT_BITS * (int(params["passes"]) + 1)
        steps = np.arange(1, 2**DIGIT_BITS, dtype=np.uint64) << np.uint64(place)
        thresholds = _join_digits(params["digits"])[..., None] + steps
        below, (counts, slack) = (
            np.zeros(thresholds.shape),
            np.zeros((2, *params["rows"].shape)),
        )
        members = self.groups.mark(rows)
        for i, name in enumerate(self.names):
            x = (
                rows.y
                if name == self.columns.target
                else shift[i] + scale[i] * rows.x[:, i]
            )
            first = len(below) - len(members)
            withheld = rows.withheld.get(name, np.zeros(len(members)))
            for k, is_member in enumerate(members, first):
                values, error = _pool(x[is_member & ~np.isnan(x)], rows.min_rows)
                keys = _to_keys(values)
                # The search over all rows uses the groups' pools too. With pools of its
                # own, the difference of two pools could be a single row.
                for group in {0, k}:
                    below[group, i] += np.searchsorted(keys, thresholds[group, i])
                    counts[group, i] += len(keys)
                    # A withheld value could have lain below any threshold.
                    slack[group, i] += error + withheld[k - first]
        return {"rows_below": below, "rows": counts, "slack": slack}

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        rows, slack = totals["rows"].round(), totals["slack"].round()
        places, margin = _find_places(rows), slack[..., None]
        lowest, highest = np.floor(places) - margin, np.ceil(places) + margin
        ranks = np.stack([lowest, places.round(), highest], -1)
        # A value is at least a threshold if fewer rows than its rank lie below that. A
        # rank outside the rows ends in the least or the greatest key, which are NaN.
        digits = params["digits"].copy()
        is_passed = totals["rows_below"].round() < ranks[..., None]
        digits[..., int(params["passes"])] = is_passed.sum(-1)
        after = {"rows": rows, "slack": slack, "digits": digits}
        return after | {"passes": params["passes"] + 1}

    @np.errstate(invalid="ignore")
    def tabulate(self, params: Arrays) -> Records:
        low, value, high = np.moveaxis(
            _from_keys(_join_digits(params["digits"])), -1, 0
        )
        # Without slack, the bounds are the two values between which the quantile lies.
        exact = low + _find_places(params["rows"]) % 1 * (high - low)
        found = np.where(params["slack"][..., None], [value, low, high], exact)
        table, groups = [], self.groups.names_with_all
        for i, k in np.argwhere(params["rows"].T).tolist():
            cells = dict(
                zip(("value", "at_least", "at_most"), found[:, k, i], strict=True)
            )
            records = moments.make_table(
                [self.names[i]] * 3, {"quantile": QUANTILES} | cells
            )
            table += [
                x | {"group": groups[k], "by": self.groups.column} for x in records
            ]
        return table

    def tabulate_more(self, params: Arrays) -> dict[str, Records]:
        is_withheld = ((params["rows"] == 0) & (params["slack"] > 0)).any(0)
        notes = [
            {
                "note": f"A group has no quartiles of `{self.names[i]}`, since the "
                "sites withheld its values. They would single out fewer rows than a "
                "policy allows."
            }
            for i in np.flatnonzero(is_withheld)
        ]
        return {"quartiles": self.tabulate(params), "notes": notes}


def _find_places(rows: Array) -> Array:
    """Returns the rank of each quantile, which may lie between two whole ranks."""
    return np.asarray(1 + (rows[..., None] - 1) * QUANTILES)


def _pool(values: Array, min_rows: int) -> tuple[Array, int]:
    """Sorts the values, and gives those of each pool one value within the pool's range.

    The second result bounds how much that changes the count below any threshold. No
    values are returned if their sum minus the pools would single out a few rows.

    Example:
        >>> _pool(np.array([0, 0, 0, 0, 0, 7, 8, 9, 14.0]), 3)
        (array([ 0.,  0.,  0.,  0.,  0.,  0., 10., 10., 10.]), 2)
        >>> _pool(np.array([0, 0, 0, 0, 0, 7.0]), 3)
        (array([], dtype=float64), 6)
    """
    values, count = np.sort(values), len(values)
    check_total(count, min_rows, "values of a column in a group", "merge groups")
    if min_rows == 1 or not count:
        return values, 0
    copies = np.searchsorted(values, values, "right") - np.searchsorted(values, values)
    is_rare = copies < min_rows
    if 0 < is_rare.sum() < min_rows:
        return values[:0], count
    starts = np.arange(count // min_rows) * count // (count // min_rows)
    sizes = np.diff(starts, append=count)
    first, middle, last = (starts + i for i in (0, sizes // 2, sizes - 1))
    least, most = values[first], values[last]
    # An exact mean would cancel its pool's rows from the group's sum, and might leave
    # only a single row of another pool. So each mean is rounded to a multiple of a
    # power of two, which lies between a quarter and a half of the pool's range.
    unit = np.ldexp(0.25, np.frexp(most - least)[1])
    multiples = (np.add.reduceat(values, starts) / sizes / unit).round()
    pooled = unit * multiples.clip(np.ceil(least / unit), np.floor(most / unit))
    # The mean of four zeros and one other value would reveal that value. So a pool that
    # has a value which enough rows share takes that value instead of its mean.
    for index in (first, last, middle):
        pooled = np.where(is_rare[index], pooled, values[index])
    return np.repeat(pooled, sizes), int(sizes.max()) - 1


def _to_keys(values: Array) -> Array:
    """Returns integers that sort like the floats, whose -0.0 counts as 0.0."""
    bits = (values + 0.0).view(np.uint64)
    return np.where(bits >= _SIGN, ~bits, bits | _SIGN)


def _from_keys(keys: Array) -> Array:
    return np.where(keys >= _SIGN, keys ^ _SIGN, ~keys).view(np.float64)


def _join_digits(digits: Array) -> Array:
    places = DIGIT_BITS * np.arange(NUM_PASSES, dtype=np.uint64)[::-1]
    return np.asarray((digits.astype(np.uint64) << places).sum(-1))
