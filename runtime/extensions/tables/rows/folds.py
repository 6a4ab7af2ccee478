"""Merges chosen values of a categorical column into the single value `other`.

A table's `fold` setting lists the values to merge. With `exclude`, it lists the values
to keep, and all others are merged. Users merge rare values, because a model cannot
estimate an effect from a few rows, and a site's policy may forbid disclosing them. The
values are chosen in the scheme and not from the data, so all sites merge the same ones.
"""

import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.vocabulary.cohort import Among
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.core.data.dataset import LogFn, format_value
from diamond.runtime.core.data.sites.doubts import as_doubt
from diamond.runtime.extensions.tables.scans import ColumnLayout, TableStats
from diamond.runtime.extensions.tables.values import select_names
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

OTHER = "other"


def is_folded(config: Table, name: str) -> bool:
    """Returns whether the `fold` setting merges values of the column `name`."""
    return bool(select_columns((each.column for each in config.fold), [name]))


def fold_column(config: Table, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replaces the chosen values of a column by `OTHER`. Missing values stay null."""
    for each in config.fold:
        assert isinstance(each, Among)
        if select_columns([each.column], [name]):
            names = column.unique().drop_null().to_pylist()
            listed = select_names(each.values, names)
            chosen = [*{*names} - {*listed}] if each.exclude else listed
            is_chosen = pc.is_in(column, pa.array(chosen, pa.string()))
            column = pc.if_else(is_chosen, OTHER, column)
    return column


def fold_stats(
    config: Table, layout: ColumnLayout, stats: TableStats, is_exact: bool, log: LogFn
) -> TableStats:
    """Returns the statistics with folded categories, or raises `DataError`."""
    levels = dict(zip(layout.categories, stats.categories, strict=True))
    for each in config.fold:
        assert isinstance(each, Among)
        if not (names := select_columns([each.column], levels)):
            raise DataError(f"`fold` names `{each.column}`: add it to `categories`")
        # A column whose values the model hashes has no list of them, and is skipped.
        for name in filter(levels.get, names):
            for value in each.values if each.exclude else ():
                if not select_names([value], levels[name]):
                    message = (
                        f"`{config.files}` has no `{format_value(value)}` in "
                        f"`{name}`: if it is spelled otherwise, it counts as `{OTHER}`"
                    )
                    log(as_doubt("unmatched", name, message))
            column = fold_column(config, name, pa.chunked_array([levels[name]]))
            # A column's list of values is sent to other sites. It has `OTHER` even if
            # no row does, so that it does not reveal whether this site has any of the
            # merged values. Learning by sums lists `OTHER` only if it occurs, since no
            # coefficient can be fitted for a value without rows.
            always = () if is_exact else (OTHER,)
            levels[name] = tuple(sorted({*column.to_pylist(), *always}))
    return stats._replace(categories=tuple(levels.values()))
