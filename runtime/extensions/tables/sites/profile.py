"""Computes a table's *profile*: column statistics for comparing the sites' data.

The profile has each column's share of missing values, and the rough mean and standard
deviation of each numeric column. Its *extras* cover the columns that are neither inputs
nor the target, such as the event. `comparison.py` uses both to find columns whose unit
or codes differ between sites. Training uses neither. They leave the site, so a mean, a
share or a value is withheld if it rests on fewer rows than the site's policy demands.
"""

import functools
import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from diamond.runtime.core.data.dataset import fold_name, format_value
from diamond.runtime.core.data.row_tally import RowTally
from diamond.runtime.extensions.tables.files.columns import (
    list_files,
    make_row_reader,
    read_numbers,
    read_strings,
)
from diamond.runtime.extensions.tables.files.source import RowBlock, count_rows
from diamond.runtime.extensions.tables.open import ScannedTable
from diamond.runtime.extensions.tables.rows.conditions import mark_gaps
from diamond.runtime.extensions.tables.rows.roles import mark_names
from diamond.runtime.extensions.tables.rows.stats import (
    HeldOutSplit,
    make_held_out_mask,
)
from diamond.runtime.extensions.tables.scans import (
    MAX_VALUE,
    Extras,
    Profile,
    list_extras,
    list_measured,
)
from diamond.runtime.extensions.tables.sites.comparison import MAX_LABELS, MIN_FLOW_ROWS
from diamond.runtime.extensions.tables.values import parse_number

TAIL = 0.02  # This share of the values at each end is clipped (winsorized).
# A mean of fewer rows than this says too little about a column's unit, and is omitted.
MIN_SCALE_ROWS = 10
MAX_SCALE_ROWS = 1_000_000  # A longer table is measured on evenly spaced blocks.


def make_profile(table: ScannedTable, gaps: Mapping[str, int | None]) -> Profile:
    """Returns the profile of the inputs and the target, given `measure_gaps`."""
    names = list_measured(table.layout, table.config.exposure)
    own = {name: share for name, share in gaps.items() if name in table.layout.names}
    return Profile(own, _measure_scales(table, names))


def make_extras(table: ScannedTable, gaps: Mapping[str, int | None]) -> Extras:
    """Returns the profile of the other columns in use, given `measure_gaps`."""
    config, cohort = table.config, table.cohort
    measured, labelled = list_extras(table.layout, config)
    # A condition is about all rows of the files. Those that it keeps would look alike
    # at all sites, whatever the column's unit or codes.
    tested = {condition.column for condition in config.where}
    scales = _measure_scales(table, [x for x in measured if x not in tested])
    if ranged := [name for name in measured if name in tested]:
        blocks = [
            block.retype({**block.file.types, **cohort.ranges})
            for block in cohort.blocks
        ]
        whole = table._replace(blocks=blocks, split=HeldOutSplit((0,) * len(blocks)))
        scales |= _measure_scales(whole, ranged)
    if table.options.is_masked:
        scales = _measure_shares(table) | scales
    labels = {
        name: _list_common(
            table, cohort.blocks if name in tested else table.blocks, name
        )
        for name in labelled
    }
    codes = {}
    for file in list_files(table.blocks):
        for name, words in getattr(file.reader, "codes", {}).items():
            # A description's `codes` replace the numbers that the labels belong to.
            is_recoded = name in file.described and file.described[name].codes
            if words and not is_recoded and name not in file.follow_up.dates:
                common = _list_common(table, table.blocks, name)
                codes[name] = {x: fold_name(words[x]) for x in common if x in words}
    names = *measured, *labelled, config.exposure
    return Extras({x: gaps[x] for x in gaps if x in names}, scales, labels, codes)


def _measure_shares(table: ScannedTable) -> dict[str, list[float]]:
    """Returns the scales of the event and of a target of two classes, read as 0 and 1.

    Such a scale reveals swapped codes. It also tells how many rows have each code, so
    it is measured only for masked sums, and never leaves the site without its mask.
    """
    counts, scales = {}, {}
    if event := table.config.event:
        num_events = sum(
            int(x[~make_held_out_mask(index, block, table.config, table.split)].sum())
            for index, (block, x) in enumerate(
                zip(table.blocks, table.iter_events(()), strict=True)
            )
        )
        counts[event] = [table.stats.num_train - num_events, num_events]
    if len(classes := sorted(table.stats.target_counts)) == 2:
        counts[table.layout.target] = [count for _, count in classes]
    for name, pair in counts.items():
        is_rare = min(pair) < 1 or any(map(table.is_withheld, pair))
        if sum(pair) >= MIN_FLOW_ROWS and not is_rare:
            share = pair[1] / sum(pair)
            scales[name] = _round_scale(share, math.sqrt(share * (1 - share)))
    return scales


