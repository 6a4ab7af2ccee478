"""Orders the *levels* of a column, which are its distinct values.

The column is a categorical input, or a target with classes. The order matters to a
regression, which compares every level with the first, the *reference*. The levels that
the scheme's `levels` setting lists come first. Next come the levels for which a file
stores an order, as it does for a categorical column that pandas or R has written. (R
calls such a column a *factor*.) Then come numbers by their value, and last all other
names in the order of the alphabet.
"""

import graphlib
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import pyarrow as pa

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.roles import list_event_values
from diamond.runtime.core.data.dataset import fold_name, format_value
from diamond.runtime.extensions.tables.files.cells import ColumnType
from diamond.runtime.extensions.tables.files.source import RowBlock
from diamond.runtime.extensions.tables.rows.cohort import describe_unmatched
from diamond.runtime.extensions.tables.scans import ColumnLayout, TableStats
from diamond.runtime.extensions.tables.values import Value, make_sort_key, select_names
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

# A declaration is a column's name, and the position that a file gives each of its
# levels.
Declaration = tuple[str, Mapping[str, int]]


def list_declarations(
    blocks: Sequence[RowBlock], layout: ColumnLayout, stats: TableStats
) -> list[Declaration]:
    """Returns the orders of levels that the files declare.

    These orders are sent to other sites. They therefore name only the levels in
    `stats`, which are sent anyway, and reveal no others that a file lists.
    """
    declarations: list[Declaration] = []
    for (name, levels), block in itertools.product(
        _list_levels(layout, stats).items(), blocks
    ):
        if not pa.types.is_dictionary(dtype := block.file.find_type(name)):
            continue
        # Arrow's dictionary type lists a column's values in some order. That order
        # counts if the type is marked as ordered, or if pandas or R wrote the file,
        # since these store the order that the user chose. Other writers list the values
        # as they occur, so their order is ignored.
        is_factor = {b"pandas", b"r"} & {*(block.file.reader.schema.metadata or ())}
        if not (dtype.ordered or is_factor):
            continue
        kind = ColumnType("names")
        for chunk in block.retype({}).read_column(name).chunks:
            names = kind.convert(pa.chunked_array([chunk.dictionary])).to_pylist()
            positions = {x: index for index, x in enumerate(names) if x in levels}
            is_chosen = dtype.ordered or list(positions) != sorted(positions)
            if is_chosen and (name, positions) not in declarations:
                declarations.append((name, positions))
    return declarations


def order_levels(
    stats: TableStats,
    layout: ColumnLayout,
    config: Table,
    declarations: Sequence[Declaration],
    *,
    is_whole: bool,
) -> TableStats:
    """Returns the statistics with their categories and classes in order.

    `is_whole` says that `stats` covers all sites. Only then is it an error if the
    scheme names a level that no row has.

    Raises:
        DataError: If the scheme names a column or a level that does not exist, or the
            files declare contradictory orders.
    """
    levels = _list_levels(layout, stats)

    def select(setting: str, name: str, value: Value) -> list[str]:
        names = select_names([value], levels[name])
        if is_whole and not names:
            raise DataError(describe_unmatched(setting, name, value, [*levels[name]]))
        return names

    stated: dict[str, list[str]] = {}
    for order in config.levels:
        if not (columns := select_columns([order.column], levels)):
            raise DataError(
                f"`levels` orders `{order.column}`, which is neither a category nor a "
                "target with classes: add it to `categories`"
            )
        for name in columns:
            stated[name] = [x for v in order.values for x in select("order", name, v)]
    if config.event_class is not None and not config.event:
        classes = levels.get(layout.target, {})
        events = (
            select("event_class", layout.target, list_event_values(config)[0])
            if classes
            else []
        )
        if not 0 < len(classes) <= 2:
            raise DataError(
                f"`event_class` needs two classes, but `{layout.target}` has "
                f"{len(classes):,}: remove it, or choose two with `where`"
            )
        stated[layout.target] = [x for x in classes if x not in events]

    def arrange(name: str) -> tuple[Any, ...]:
        first = stated.get(name, [])
        own = (x for column, x in declarations if fold_name(column) == fold_name(name))
        declared = _merge_orders(name, own, levels[name].keys() - first)
        names = dict.fromkeys(
            [*first, *declared, *sorted(levels[name], key=make_sort_key)]
        )
        return tuple(levels[name][each] for each in names)

    counts = dict(stats.target_counts)
    targets = arrange(layout.target) if counts else ()
    return stats._replace(
        categories=tuple(map(arrange, layout.categories)),
        target_counts=tuple((target, counts[target]) for target in targets),
    )


def _list_levels(layout: ColumnLayout, stats: TableStats) -> dict[str, dict[str, Any]]:
    """Maps each column to its levels, each under its spelling as text.

    A level differs from its spelling only for a numeric class, whose level 2.0 is
    spelled `2`.
    """
    columns = dict(zip(layout.categories, stats.categories, strict=True))
    if layout.has_classes:
        columns[layout.target] = tuple(value for value, _ in stats.target_counts)
    return {name: {format_value(x): x for x in xs} for name, xs in columns.items()}


def _merge_orders(
    name: str, orders: Iterable[Mapping[str, int]], levels: set[str]
) -> list[str]:
    """Returns an order of `levels` that agrees with all declared `orders`.

    Each file may lack some levels, so the orders are merged by a topological sort.
    """
    sorter, positions, merged = graphlib.TopologicalSorter[str](), dict[str, int](), []
    for order in orders:
        chain = sorted((x for x in order if x in levels), key=order.__getitem__)
        positions |= order
        for index, level in enumerate(chain):
            sorter.add(level, *chain[max(index - 1, 0) : index])
    try:
        sorter.prepare()
    except graphlib.CycleError:
        raise DataError(
            f"the files declare different orders for the values of `{name}`: state one "
            f"with `levels = [order(column = {name}, values = [...])]`"
        ) from None
    ready: list[str] = []
    while ready := sorted(
        [*ready, *sorter.get_ready()], key=lambda x: (positions[x], x)
    ):
        merged.append(ready.pop(0))
        sorter.done(merged[-1])
    return merged
