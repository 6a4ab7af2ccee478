"""Chooses a table's *cohort*: the rows that a run uses.

The scheme's `where` setting lists conditions on rows, and a row that fails one is left
out. With `missing = drop`, so is a row that has a *gap*, which is a missing value. In
learning by sums, a row whose weight column is 0 is left out too. The resulting blocks
read only the kept rows, so categories, means and the held-out split are computed from
those rows alone. A block needs one bit for each row to remember the choice.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from diamond.dsl.diagnostics.wording import did_you_mean, join_words, shorten
from diamond.dsl.vocabulary.cohort import Among, Within
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.regime import find_model_entry, has_clusters
from diamond.dsl.vocabulary.queries.roles import list_event_values
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn, fold_name, format_value
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.sites.doubts import Doubt, as_doubt
from diamond.runtime.extensions.tables.files.cells import ColumnType
from diamond.runtime.extensions.tables.files.columns import (
    read_numbers,
    read_strings,
    read_vectors,
)
from diamond.runtime.extensions.tables.files.reading import decide_ranges
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    count_rows,
    map_in_threads,
)
from diamond.runtime.extensions.tables.rows.conditions import (
    Mask,
    mark_failures,
    mark_gaps,
)
from diamond.runtime.extensions.tables.rows.layout import list_roles, list_unfitted
from diamond.runtime.extensions.tables.rows.roles import read_complete
from diamond.runtime.extensions.tables.scans import ColumnLayout
from diamond.runtime.extensions.tables.values import (
    Value,
    list_meanings,
    normalize_value,
)
from diamond.runtime.failures import DataError


class Verdict(NamedTuple):
    """Why rows of a block are left out.

    Attributes:
        failures: `bool[conditions, rows]`, true where a row fails a condition of
            `where`. The first dim has one extra entry at its end, which marks the rows
            of weight 0.
        has_gap: Whether a row lacks a required value.
        gaps: The number of gaps in each column, in rows that no condition rules out.
    """

    failures: Mask
    has_gap: Mask
    gaps: Counter[str]

    def count_left_out(self, rows: Mask | slice) -> Counter[str]:
        """Counts how many of `rows` fail a condition, and how many others have a gap.

        The two counts are named `filtered_out` and `incomplete`, as in a run's report
        of how many rows it has left out and used (`data/sites/flow.py`).
        """
        fails = np.asarray(self.failures.any(axis=0))
        masks = {"filtered_out": fails, "incomplete": self.has_gap & ~fails}
        return Counter({key: int(np.sum(x[rows])) for key, x in masks.items()})


class Cohort(NamedTuple):
    """All rows of a table, with the rules that decide which of them are used.

    Attributes:
        config: Table settings.
        blocks: All rows of the table.
        required: The columns in which a gap leaves a row out, each with its vector
            length or 0.
        ranges: For each column that a `within` condition limits to a range, whether it
            is read as numbers or as times for that test.
        is_weighted: Whether a row of weight n counts as n rows, so that a weight of 0
            leaves a row out.
        left_out: How many rows of the table fail a condition, and how many others have
            a gap.
        gaps: The columns in which those others have their gaps.
    """

    config: Table
    blocks: Sequence[RowBlock] = ()
    required: Mapping[str, int] = {}
    ranges: Mapping[str, ColumnType] = {}
    is_weighted: bool = False
    left_out: Mapping[str, int] = {}
    gaps: Sequence[str] = ()

    def judge(self, block: RowBlock) -> Verdict:
        """Finds the rows of a block that are left out, or raises `DataError`."""
        config, ranged = self.config, block.retype(self.ranges)
        failures = np.zeros((len(config.where) + 1, block.num_rows), bool)
        for index, condition in enumerate(config.where):
            typed = ranged if isinstance(condition, Within) else block
            failures[index] = mark_failures(typed, condition)
        if self.is_weighted and (name := config.weight):
            with block.wrap_errors(name):
                failures[-1] = read_numbers(block.read_column(name), float) == 0
        passes = np.logical_not(failures.any(axis=0))
        for name in self.ranges if config.missing == "refuse" else ():
            read_complete(ranged.keep(passes), name)
        has_gap, gaps = np.zeros(block.num_rows, bool), Counter[str]()
        for name, width in self.required.items():
            column = (ranged if name in self.ranges else block).read_column(name)
            is_gap = mark_gaps(column)
            if width and not is_gap.all():
                with block.wrap_errors(name):
                    vectors = read_vectors(column.drop_null(), width)
                is_gap[~is_gap] = np.isnan(vectors).any(axis=1)
            has_gap |= is_gap
            gaps[name] = int((is_gap & passes).sum())
        return Verdict(failures, has_gap, gaps)


def choose_rows(
    blocks: list[RowBlock], config: Table, layout: ColumnLayout, options: ReadOptions
) -> tuple[list[RowBlock], Cohort]:
    """Returns the blocks with only the rows to use, and how these were chosen.

    Raises:
        DataError: If a condition does not suit its column, or no row is left.
    """
    model, log, is_current = options.model, options.log, blocks[0].file.has_cohort
    ranges = decide_ranges(blocks, config)
    names = list(ranges)
    if config.missing == "drop":
        needs_group = has_clusters(model) or options.has_persons
        optional = ("text",) if needs_group else ("text", "group")
        roles = list_roles(config).items()
        unfitted = list_unfitted(layout, model)
        names += [name for name in layout.names if name not in unfitted]
        names += [x for role, x in roles if role not in optional]
    elif is_current and drops_categories(config, model):
        names += layout.categories
    widths = dict(zip(layout.numbers, layout.widths, strict=True))
    required = {name: widths.get(name, 0) for name in names}
    cohort = Cohort(
        config, blocks, required, ranges, is_current and bool(config.weight)
    )
    if not (config.where or required or cohort.is_weighted):
        return blocks, cohort

    kept, left_out, gaps = [], Counter[str](), Counter[str]()
    for block, verdict in zip(
        blocks, map_in_threads(cohort.judge, blocks), strict=True
    ):
        kept.append(block.keep(~(verdict.failures.any(axis=0) | verdict.has_gap)))
        left_out += verdict.count_left_out(slice(None))
        gaps += verdict.gaps
    text = f"`{config.files}` has {count_rows(blocks).sum():,} rows"
    if count := left_out["filtered_out"]:
        causes = ["`where`"] * bool(config.where) + ["weight 0"] * cohort.is_weighted
        text += f", {count:,} left out by {' or '.join(causes)}"
    if count := left_out["incomplete"]:
        listing = ", ".join(f"{n:,} in `{x}`" for x, n in gaps.most_common(5))
        listing += ", and in further columns" * (len(gaps) > 5)
        text += f", {count:,} left out for missing values ({listing})"
    if not count_rows(kept).any():
        causes = [x.message for x in find_unmatched(cohort, (), log).values()]
        raise DataError(causes[0] if causes else f"no row is left: {text}")
    if left_out:
        log(as_warning(text) if gaps and config.missing != "drop" else text)
    return [x for x in kept if x.num_rows], cohort._replace(
        left_out=left_out, gaps=[*+gaps]
    )


def drops_categories(config: Table, model: object) -> bool:
    """Returns whether `missing = mean` leaves out rows whose category is missing.

    That setting fills in missing numbers with their mean, and encodes a missing
    category as all zeros. A regression also encodes a column's first value as all
    zeros, since that is the baseline with which it compares the others. A missing
    category would thus silently count as the first value, so a regression drops such
    rows.
    """
    return config.missing == "mean" and find_model_entry(model).has_references


def find_unmatched(
    cohort: Cohort, kept: Sequence[RowBlock], log: LogFn
) -> dict[int, Doubt]:
    """Returns an error message for each value that the scheme names and no row has.

    The scheme names values in `among` conditions, which list what a column may contain,
    and in `event_class`, the values that mark an event in survival data. The errors are
    not raised here, because another site may have the value. Each message is stored
    under the position of its value among all that the scheme names. These positions are
    the same at all sites, so the sites can find out whether all of them lack a value.
    """
    config, errors = cohort.config, list[Doubt | None]()
    for each in config.where:
        if isinstance(each, Among):
            errors += _seek_values(
                cohort.blocks, "among", each.column, each.values, log
            )
    if kept and config.event and (values := list_event_values(config)):
        errors += _seek_values(kept, "event_class", config.event, values, log)
    return {index: error for index, error in enumerate(errors) if error}


def _seek_values(
    blocks: Sequence[RowBlock],
    setting: str,
    name: str,
    values: Sequence[Value],
    log: LogFn,
) -> Iterator[Doubt | None]:
    """Yields for each of `values` an error message if no row has it, or else None.

    It also warns of a text that fails to match a value only because of its case. In
    survival data, a row with any other value than `event_class` counts as *censored*,
    which means that its observation ended without the event. If the column has several
    such values, another warning is given, since one of them may really mean "missing".
    """
    columns = (read_strings(block.read_column(name)).unique() for block in blocks)
    names = pa.chunked_array(columns).unique().drop_null().to_pylist()
    wanted = list(map(normalize_value, values))
    folded = {fold_name(x): x for x in wanted if isinstance(x, str)}
    found: set[Value | None] = set()
    for text in names:
        found |= (meanings := list_meanings(text)).intersection(wanted)
        if fold_name(text) in folded and meanings.isdisjoint(wanted):
            message = (
                f"column `{name}` has `{shorten(text)}`, which `{setting}` "
                f"does not take for `{folded[fold_name(text)]}`"
            )
            log(as_doubt("alike", name, message))
    others = [shorten(x) for x in names if list_meanings(x).isdisjoint(wanted)]
    if setting == "event_class" and found and len(others) > 1:
        message = (
            f"{len(others):,} values of `{name}` count as censored, such as "
            f"{join_words(others[:5], 'and')}: if one means unknown, list it in "
            "`missing_values`"
        )
        log(as_doubt("censored", name, message))
    for value in wanted:
        if value in found:
            yield None
        else:
            message = describe_unmatched(setting, name, value, names)
            yield as_doubt("unmatched", name, message)


def describe_unmatched(
    setting: str, name: str, value: Value, names: Sequence[str]
) -> str:
    """Returns the error message for a value that is not among a column's `names`."""
    text = format_value(value)
    listing = ", ".join(f"`{shorten(each)}`" for each in names[:5])
    advice = f"choose a value such as {listing}" if names else "the column is empty"
    return f"`{setting}` names `{text}`, but no row has that in `{name}`: " + (
        did_you_mean(text, names[:1000]) or advice
    )
