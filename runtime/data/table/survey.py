"""What must be known of all rows before the first batch, found in one or two passes.

Blocks are read in threads, and only the columns in question.
"""

import functools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.sampling import shuffled
from diamond.runtime.data.table.columns import (
    read_numbers,
    read_ranks,
    read_texts,
    read_times,
)
from diamond.runtime.data.table.layout import Layout, explain_column
from diamond.runtime.data.table.source import Block, count_rows
from diamond.runtime.failures import DataError

T = TypeVar("T")
Mask = NDArray[np.bool_]
# Times that are compared to find the latest ones; of longer tables, evenly spaced ones.
MAX_TIMES = 10_000_000
# Of a column of categories, each of which becomes an input.
MAX_CATEGORIES = 1000
MAX_CLASSES = 100_000


class Split(NamedTuple):
    """Which rows are held out, whatever the seed of a run.

    Attributes:
        counts: The number of rows held out of each block; empty until they are counted.
        threshold: The least rank of a row that is held out, where `group` or `time`
            decide.
    """

    counts: tuple[int, ...] = ()
    threshold: float | None = None


class Survey(NamedTuple):
    """What the rows of a table have in common, as sums that sites can add up.

    What the settings of a table do not need is empty.

    Attributes:
        num_rows: The number of rows.
        num_train: The number of training rows.
        counts: The known numbers of each column of the inputs, in training rows.
        means: Their means.
        squares: Their sums of squares about these means.
        categories: The values of each column of categories, sorted.
        targets: The different values of the target, sorted, each with the number of its
            training rows.
        weight: The sum of the weights of the training rows.
    """

    num_rows: int
    num_train: int
    counts: tuple[float, ...] = ()
    means: tuple[float, ...] = ()
    squares: tuple[float, ...] = ()
    categories: tuple[tuple[str, ...], ...] = ()
    targets: tuple[tuple[Any, int], ...] = ()
    weight: float = 0.0

    @property
    def deviations(self) -> NDArray[np.float64]:
        """The standard deviation of each column of the inputs."""
        return np.asarray(np.sqrt(np.array(self.squares) / np.array(self.counts)))

    @property
    def mean_weight(self) -> float:
        """The mean weight of the training rows."""
        return self.weight / self.num_train


def split_rows(blocks: Sequence[Block], term: Table) -> Split:
    """Decides which rows are held out.

    Raises:
        DataError: If the column that decides cannot do so.
    """
    if isinstance(term.held_out, str):
        return Split(tuple(b.num_rows if b.is_held_out else 0 for b in blocks))
    if term.held_out == 0 or not (term.group or term.time):
        # Rounded up, so that one row is held out at least; but not by rounding errors.
        ends = np.cumsum(count_rows(blocks)) * term.held_out
        ends = np.ceil(np.round(ends, 6)).astype(np.int64)
        return Split(tuple(np.diff(ends, prepend=0).tolist()))
    total = int(count_rows(blocks).sum())
    stride = 1 if term.group else math.ceil(total / MAX_TIMES)

    # A share of the groups is held out, however many rows each has.
    def read(block: Block) -> NDArray[np.float64]:
        ranks = rank_rows(block, term)
        return np.unique(ranks) if term.group else ranks[::stride]

    ranks = np.concatenate(list(map_blocks(read, blocks)))
    ranks = np.unique(ranks) if term.group else np.sort(ranks)
    if ranks[0] == ranks[-1]:
        name = term.group or term.time
        raise DataError(
            f"`{name}` is the same in all rows, so it cannot decide which are held out"
        )
    num_held_out = math.ceil(round(len(ranks) * term.held_out, 6))
    return Split(threshold=float(ranks[-num_held_out]))


def rank_rows(block: Block, term: Table) -> NDArray[np.float64]:
    """Returns the number of each row by which the highest are held out."""
    name = term.group or term.time
    assert name is not None
    with explain_column(block, name):
        column = block.read([name])[name]
        return read_ranks(column) if term.group else read_times(column)


def find_held_out(index: int, block: Block, term: Table, split: Split) -> Mask:
    """Returns for each row of a block whether it is held out."""
    if split.threshold is not None:
        return rank_rows(block, term) >= split.threshold
    mask = np.zeros(block.num_rows, bool)
    count = split.counts[index]
    if count:
        mask[shuffled(0, index, block.num_rows)[:count]] = True
    return mask


def survey_rows(
    blocks: Sequence[Block], term: Table, layout: Layout, split: Split
) -> tuple[Split, Survey]:
    """Reads what a table's settings need to know of all rows.

    Returns:
        The split, with the number of rows held out of each block; and the survey.

    Raises:
        DataError: If a column cannot be read, or has too many values.
    """
    num_rows = int(count_rows(blocks).sum())
    needs_means = term.scale == "standard" or term.missing == "mean"
    needs_values = term.categories or term.weight or layout.has_classes
    if split.counts and not (needs_means or needs_values):
        return split, Survey(num_rows, num_rows - sum(split.counts))

    def read(item: tuple[int, Block]) -> Survey:
        index, block = item
        is_train = ~find_held_out(index, block, term, split)
        return _survey_block(block, term, layout, is_train, needs_means)

    held_out: list[int] = []
    whole: Survey | None = None
    for survey in map_blocks(read, list(enumerate(blocks))):
        held_out.append(survey.num_rows - survey.num_train)
        whole = survey if whole is None else _merge(whole, survey)
    assert whole is not None, "a table has a block"
    return split._replace(counts=tuple(held_out)), whole


