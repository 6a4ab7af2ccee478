"""Scans a table to choose its held-out rows and compute column statistics.

Standardization, imputation, one-hot encoding and class numbering all depend on the full
table, so it is scanned before the first batch. That takes one pass, or two if the
held-out rows are whole groups, such as patients (the `group` setting), or the latest
rows (`time`). Row blocks are scanned in parallel, reading only the required columns,
and the partial results are combined with `merge_stats`.
"""

import functools
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.vocabulary.data import Table
from diamond.runtime.core.data.sampling import mark_first
from diamond.runtime.extensions.tables.files.columns import (
    ColumnKind,
    Floats,
    hash_values,
    read_numbers,
    read_strings,
    read_times,
)
from diamond.runtime.extensions.tables.files.slabs import iter_slabs
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    count_rows,
    map_in_threads,
)
from diamond.runtime.extensions.tables.rows.layout import MAX_CLASSES, read_features
from diamond.runtime.extensions.tables.scans import ColumnLayout, TableStats
from diamond.runtime.failures import DataError

Mask = NDArray[np.bool_]
# To hold out the latest rows, the times are sorted to find a threshold. If a table has
# more rows than this, only evenly spaced ones are sorted, so the held-out fraction is
# approximate.
MAX_TIMESTAMPS = 10_000_000
# A categorical column with more distinct values than this is refused, since each value
# adds one input to the model.
MAX_CATEGORIES = 10_000
# This higher limit replaces `MAX_CATEGORIES` for a model that takes each category as
# one index, and not as one-hot inputs.
MAX_CODES = 1_000_000
# This value is passed instead of either limit if the model hashes categories. Their
# values are then neither listed nor limited.
HASHED = 0


class HeldOutSplit(NamedTuple):
    """The selection of held-out rows, which is independent of the run's seed.

    Attributes:
        counts: Number of held-out rows per block. With a threshold, this is empty until
            `scan_rows` has counted them.
        threshold: Rows whose time, or the hash of whose group, is at least this value
            are held out. None if rows are chosen at random or by file.
    """

    counts: tuple[int, ...] = ()
    threshold: float | None = None


def split_rows(blocks: Sequence[RowBlock], config: Table) -> HeldOutSplit:
    """Chooses held-out rows by file, at random, by group, or as the latest in time.

    Raises:
        DataError: If the `group` or `time` column is constant or invalid.
    """
    if isinstance(config.held_out, str):
        return HeldOutSplit(
            tuple(block.num_rows if block.is_held_out else 0 for block in blocks)
        )
    if config.held_out == 0 or not (config.group or config.time):
        # `held_out` is the fraction of rows to hold out. The running count over the
        # blocks is rounded up, so that even a small fraction gives one row. It is first
        # rounded to six decimals, or 7.0000001 would become 8.
        ends = np.cumsum(count_rows(blocks)) * config.held_out
        ends = np.ceil(np.round(ends, 6)).astype(np.int64)
        return HeldOutSplit(tuple(map(int, np.diff(ends, prepend=0))))
    stride = math.ceil(int(count_rows(blocks).sum()) / MAX_TIMESTAMPS)

    def sample_keys(block: RowBlock) -> NDArray[np.float64]:
        keys = read_split_keys(block, config)
        return np.unique(keys) if config.group else keys[::stride]

    keys = np.concatenate(list(map_in_threads(sample_keys, blocks)))
    # With `group`, the held-out fraction refers to distinct groups rather than to rows.
    keys = np.unique(keys) if config.group else np.sort(keys)
    if keys[0] == keys[-1]:
        name = config.group or config.time
        raise DataError(f"`{name}` is constant, so it cannot define a held-out split")
    num_held_out = math.ceil(round(len(keys) * config.held_out, 6))
    return HeldOutSplit(threshold=float(keys[-num_held_out]))


def read_split_keys(block: RowBlock, config: Table) -> NDArray[np.float64]:
    """Returns each row's group hash or timestamp. The highest keys are held out."""
    name = config.group or config.time
    assert name is not None
    with block.wrap_errors(name):
        column = block.read_column(name)
        if column.null_count and not config.group:
            row = pc.index(column.is_null(), True).as_py()
            raise DataError(
                f"{block.locate(row)}: column `{name}` has missing values: fill them "
                "in, or set `missing = drop`"
            )
        if config.group:
            return hash_values(column)
        return read_times(column, has_unit=not block.file.rules.guesses_types)


def make_held_out_mask(
    block_index: int, block: RowBlock, config: Table, split: HeldOutSplit
) -> Mask:
    """Returns `bool[rows]`, marking the held-out rows of a block."""
    if split.threshold is not None:
        return read_split_keys(block, config) >= split.threshold
    return mark_first(0, block_index, block.num_rows, split.counts[block_index])


