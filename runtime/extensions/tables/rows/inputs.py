"""Encodes table rows as a model's input matrix.

Numeric columns are optionally mean-imputed and standardized, and categorical columns
are one-hot encoded, or hashed. Training and inference share this code, and both use the
statistics that were computed for training, so new rows are encoded identically.
"""

import dataclasses
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.vocabulary.cohort import Within
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.models import HASH_BYTES
from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.extensions.tables.files.cells import (
    ColumnType,
    guess_name,
    is_text,
    may_contain,
)
from diamond.runtime.extensions.tables.files.columns import (
    Floats,
    hash_values,
    read_strings,
)
from diamond.runtime.extensions.tables.files.source import HIVE_NULL, RowBlock
from diamond.runtime.extensions.tables.rows.folds import fold_column
from diamond.runtime.extensions.tables.rows.known import list_bounds, respell_column
from diamond.runtime.extensions.tables.rows.layout import read_features
from diamond.runtime.extensions.tables.rows.text_column import TextColumn
from diamond.runtime.extensions.tables.scans import ColumnLayout, TableStats
from diamond.runtime.extensions.tables.wildcards import find_known
from diamond.runtime.failures import DataError

# Categories become one-hot columns for this many rows at a time. The intermediate
# arrays then stay in the processor's cache, even when a whole table is expanded.
EXPANDED_ROWS = 2**13