def _round_scale(mean: float, spread: float) -> list[float]:
    return [float(f"{mean:.4g}"), float(f"{spread:.2g}")]


def _sample(blocks: Sequence[RowBlock]) -> range:
    """Returns the indices of evenly spaced blocks with about `MAX_SCALE_ROWS` rows."""
    return range(0, len(blocks), math.ceil(count_rows(blocks).sum() / MAX_SCALE_ROWS))


def _measure_scales(
    table: ScannedTable, names: Sequence[str]
) -> dict[str, list[float]]:
    """Returns the scale of each column that has enough values in the training rows."""
    if not names:
        return {}
    indices = _sample(table.blocks)
    sample = table._replace(blocks=[table.blocks[index] for index in indices])
    masks = [
        make_held_out_mask(index, table.blocks[index], table.config, table.split)
        for index in indices
    ]
    is_train, scales = ~np.concatenate(masks), {}
    read_row = functools.cache(sample.make_row_reader()) if table.min_rows > 1 else str
    for name in names:
        tally = RowTally(max(table.min_rows, MIN_SCALE_ROWS), read_row)
        if scale := _measure_scale(sample, name, is_train, tally):
            scales[name] = scale
    return scales


def _list_common(
    table: ScannedTable, blocks: Sequence[RowBlock], name: str
) -> list[str]:
    """Returns the values of a column that enough rows have to leave the site.

    A number is spelled in one way and a word in lower case, so that `1.0` and `true` do
    not seem to be other codes than `1`. A column of identifiers gives no values.
    """
    blocks = [blocks[index] for index in _sample(blocks)]
    columns = [read_strings(block.read_column(name)) for block in blocks]
    column = pa.chunked_array([chunk for each in columns for chunk in each.chunks])
    if len(texts := column.unique().drop_null()) > MAX_LABELS:
        return []
    read_row = make_row_reader(blocks) if table.min_rows > 1 else str
    # Even without a policy, the value of a single row stays, as a likely identifier.
    tally, values = RowTally(max(table.min_rows, 2), read_row), set()
    for text in texts.to_pylist():
        number = parse_number(text)
        values.add(value := fold_name(text) if number is None else format_value(number))
        tally.add(value, np.flatnonzero(mark_names(column, [text])))
    return sorted(values - {*tally.list_small()})


def measure_gaps(table: ScannedTable) -> dict[str, int | None]:
    """Returns the percentage of missing values in each column that has any.

    A percentage is None if it would reveal a count of rows that is too small for the
    site's policy, such as that of the rows with or without the value.
    """
    cohort, gaps = table.cohort, Counter[str]()
    num_incomplete = cohort.left_out.get("incomplete", 0)
    if num_incomplete:
        for block in cohort.blocks:
            gaps += cohort.judge(block).gaps
    if table.config.missing == "mean":
        for block in table.blocks:
            for name in table.layout.names:
                gaps[name] += int(mark_gaps(block.read_column(name)).sum())
    total, shares = table.stats.num_rows + num_incomplete, dict[str, int | None]()
    for name in +gaps:
        counts = gaps[name], total - gaps[name], num_incomplete - gaps[name]
        is_rare = any(map(table.is_withheld, counts))
        shares[name] = None if is_rare else max(round(100 * gaps[name] / total), 1)
    return shares


def _measure_scale(
    table: ScannedTable, name: str, is_train: NDArray[np.bool_], tally: RowTally
) -> list[float] | None:
    """Returns a column's rounded mean and standard deviation.

    The result is None if the training rows have too few values. The minimum is
    `MIN_SCALE_ROWS`, or the number that the site's policy demands if that is higher.
    """
    parts = []
    for block in table.blocks:
        with block.wrap_errors(name):
            values = block.read_column(name)
            if pa.types.is_date(values.type) or pa.types.is_timestamp(values.type):
                days = values.cast(pa.date32(), safe=False).cast(pa.int32())
                parts.append(1970 + read_numbers(days, np.float64) / 365.25)
            else:
                parts.append(read_numbers(values, np.float64))
    column = np.concatenate(parts)
    rows = np.flatnonzero(is_train & (abs(column) < MAX_VALUE))
    if not len(values := column[rows]):
        return None
    # Clipping keeps an outlier from looking like another unit, and from being revealed
    # by the mean.
    ordered, tail = np.sort(values), math.ceil((len(values) - 1) * TAIL)
    values = values.clip(ordered[tail], ordered[-1 - tail])
    # If all but a few rows have one value, the mean and the deviation would give away
    # the values of those few. So only the rows that differ from the most common value
    # count towards the minimum number of rows.
    distinct, counts = np.unique(values, return_counts=True)
    tally.add(name, rows[values != distinct[counts.argmax()]])
    if name in tally.list_small():
        return None
    return _round_scale(values.mean(), values.std())