def scan_rows(
    blocks: Sequence[RowBlock],
    config: Table,
    layout: ColumnLayout,
    limit: int = MAX_CATEGORIES,
) -> tuple[HeldOutSplit, TableStats]:
    """Splits a table and computes the statistics that its settings require.

    Args:
        blocks: Row blocks of the table, at least one.
        config: Table settings, e.g. the held-out fraction and the scaling.
        layout: Input and target columns.
        limit: The most distinct values of a categorical column, or `HASHED`.

    Returns:
        The split, with `counts` filled in, and the statistics of all blocks.

    Raises:
        DataError: If a column is unreadable or has too many distinct values.
    """
    split = split_rows(blocks, config)
    num_rows = int(count_rows(blocks).sum())
    needs_values = config.categories or config.weight or layout.has_classes
    if split.counts and not (_needs_means(config) or needs_values):
        return split, TableStats(num_rows, num_rows - sum(split.counts))

    skipped = () if _needs_means(config) else layout.numbers
    columns = [n for n in (*layout.names, config.weight) if n and n not in skipped]
    width = len(columns) + (0 if skipped else layout.numeric_width)

    def scan(index: int) -> TableStats:
        is_train = ~make_held_out_mask(index, blocks[index], config, split)
        slabs = iter_slabs(blocks[index], columns, width)
        parts = (_scan_block(x, config, layout, is_train[i], limit) for x, i in slabs)
        return functools.reduce(merge_stats, parts)

    # The blocks are merged one by one, so that their statistics need not all stay in
    # memory.
    block_stats = map_in_threads(scan, range(len(blocks)))
    merged = next(block_stats)
    held_out_counts = [merged.num_rows - merged.num_train]
    for stats in block_stats:
        held_out_counts.append(stats.num_rows - stats.num_train)
        merged = merge_stats(merged, stats)
    return split._replace(counts=tuple(held_out_counts)), merged


def check_stats(
    stats: TableStats, config: Table, layout: ColumnLayout, limit: int
) -> None:
    """Validates the statistics of a full table, after all merging.

    Raises:
        DataError: If a column has too many distinct values, a numeric column has no
            training values, or all weights are zero.
    """
    for name, values in zip(layout.categories, stats.categories, strict=True):
        _check_cardinality(name, len(values), limit)
        if not values and limit != HASHED:
            raise DataError(f"column `{name}` is empty: remove it from `categories`")
    _check_cardinality(layout.target, len(stats.target_counts), MAX_CLASSES)
    if 0 in stats.counts:
        name = layout.find_column(stats.counts.index(0))
        raise DataError(f"column `{name}` has no finite values in the training rows")
    if config.weight and not stats.total_weight:
        raise DataError(f"column `{config.weight}` gives all examples weight 0")


def _needs_means(config: Table) -> bool:
    return config.scale == "standard" or config.missing == "mean"


def _scan_block(
    block: RowBlock, config: Table, layout: ColumnLayout, is_train: Mask, limit: int
) -> TableStats:
    """Computes the statistics of one block.

    In learning by sums, a row of weight n counts as n rows, so the means and variances
    are weighted. In gradient descent, the rows' weights scale only their losses.
    """
    for_sums = block.file.has_cohort
    numbers: np.ndarray = np.empty((0, 0), np.float64)
    if _needs_means(config):
        # `compress` selects rows several times as fast as indexing with the mask.
        numbers = read_features(block, layout).compress(is_train, axis=0)
        numbers = numbers.astype(np.float64, copy=False)
    # Infinities are skipped here, and refused when the rows are encoded.
    is_finite = np.isfinite(numbers)
    shares: NDArray[Any] = is_finite
    total_weight = 0.0
    if config.weight:
        weights = read_weights(block, config.weight)[is_train]
        total_weight = float(weights.sum(dtype=np.float64))
        if for_sums and numbers.size:
            shares = is_finite * weights[:, None]
    # Most blocks have neither gaps nor weights, and then need far fewer passes.
    is_whole = shares is is_finite and is_finite.all()
    if is_whole:
        counts = np.full(numbers.shape[1], len(numbers), np.float64)
    else:
        counts = shares.sum(axis=0).astype(np.float64)
        numbers = np.where(is_finite, numbers, 0)

    def add_up(values: NDArray[Any]) -> Any:
        values = values if is_whole else shares * values
        # Both functions add the rows in order, and `einsum` is four times as fast. But
        # they round a single column differently, and a run must keep its statistics.
        return np.einsum("ij->j", values) if values.shape[1] > 1 else values.sum(axis=0)

    means = add_up(numbers) / np.where(counts, counts, 1)
    # The computed mean of a constant column may be off by a rounding error. The
    # column's standard deviation would then be tiny and not 0, and scaling would
    # enlarge that error into what looks like a real input to a regression. Such a
    # column's mean is therefore set to its one value.
    # Sums of float32 values have no such error, since they are taken in float64.
    if for_sums or (block.file.read_type is np.float64 and not block.file.is_exact):
        lowest = numbers.min(axis=0, where=is_finite, initial=np.inf)
        highest = numbers.max(axis=0, where=is_finite, initial=-np.inf)
        means = np.where(lowest == highest, lowest, means)
    # The squares are taken about the block's mean, since E[x^2] - E[x]^2 suffers from
    # cancellation.
    numbers -= means
    sum_squares = add_up(np.square(numbers, out=numbers))
    categories = [
        {} if limit == HASHED else _count_values(block, name, "text", limit, None)
        for name in layout.categories
    ]
    target_counts: dict[Any, int] = {}
    if layout.has_classes:
        kind: ColumnKind = "text" if layout.has_text_target else "numbers"
        target_counts = _count_values(block, layout.target, kind, MAX_CLASSES, is_train)
    return TableStats(
        num_rows=block.num_rows,
        num_train=int(is_train.sum()),
        counts=tuple(counts.tolist()),
        means=tuple(means.tolist()),
        sum_squares=tuple(sum_squares.tolist()),
        categories=tuple(tuple(sorted(values)) for values in categories),
        target_counts=tuple(sorted(target_counts.items())),
        total_weight=total_weight,
    )