class InputEncoder(NamedTuple):
    """The preprocessing of a table's input columns.

    Attributes:
        config: Table settings, such as how numbers are scaled (`scale`) and what
            happens to missing values (`missing`).
        layout: Names and widths of the input columns.
        stats: Means, variances and category values of the training table.
        has_codes: Whether a category stays one number, its index, and is not one-hot.
        text: The column of texts, which is then the only input.
        unfitted: The columns that are only described. A missing number in them stays
            NaN, and a missing category has none of the one-hot inputs.
    """

    config: Table
    layout: ColumnLayout
    stats: TableStats
    has_codes: bool = False
    text: TextColumn | None = None
    unfitted: Sequence[str] = ()

    def drop_columns(self, names: Sequence[str]) -> InputEncoder:
        """Returns the encoder of the other input columns."""
        layout, stats = self.layout, self.stats
        numbers = [name not in names for name in layout.numbers]
        features = np.repeat(numbers, np.maximum(layout.widths, 1).astype(int))
        categories = [name not in names for name in layout.categories]

        def keep(whole: Any, mask: Any, *fields: str) -> Any:
            parts = {x: tuple(compress(getattr(whole, x), mask)) for x in fields}
            return whole._replace(**parts)

        layout = keep(layout, numbers, "numbers", "widths")
        stats = keep(stats, features, "counts", "means", "sum_squares")
        layout, stats = (keep(x, categories, "categories") for x in (layout, stats))
        return self._replace(layout=layout, stats=stats)

    @property
    def is_hashed(self) -> bool:
        """Whether categories are hashed, so that `stats` lists none of their values."""
        return bool(self.layout.categories) and not any(self.stats.categories)

    @property
    def width(self) -> int:
        """Number of input features after one-hot encoding."""
        if self.text:
            return self.text.length
        if self.has_codes or self.is_hashed:
            size = HASH_BYTES if self.is_hashed else 1
            return self.layout.numeric_width + size * len(self.layout.categories)
        return self.layout.numeric_width + sum(map(len, self.stats.categories))

    def encode(
        self,
        block: RowBlock,
        numbers: Floats,
        read_names: Callable[[str], pa.ChunkedArray] | None = None,
        *,
        is_finite: bool = False,
    ) -> Floats:
        """Returns the inputs of a block in compact form, which `expand` completes.

        A compact row has the scaled numbers, followed by one index or hash for each
        category. If the input is a column of free text, the compact row is that text,
        not yet tokenized.

        Args:
            block: Rows to encode. Their categorical columns are read here.
            numbers: Result of `read_features(block, layout)`. Modified in place.
            read_names: A function that returns a categorical column by its name. By
                default the column is read from `block`.
            is_finite: Whether `numbers` is known to have no missing or infinite value.

        Raises:
            DataError: If a value is infinite, or is missing under `missing = refuse`.
        """
        if self.text:
            return self.text.read(block)
        if not is_finite:
            self._fill_missing(block, numbers)
        if self.config.known:
            np.clip(numbers, *list_bounds(self.config, self.layout), out=numbers)
        if self.config.scale == "standard":
            # A constant column has a standard deviation of 0, so it is not divided.
            stddevs = self.stats.stddevs
            numbers -= np.array(self.stats.means, numbers.dtype)
            numbers /= np.where(stddevs > 0, stddevs, 1).astype(numbers.dtype)
        elif self.config.scale == "limits":
            low, high = self._list_limits().astype(numbers.dtype).T
            numbers = (2 * numbers - low - high) / (high - low)
        numbers = numbers.astype(block.file.dtype, copy=False)
        matrices = [numbers]
        vocabularies = zip(self.layout.categories, self.stats.categories, strict=True)
        for name, values in vocabularies:
            column = read_strings((read_names or block.read_column)(name))
            column = fold_column(self.config, name, column)
            column = respell_column(self.config, name, column)
            is_required = self.config.missing == "refuse" and name not in self.unfitted
            if column.null_count and is_required:
                row = pc.index(column.is_null(), True).as_py()
                raise DataError(
                    f"{block.locate(row)}: column `{name}` has a missing category: set "
                    "`missing = mean` or `drop`, or exclude the column"
                )
            if self.is_hashed:
                matrices.append(_hash_categories(name, column)[:, None])
                continue
            codes = pc.index_in(column, value_set=pa.array(values, pa.string()))
            # A value that is missing or that training never saw gets the index -1, for
            # which `expand` leaves all of the column's one-hot inputs at zero.
            matrices.append(codes.fill_null(-1).to_numpy().astype(np.float32)[:, None])
        # Without categories the matrix is returned as it is, which saves a copy.
        return np.concatenate(matrices, axis=1) if self.layout.categories else numbers

    def _list_limits(self) -> NDArray[np.float64]:
        """Returns each numeric feature's minimum and maximum, as `[features, 2]`.

        They are the bounds that the scheme states in `known`, or else those of its
        conditions on rows (`where`). `scale = limits` maps that range to [-1, 1].
        """
        ranges = {
            fold_name(each.column): (each.minimum, each.maximum)
            for each in self.config.where
            if isinstance(each, Within) and not each.exclude
        }
        limits = []
        for name, width in zip(self.layout.numbers, self.layout.widths, strict=True):
            if known := find_known(self.config, name, Within):
                ranges[fold_name(name)] = known.minimum, known.maximum
            match ranges.get(fold_name(name)):
                case (int() | float() as low, int() | float() as high) if low < high:
                    limits += [(low, high)] * max(width, 1)
                case _:
                    raise DataError(
                        f"`scale = limits` needs a range of numbers for the column "
                        f"`{name}`: add `within(column = ..., minimum = ..., maximum = "
                        "...)` to `known` or `where`, or leave it out of `inputs`"
                    )
        return np.array(limits, float).reshape(-1, 2)

    def expand(self, compact: Any) -> Floats:
        """Turns compact rows into `[rows, width]`: one-hot categories or tokens."""
        if self.text:
            return self.text.tokenize(compact)
        start = self.layout.numeric_width
        if self.has_codes or not self.layout.categories:
            return np.asarray(compact)
        if self.is_hashed:
            digits = np.ascontiguousarray(compact[:, start:], "<f4").view(np.uint8)
            return np.hstack([compact[:, :start], digits], dtype=compact.dtype)
        inputs = np.zeros((len(compact), self.width), compact.dtype)
        offsets = np.cumsum([start, *map(len, self.stats.categories)])[:-1]
        for first in range(0, len(compact), EXPANDED_ROWS):
            span = slice(first, first + EXPANDED_ROWS)
            source, target = compact[span], inputs[span]
            target[:, :start] = source[:, :start]
            all_codes = source[:, start:].T.astype(np.int64)
            for codes, offset in zip(all_codes, offsets, strict=True):
                rows = np.flatnonzero(codes >= 0)
                target[rows, offset + codes[rows]] = 1
        return inputs

    def _fill_missing(self, block: RowBlock, numbers: Floats) -> None:
        """Replaces NaN with the column mean, in place, if the settings allow it."""
        is_finite = np.isfinite(numbers)
        for index in range(numbers.shape[1]) if self.unfitted else ():
            if self.layout.find_column(index) in self.unfitted:
                is_finite[:, index] |= np.isnan(numbers[:, index])
        if is_finite.all():
            return
        is_refused, bits = np.isinf(numbers), 64 if block.file.is_exact else 32
        problem = f"contains a value that is not finite in fp{bits}"
        if self.config.missing == "refuse" and not is_refused.any():
            is_refused = ~is_finite
            problem = (
                "has a missing value: set `missing = mean` or `drop`, or exclude it"
            )
        if is_refused.any():
            row, feature_index = map(int, np.argwhere(is_refused)[0])
            name = self.layout.find_column(feature_index)
            raise DataError(f"{block.locate(row)}: column `{name}` {problem}")
        # A missing value that was not refused is replaced by the mean of its column.
        # Under `missing = drop`, training has left out the rows with missing values,
        # and may have computed no means. Rows to predict can still have such values,
        # but their predictions are discarded, so any filler will do.
        means = np.array(self.stats.means or 1.0, numbers.dtype)
        np.copyto(numbers, means, where=~is_finite)


