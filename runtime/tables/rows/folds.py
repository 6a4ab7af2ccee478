"""Merges chosen values of a category into the single value `other`.

A table's `fold` setting lists the values to merge, or with `exclude` those to keep.
Users fold rare values, which a model could not estimate and a site may not disclose.
The scheme makes the choice, so all sites fold alike.
"""

import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.vocabulary.cohort import Among
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.dataset import LogFn, format_value
from diamond.runtime.failures import DataError
from diamond.runtime.system.notes import as_warning
from diamond.runtime.tables.scans import ColumnLayout, TableStats
from diamond.runtime.tables.values import select_names
from diamond.runtime.tables.wildcards import select_columns

OTHER = "other"


def is_folded(config: Table, name: str) -> bool:
    """Returns whether `fold` names a column."""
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
        for name in filter(levels.get, names):  # Hashed categories list no levels.
            for value in each.values if each.exclude else ():
                if not select_names([value], levels[name]):
                    warning = as_warning(
                        f"`{config.files}` has no `{format_value(value)}` in "
                        f"`{name}`: if it is spelled otherwise, it counts as `{OTHER}`"
                    )
                    log(warning)
            column = fold_column(config, name, pa.chunked_array([levels[name]]))
            # `OTHER` is listed even if no row has it, so that the list does not reveal
            # whether the site has rare values. Learning by sums is the exception, since
            # it cannot fit a value without rows.
            always = () if is_exact else (OTHER,)
            levels[name] = tuple(sorted({*column.to_pylist(), *always}))
    return stats._replace(categories=tuple(levels.values()))