def merge_stats(a: TableStats, b: TableStats) -> TableStats:
    """Combines the statistics of two disjoint sets of rows.

    Means and variances use the numerically stable pairwise update of Chan et al.

    Example:
        >>> a = TableStats(2, 2, counts=(2,), means=(1.0,), sum_squares=(2.0,))
        >>> b = TableStats(1, 1, counts=(1,), means=(4.0,), sum_squares=(0.0,))
        >>> merge_stats(a, b).means
        (2.0,)
    """
    counts_a, counts_b = np.array(a.counts), np.array(b.counts)
    counts = counts_a + counts_b
    fraction_b = counts_b / np.where(counts, counts, 1)
    delta = np.subtract(b.means, a.means)
    means = np.array(a.means) + delta * fraction_b
    sum_squares = (
        np.add(a.sum_squares, b.sum_squares) + delta**2 * counts_a * fraction_b
    )
    # Unlike `+`, `update` keeps the zero counts of classes that are only held out.
    target_counts = Counter(dict(a.target_counts))
    target_counts.update(dict(b.target_counts))
    categories = zip(a.categories, b.categories, strict=True)
    return TableStats(
        num_rows=a.num_rows + b.num_rows,
        num_train=a.num_train + b.num_train,
        counts=tuple(counts.tolist()),
        means=tuple(means.tolist()),
        sum_squares=tuple(sum_squares.tolist()),
        categories=tuple(tuple(sorted({*x, *y})) for x, y in categories),
        target_counts=tuple(sorted(target_counts.items())),
        total_weight=a.total_weight + b.total_weight,
    )


def read_weights(block: RowBlock, name: str) -> Floats:
    """Reads the example weights in column `name`.

    Raises:
        DataError: If a weight is missing, infinite or negative.
    """
    with block.wrap_errors(name):
        weights = read_numbers(block.read_column(name), block.file.dtype)
        if not (np.isfinite(weights).all() and (weights >= 0).all()):
            raise ValueError("must contain finite, non-negative weights")
        return weights


def _count_values(
    block: RowBlock, name: str, kind: ColumnKind, limit: int, is_train: Mask | None
) -> dict[Any, int]:
    """Counts the training rows of each value, with 0 if all its rows are held out.

    Without `is_train`, the values are only listed, and each gets 0.
    """
    with block.wrap_errors(name):
        column = block.read_column(name)
        column = read_strings(column) if kind == "text" else column
        counts = dict.fromkeys(pc.unique(column).drop_null().to_pylist(), 0)
        _check_cardinality(name, len(counts), limit)
        counted = column[:0] if is_train is None else column.filter(pa.array(is_train))
        for pair in pc.value_counts(counted.drop_null()):
            counts[pair["values"].as_py()] = pair["counts"].as_py()
    if kind == "numbers":
        return {float(value): count for value, count in counts.items()}
    return counts


def _check_cardinality(name: str, num_values: int, limit: int) -> None:
    if num_values > limit:
        raise DataError(
            f"column `{name}` has more than {limit:,} distinct values, too many for "
            "categories or classes: list numeric features in `inputs`, and use "
            "`mean_squared_error` for a numeric target"
        )