def _hash_categories(name: str, column: pa.ChunkedArray) -> Floats:
    """Returns a hash of each value and the column's name, as the bits of a float32.

    A hash is stored as a float so that it fits into one matrix with the numeric inputs.
    """
    # Arrow pads a time's fraction of a second with zeros, up to the resolution in which
    # its file stores times. The zeros are removed, so that the same time has the same
    # hash in all files.
    if may_contain(column, b":"):
        date, time = r"^(\d{4}-\d\d-\d\d)", r"( \d\d:\d\d:\d\d)(?:(\.\d*[1-9])|\.)0*"
        column = pc.replace_substring_regex(column, date + time, r"\1\2\3")
        column = pc.replace_substring_regex(column, date + " 00:00:00$", r"\1")
    hashes = hash_values(column).astype(np.int64) ^ zlib.crc32(name.encode())
    # Taking the remainder avoids the bit patterns of infinity and NaN. NumPy need not
    # preserve the bits of a NaN when it copies the matrix, which would change the hash.
    return (hashes % 0x7F800000).astype(np.int32).view(np.float32)


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class OneHotRows:
    """An input matrix that is expanded only for the rows that are read."""

    encoder: InputEncoder
    compact: Floats

    def __len__(self) -> int:
        return len(self.compact)

    def __getitem__(self, rows: Any) -> Floats:
        return self.encoder.expand(self.compact[rows])


def read_new_rows(
    encoder: InputEncoder,
    blocks: Sequence[RowBlock],
    kinds: Mapping[str, str],
    unseen: Counter[str],
    needs_categories: bool,
) -> tuple[OneHotRows, NDArray[np.bool_]]:
    """Encodes rows for inference. Categories unseen in training are encoded as zeros.

    Args:
        encoder: The preprocessing of training.
        blocks: The new rows, with their categories as they are stored.
        kinds: How training read each column, such as "numbers", or "names" for text as
            it is written. It is empty for a run that `guesses_types`.
        unseen: A counter, to which the number of unseen values in each column is added.
        needs_categories: Whether training left out the rows without a category.

    Returns:
        All rows, and a mask of those that training would have left out for a missing
        value.

    Raises:
        DataError: If an input column has invalid values.
    """
    layout, missing_values = encoder.layout, encoder.config.missing_values
    vocabularies = dict(zip(layout.categories, encoder.stats.categories, strict=True))

    def read_names(block: RowBlock, name: str) -> pa.ChunkedArray:
        """Reads a categorical column, with its values spelled as in training."""
        with block.wrap_errors(name):
            column = block.read_column(name)
            is_typed, column = not is_text(column.type), read_strings(column)
        known = {value: value for value in vocabularies[name]}
        # If the file stores this column as numbers and not as text, its 1 has no
        # spelling of its own. It then also matches a value that training knew as `1.0`.
        if is_typed:
            known = {guess_name(v) or v: v for v in known if v} | known
        is_guessed = name not in kinds
        word = HIVE_NULL if name in block.file.constants else block.file.is_csv and "NA"
        # Spark writes a missing value as `HIVE_NULL` in a directory's name, and R as
        # `NA` in a CSV file. A run that guesses types has learned these words as
        # categories, so a missing value is turned back into the word.
        if is_guessed and word in known:
            column = column.fill_null(word)
        texts = pa.chunked_array([column.unique().drop_null()])
        missing = block.file.list_missing(name, missing_values)
        names = ColumnType("names", "", missing).convert(texts).to_pylist()
        for index, text in enumerate(texts.to_pylist()):
            spellings = [names[index]]
            is_as_trained = kinds.get(name) == "names" or (
                is_typed and encoder.is_hashed
            )
            # If training did not read the column as plain text, it may know a value in
            # another spelling, such as `1` for `01`. Several spellings are then tried,
            # and the first that training knew is used.
            if not is_as_trained:
                guess = names[index] and guess_name(names[index])
                spellings = [text, names[index], f"{text} 00:00:00", guess]
                if is_guessed and not guess and encoder.config.missing == "refuse":
                    # This text, such as `NA`, looks like a missing value, which would
                    # be refused. Such a run accepts any text, so the value stays
                    # as written and counts as an unseen category.
                    spellings.append(text)
            names[index] = next(
                (known[s] for s in spellings if s in known), spellings[-1]
            )
        column = pc.take(pa.array(names, pa.string()), pc.index_in(column, texts))
        column = fold_column(encoder.config, name, column)
        column = respell_column(encoder.config, name, column)
        if encoder.is_hashed:
            return column
        is_known = pc.is_in(
            column.drop_null(), pa.array(vocabularies[name], pa.string())
        )
        unseen[name] += pc.sum(pc.invert(is_known), min_count=0).as_py()
        return column

    rows, gaps, drops = [], [], encoder.config.missing == "drop"
    for block in blocks:
        numbers = read_features(block, layout)
        columns = {name: read_names(block, name) for name in layout.categories}
        gaps.append(np.isnan(numbers).any(axis=1) & drops)
        for column in columns.values() if drops or needs_categories else ():
            gaps[-1] |= column.is_null().to_numpy()
        rows.append(encoder.encode(block, numbers, columns.__getitem__))
    return OneHotRows(encoder, np.concatenate(rows)), np.concatenate(gaps)