def check_survey(survey: Survey, term: Table, layout: Layout) -> None:
    """Checks that all rows together have what a table's settings need.

    Raises:
        DataError: If a column has too many values, or none.
    """
    for name, values in zip(layout.categories, survey.categories, strict=True):
        _check_count(name, len(values), MAX_CATEGORIES)
    _check_count(layout.target, len(survey.targets), MAX_CLASSES)
    if 0 in survey.counts:
        name = layout.find_name(survey.counts.index(0))
        raise DataError(f"column `{name}` holds no number to train on")
    if term.weight and not survey.weight:
        raise DataError(f"column `{term.weight}` gives all examples weight 0")


def _survey_block(
    block: Block, term: Table, layout: Layout, is_train: Mask, needs_means: bool
) -> Survey:
    numbers = np.empty((0, 0), np.float64)
    if needs_means:
        numbers = layout.read_numbers(block)[is_train].astype(np.float64)
    is_known = np.isfinite(numbers)  # infinite ones are refused when they are read
    counts = is_known.sum(axis=0).astype(np.float64)
    numbers = np.where(is_known, numbers, 0)
    means = numbers.sum(axis=0) / np.maximum(counts, 1)
    # About the block's own mean: the difference of two large sums would lose digits.
    squares = (np.where(is_known, numbers - means, 0) ** 2).sum(axis=0)
    categories = [
        _count_values(block, name, "text", MAX_CATEGORIES, is_train)
        for name in layout.categories
    ]
    targets: dict[Any, int] = {}
    if layout.has_classes:
        kind = "text" if layout.has_text_target else "numbers"
        targets = _count_values(block, layout.target, kind, MAX_CLASSES, is_train)
    weight = 0.0
    if term.weight:
        weights = read_weights(block, term.weight)[is_train]
        weight = float(weights.sum(dtype=np.float64))
    return Survey(
        block.num_rows,
        int(is_train.sum()),
        tuple(counts.tolist()),
        tuple(means.tolist()),
        tuple(squares.tolist()),
        tuple(tuple(sorted(values)) for values in categories),
        tuple(sorted(targets.items())),
        weight,
    )


def merge_surveys(surveys: Sequence[Survey]) -> Survey:
    """Returns the survey of all rows of some tables, or of some blocks of one.

    Means are merged by Chan's rule, which loses no digits where they are large.

    Example:
        >>> one = Survey(2, 2, counts=(2,), means=(1.0,), squares=(2.0,))
        >>> other = Survey(1, 1, counts=(1,), means=(4.0,), squares=(0.0,))
        >>> merge_surveys([one, other]).means
        (2.0,)
    """
    return functools.reduce(_merge, surveys)


def _merge(one: Survey, other: Survey) -> Survey:
    ours, theirs = np.array(one.counts), np.array(other.counts)
    counts = ours + theirs
    share = theirs / np.maximum(counts, 1)
    shift = np.array(other.means) - np.array(one.means)
    means = np.array(one.means) + shift * share
    squares = np.array(one.squares) + np.array(other.squares) + shift**2 * ours * share
    targets = Counter(dict(one.targets))
    targets.update(dict(other.targets))
    return Survey(
        one.num_rows + other.num_rows,
        one.num_train + other.num_train,
        tuple(counts.tolist()),
        tuple(means.tolist()),
        tuple(squares.tolist()),
        tuple(
            tuple(sorted({*a, *b}))
            for a, b in zip(one.categories, other.categories, strict=True)
        ),
        tuple(sorted(targets.items())),
        one.weight + other.weight,
    )


def read_weights(block: Block, name: str) -> NDArray[np.float32]:
    """Returns the weight of each row of a block.

    Raises:
        DataError: If one is missing, infinite or negative.
    """
    with explain_column(block, name):
        weights = read_numbers(block.read([name])[name])
        if not (np.isfinite(weights).all() and (weights >= 0).all()):
            raise ValueError("must hold weights, which are finite and at least 0")
        return weights


def _count_values(
    block: Block, name: str, kind: str, limit: int, is_train: Mask
) -> dict[Any, int]:
    """Returns the training rows with each value of a column, without missing ones.

    Values of held-out rows alone have 0.
    """
    with explain_column(block, name):
        column = block.read([name])[name]
        column = read_texts(column) if kind == "text" else column
        values = dict.fromkeys(pc.unique(column).drop_null().to_pylist(), 0)
        _check_count(name, len(values), limit)
        for pair in pc.value_counts(column.filter(pa.array(is_train)).drop_null()):
            values[pair["values"].as_py()] = pair["counts"].as_py()
    if kind == "numbers":
        return {float(value): count for value, count in values.items()}
    return values


def _check_count(name: str, num_values: int, limit: int) -> None:
    if num_values > limit:
        raise DataError(
            f"column `{name}` has more than {limit:,} different values, too many for "
            "categories or classes: numbers belong into `inputs`, or need the loss "
            "`mean_squared_error`"
        )


def map_blocks(read: Callable[[Any], T], blocks: Sequence[Any]) -> Iterator[T]:
    """Calls a function with each block, in threads, and yields the results in order."""
    with ThreadPoolExecutor() as pool:
        yield from pool.map(read, blocks)
