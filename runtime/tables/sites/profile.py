"""Measures a table's *profile*, by which its columns are compared between sites.

The profile has each column's share of missing values, and the rough mean and standard
deviation of each numeric column. `comparison.py` uses it to find columns whose unit
differs between sites. Training does not use it. The profile leaves the site, so a mean
or a share is withheld if it is computed from fewer rows than the site's policy demands.
"""

import functools
import math
from collections import Counter

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.data.row_tally import RowTally
from diamond.runtime.tables.files.columns import read_numbers
from diamond.runtime.tables.open import ScannedTable
from diamond.runtime.tables.rows.conditions import mark_gaps
from diamond.runtime.tables.rows.stats import make_held_out_mask
from diamond.runtime.tables.scans import MAX_VALUE, Profile, list_measured

TAIL = 0.02  # This share of the values at each end is clipped (winsorized).
# A mean of fewer rows than this says too little about a column's unit, and is omitted.
MIN_SCALE_ROWS = 10
MAX_SCALE_ROWS = 1_000_000  # A longer table is measured on evenly spaced blocks.


def make_profile(table: ScannedTable) -> Profile:
    """Returns the profile of a table, without what the site's policy withholds."""
    gaps, config = _measure_gaps(table), table.config
    stride = math.ceil(table.stats.num_rows / MAX_SCALE_ROWS)
    sample = table._replace(blocks=table.blocks[::stride])
    masks = [
        make_held_out_mask(index * stride, block, config, table.split)
        for index, block in enumerate(sample.blocks)
    ]
    is_train, scales = ~np.concatenate(masks), {}
    read_row = functools.cache(sample.make_row_reader()) if table.min_rows > 1 else str
    for name in list_measured(table.layout, config.exposure):
        tally = RowTally(max(table.min_rows, MIN_SCALE_ROWS), read_row)
        if scale := _measure_scale(sample, name, is_train, tally):
            scales[name] = scale
    return Profile(gaps, scales)


def _measure_gaps(table: ScannedTable) -> dict[str, int | None]:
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
    for name in filter(gaps.get, table.layout.names):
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
            parts.append(read_numbers(block.read_column(name), np.float64))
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
    return [float(f"{values.mean():.4g}"), float(f"{values.std():.2g}")]
