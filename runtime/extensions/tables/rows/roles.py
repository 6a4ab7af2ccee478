"""Reads the columns that a statistical model needs besides inputs and target.

In survival data, the target is how long a row was observed. The *event* column says
whether that time ended with the event of interest, such as a death, or was *censored*,
which means that observation ended first. An *offset* is a column that a regression adds
to its weighted sum of the inputs, without fitting a coefficient for it. An *exposure*,
such as the years for which a patient was observed, is an offset of which the logarithm
is taken first. A *cluster* is a group of related rows, such as those of one patient,
which the standard errors do not treat as independent.

The module also refuses values that their role rules out, such as a negative time.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import join_words, shorten
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.roles import has_event_words, list_event_values
from diamond.dsl.vocabulary.sums import get_terms
from diamond.dsl.vocabulary.transforms import Log
from diamond.runtime.core.data.dataset import (
    CLUSTER,
    EVENT,
    OFFSET,
    Batch,
    fold_name,
    format_value,
)
from diamond.runtime.extensions.tables.files.cells import MISSING_WORDS
from diamond.runtime.extensions.tables.files.columns import (
    Floats,
    read_numbers,
    read_strings,
)
from diamond.runtime.extensions.tables.files.source import RowBlock, count_rows
from diamond.runtime.extensions.tables.values import select_names
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError


class RoleReader(NamedTuple):
    """Reads the events, offsets and clusters of rows, for a statistical model.

    Attributes:
        config: Table settings.
        clusters: For each block, the number of each row's cluster. Rows form a cluster
            if they have the same value in the column that the `group` setting names. It
            is empty unless the model has clustered standard errors.
        amount: What the target measures if it cannot be negative, "time" or "count", as
            error messages call it. It is None for other targets.
    """

    config: Table
    clusters: Sequence[NDArray[np.int32]] = ()
    amount: str | None = None

    @property
    def names(self) -> list[str]:
        """The columns that `read` needs."""
        config = self.config
        return list(filter(None, (config.event, config.offset, config.exposure)))

    def make_empty_batch(self) -> Batch:
        """Returns the arrays of `read`, with zero rows."""
        batch: Batch = {CLUSTER: self.clusters[0][:0]} if self.clusters else {}
        if self.config.event:
            batch[EVENT] = np.empty(0)
        if self.config.offset or self.config.exposure:
            batch[OFFSET] = np.empty(0)
        return batch

    def read(self, slab: RowBlock, block_index: int, rows: slice) -> Batch:
        """Reads the events, offsets and clusters of some rows, or raises `DataError`.

        `slab` has those rows, and `rows` is their position within the block
        `block_index`.
        """
        batch = self.make_empty_batch()
        if CLUSTER in batch:
            batch[CLUSTER] = self.clusters[block_index][rows]
        if EVENT in batch:
            batch[EVENT] = read_events(slab, self.config).astype(np.float64)
        if OFFSET in batch:
            batch[OFFSET] = read_offsets(slab, self.config)
        return batch

    def check_targets(self, block: RowBlock, name: str, targets: Floats) -> None:
        """Raises `DataError` for a negative time or count."""
        if self.amount:
            problem = f"but a {self.amount} cannot be negative"
            _refuse_rows(block, name, targets < 0, problem)


def check_logarithms(
    blocks: Sequence[RowBlock], numbers: Sequence[str], model: object
) -> None:
    """Raises `DataError` if the model takes the logarithm of a value of 0 or less."""
    logs = (term for term in get_terms(model) if isinstance(term, Log))
    advice = "give `log` a `plus`, list it in `missing_values`, or filter with `where`"
    for term, block in itertools.product(logs, blocks):
        for name in select_columns([term.column], numbers):
            with block.wrap_errors(name):
                values = read_numbers(block.read_column(name), np.float64) + term.plus
            _refuse_rows(block, name, values <= 0, "which has no logarithm", advice)


def number_clusters(blocks: Sequence[RowBlock], name: str) -> list[NDArray[np.int32]]:
    """Numbers a column's distinct values, and returns each row's number by block.

    Hashes are not used, since a collision would merge two clusters.
    """
    columns = [read_strings(read_complete(block, name)) for block in blocks]
    texts = pa.chunked_array([chunk for column in columns for chunk in column.chunks])
    codes = pc.index_in(texts, texts.unique()).to_numpy()
    return np.split(codes, np.cumsum(count_rows(blocks))[:-1])


def read_complete(block: RowBlock, name: str) -> pa.ChunkedArray:
    """Reads a column, or raises `DataError` at its first missing value."""
    column = block.read_column(name)
    if (row := pc.index(column.is_null(nan_is_null=True), True).as_py()) >= 0:
        raise DataError(
            f"{block.locate(row)}: column `{name}` has missing values: fill them in, "
            "or set `missing = drop`"
        )
    return column


def read_events(block: RowBlock, config: Table) -> NDArray[np.bool_]:
    """Returns whether each row has had the event, or raises `DataError`."""
    name, values = config.event, list_event_values(config)
    assert name is not None
    if not has_event_words(config):
        codes = _read_finite(block, name)
        if not values:
            is_other = (codes != 0) & (codes != 1)
            advice = (
                "say which value is the event, with `event_class`, or, if only one "
                "site has these codes, translate them there with `codes` in a "
                "`--site-data` file"
            )
            _refuse_rows(block, name, is_other, "expected 0 or 1", advice)
        return np.isin(codes, values or 1)
    column = read_strings(read_complete(block, name))
    names = column.unique().to_pylist()
    events = select_names(values, names)
    # A value is refused if it differs from the event's only in case, or looks like a
    # missing value, as it would silently count as censored. The text `None` is allowed,
    # since it is a likely way to say that there was no event.
    words = [value for value in values if isinstance(value, str)]
    doubtful = {*map(fold_name, (*MISSING_WORDS, "?", *words))} - {"none"}
    if unclear := [x for x in names if x not in events and fold_name(x) in doubtful]:
        advice = (
            f"write it as {join_words(words, 'or')}, or list it in `missing_values`"
        )
        problem = "which would count as no event"
        _refuse_rows(block, name, mark_names(column, unclear), problem, advice)
    return mark_names(column, events)


def read_offsets(block: RowBlock, config: Table) -> Floats:
    """Returns the `offset` plus the logarithm of the `exposure`."""
    offsets = np.zeros(block.num_rows)
    if config.offset:
        offsets += _read_finite(block, config.offset)
    if name := config.exposure:
        exposures = _read_finite(block, name)
        _refuse_rows(block, name, exposures <= 0, "but an exposure must be positive")
        offsets += np.log(exposures)
    return offsets


def mark_names(column: pa.ChunkedArray, names: Sequence[str]) -> NDArray[np.bool_]:
    """Returns whether each text is one of `names`."""
    return np.asarray(pc.is_in(column, pa.array(names, pa.string())).to_numpy())


def _read_finite(block: RowBlock, name: str) -> Floats:
    with block.wrap_errors(name):
        numbers = read_numbers(read_complete(block, name), np.float64)
    _refuse_rows(block, name, np.isinf(numbers), "which is not finite")
    return numbers


def _refuse_rows(
    block: RowBlock,
    name: str,
    is_refused: NDArray[np.bool_],
    problem: str,
    advice: str = "correct it, list it in `missing_values`, or filter with `where`",
) -> None:
    """Raises a `DataError` that names the first row in the mask, if there is one."""
    if is_refused.any():
        row = int(is_refused.argmax())
        value = shorten(format_value(block.read_column(name)[row].as_py()))
        raise DataError(
            f"{block.locate(row)}: column `{name}` has `{value}`, {problem}: {advice}"
        )
