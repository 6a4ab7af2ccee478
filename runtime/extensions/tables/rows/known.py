"""Applies the categories and ranges that a scheme declares for columns (`known`).

Normally the rows decide which values a category has, and a condition in `where` leaves
out the rows beyond a range. Both reveal something of single rows, which no noise of
differential privacy covers: a rare value adds an input to the model, and the rows that
are left out are counted. With `known`, the scheme decides instead, and every row stays.
A value that the scheme does not list counts as `other`, and a number beyond its range
counts as the nearest end. Under privacy, only the site's own user is told of such rows.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import format_count, shorten
from diamond.dsl.vocabulary.cohort import Among, Within
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.core.data.dataset import format_value
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.sites.doubts import as_doubt
from diamond.runtime.extensions.tables.files.columns import Floats
from diamond.runtime.extensions.tables.files.source import RowBlock
from diamond.runtime.extensions.tables.rows.folds import OTHER
from diamond.runtime.extensions.tables.rows.layout import read_features
from diamond.runtime.extensions.tables.scans import ColumnLayout, TableStats
from diamond.runtime.extensions.tables.values import normalize_value, select_names
from diamond.runtime.extensions.tables.wildcards import find_known, select_columns
from diamond.runtime.failures import DataError


def _spell_values(term: Among) -> list[str]:
    return [format_value(normalize_value(value)) for value in term.values]


def respell_column(
    config: Table, name: str, column: pa.ChunkedArray
) -> pa.ChunkedArray:
    """Spells a category's values as the scheme does, or as `OTHER` if it lacks them."""
    if (term := find_known(config, name, Among)) is None:
        return column
    names = column.unique().drop_null()
    spellings = dict.fromkeys(names.to_pylist(), OTHER)
    for value, spelling in zip(term.values, _spell_values(term), strict=True):
        spellings |= dict.fromkeys(select_names([value], spellings), spelling)
    texts = pa.array([*spellings.values()], pa.string())
    return pc.take(texts, pc.index_in(column, names))


def list_bounds(config: Table, layout: ColumnLayout) -> Floats:
    """Returns the lowest and the highest value of each numeric feature, in two rows."""
    terms = (find_known(config, name, Within) for name in layout.numbers)
    bounds: Any = [(x.minimum, x.maximum) if x else (-np.inf, np.inf) for x in terms]
    widths = [max(width, 1) for width in layout.widths]
    return np.repeat(np.reshape(bounds, (-1, 2)), widths, axis=0).T


def state_known(
    blocks: Sequence[RowBlock],
    config: Table,
    layout: ColumnLayout,
    stats: TableStats,
    options: ReadOptions,
) -> TableStats:
    """Returns the statistics with the categories and classes that the scheme states.

    Raises:
        DataError: If `known` names a column that has another role, or if a row has a
            class that it does not list.
    """
    named = [*layout.categories, *[layout.target] * layout.has_classes]
    for term in config.known:
        is_range = isinstance(term, Within)
        if not select_columns([term.column], layout.numbers if is_range else named):
            role = (
                "a numeric input" if is_range else "a category or a target of classes"
            )
            raise DataError(
                f"`known` names `{term.column}`, which is not {role}: correct or "
                "remove it"
            )
    levels, warnings = [], _list_outliers(blocks, config, layout)
    for name, values in zip(layout.categories, stats.categories, strict=True):
        # A column whose values the model hashes has no list of them.
        if values and (listed := find_known(config, name, Among)):
            if others := {*values} - {OTHER, *select_names(listed.values, values)}:
                message = (
                    f"`known` lacks {format_count(len(others), 'value')} of `{name}`, "
                    f"such as `{shorten(min(others))}`, and takes them as `{OTHER}`"
                )
                warnings.append(as_doubt("unlisted", name, message))
            values = tuple(sorted({*_spell_values(listed), OTHER}))
        levels.append(values)
    for warning in warnings:
        options.log(warning)
    if layout.has_classes and (classes := find_known(config, layout.target, Among)):
        stats = _state_classes(stats, layout, classes)
    return stats._replace(categories=tuple(levels))


def _list_outliers(
    blocks: Sequence[RowBlock], config: Table, layout: ColumnLayout
) -> list[str]:
    """Returns a warning for each column that has numbers beyond its known range."""
    if not any(isinstance(term, Within) for term in config.known):
        return []
    low, high = list_bounds(config, layout).astype(blocks[0].file.read_type)
    features = (read_features(block, layout) for block in blocks)
    counts: Any = sum(((x < low) | (x > high)).sum(axis=0) for x in features)
    by_name = {layout.find_column(i): int(n) for i, n in enumerate(counts) if n}
    return [
        as_doubt(
            "unlisted",
            name,
            f"`{name}` is beyond its `known` range in {format_count(count, 'row')}, "
            "where the nearest end takes its place: check its unit",
        )
        for name, count in by_name.items()
    ]


def _state_classes(stats: TableStats, layout: ColumnLayout, term: Among) -> TableStats:
    """Returns the statistics with the listed classes, or raises `DataError`."""
    counts = dict(stats.target_counts)
    classes: list[Any] = _spell_values(term)
    if not layout.has_text_target:
        classes = [float(x) for x in term.values if not isinstance(x, str)]
    if others := counts.keys() - {*classes}:
        raise DataError(
            f"the target `{layout.target}` has the class "
            f"`{shorten(format_value(min(others)))}`, which `known` does not list: add "
            "it, or leave its rows out with `where`"
        )
    # Other sites learn whether a class has training rows here, so each class gets one.
    pairs = ((x, max(counts.get(x, 0), 1)) for x in sorted({*classes}))
    return stats._replace(target_counts=tuple(pairs))
