"""Encodes table rows as a model's input matrix.

Numeric columns are optionally mean-imputed and standardized, and categorical columns
are one-hot encoded. Training and inference share this code, and both use the statistics
that were computed for training, so new rows are encoded identically.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.table.columns import Floats, list_columns, read_strings
from diamond.runtime.data.table.layout import ColumnLayout
from diamond.runtime.data.table.source import RowBlock
from diamond.runtime.data.table.stats import TableStats
from diamond.runtime.failures import DataError


class InputEncoder(NamedTuple):
    """The preprocessing of a table's input columns.

    Attributes:
        config: Table settings, of which `scale` and `missing` are used here.
        layout: Names and widths of the input columns.
        stats: Means, variances and category values of the training table.
    """

    config: Table
    layout: ColumnLayout
    stats: TableStats

    @property
    def width(self) -> int:
        """Number of input features after one-hot encoding."""
        return self.layout.numeric_width + sum(map(len, self.stats.categories))

    def encode(self, block: RowBlock, numbers: Floats) -> Floats:
        """Returns `float32[rows, width]`: numeric features, then one-hot features.

        Args:
            block: Rows to encode. Their categorical columns are read here.
            numbers: Result of `layout.read_numbers(block)`. Modified in place.

        Raises:
            DataError: If a value is infinite, or is missing under `missing = refuse`.
        """
        self._fill_missing(block, numbers)
        if self.config.scale == "standard":
            stddevs = self.stats.stddevs  # 0 for a constant column
            numbers -= np.array(self.stats.means, np.float32)
            numbers /= np.where(stddevs > 0, stddevs, 1).astype(np.float32)
        matrices = [numbers]
        vocabularies = zip(self.layout.categories, self.stats.categories, strict=True)
        for name, values in vocabularies:
            column = block.read_column(name)
            if column.null_count and self.config.missing == "refuse":
                raise DataError(
                    f"{block.file.path}: column `{name}` has a missing category: set "
                    "`missing = mean`, or exclude the column"
                )
            codes = pc.index_in(read_strings(column), value_set=pa.array(values))
            # Missing and unseen values get the code -1, and hence a row of zeros.
            codes = codes.fill_null(-1).to_numpy()
            one_hot = codes[:, None] == np.arange(len(values))
            matrices.append(one_hot.astype(np.float32))
        # Avoid copying the matrix if there is nothing to append.
        return np.concatenate(matrices, axis=1) if self.layout.categories else numbers

    def _fill_missing(self, block: RowBlock, numbers: Floats) -> None:
        """Replaces NaN with the column mean, in place, if the settings allow it."""
        is_finite = np.isfinite(numbers)
        if is_finite.all():
            return
        if np.isinf(numbers).any():
            _, feature_index = np.argwhere(np.isinf(numbers))[0]
            name = self.layout.find_column(feature_index)
            raise DataError(
                f"{block.file.path}: column `{name}` contains a value that is not "
                "finite in fp32"
            )
        if self.config.missing == "refuse":
            row, feature_index = np.argwhere(~is_finite)[0]
            name = self.layout.find_column(feature_index)
            raise DataError(
                f"{block.file.path}: column `{name}` has a missing value in row "
                f"{row:,} of block {block.position:,}: set `missing = mean`, or "
                "exclude the column"
            )
        means = np.array(self.stats.means, np.float32)
        np.copyto(numbers, means, where=~is_finite)


def read_new_rows(encoder: InputEncoder, blocks: Sequence[RowBlock]) -> Floats:
    """Encodes rows for inference, as `float32[rows, encoder.width]`.

    No target column is required. Categories unseen in training are encoded as zeros.

    Raises:
        DataError: If an input column is absent or has invalid values.
    """
    columns = list_columns(blocks)
    for name in (*encoder.layout.numbers, *encoder.layout.categories):
        if name not in columns:
            suggestion = did_you_mean(name, columns)
            raise DataError(
                f"{blocks[0].file.path} has no column `{name}`, which the model was "
                "trained on" + (f": {suggestion}" if suggestion else "")
            )
    return np.concatenate(
        [encoder.encode(block, encoder.layout.read_numbers(block)) for block in blocks]
    )
