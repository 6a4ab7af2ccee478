"""The inputs that a model gets of the rows of a table: scaled, filled and one-hot."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.table.columns import Floats, list_columns, read_texts
from diamond.runtime.data.table.layout import Layout
from diamond.runtime.data.table.source import Block
from diamond.runtime.data.table.survey import Survey
from diamond.runtime.failures import DataError


class Inputs(NamedTuple):
    """How rows become inputs, in training and for predictions.

    Attributes:
        term: The settings of the table.
        layout: The columns that are used.
        survey: What the rows of the training have in common.
    """

    term: Table
    layout: Layout
    survey: Survey

    @property
    def width(self) -> int:
        """The number of inputs."""
        return self.layout.num_numbers + sum(map(len, self.survey.categories))

    def make(self, block: Block, numbers: Floats) -> Floats:
        """Returns the inputs of a block as `[rows, width]`.

        Args:
            block: The rows.
            numbers: Their columns of numbers, which are changed.

        Raises:
            DataError: If a value is missing that may not be.
        """
        self._fill_missing(block, numbers)
        if self.term.scale == "standard":
            deviations = self.survey.deviations  # 0 where a column is constant
            numbers -= np.array(self.survey.means, np.float32)
            numbers /= np.where(deviations > 0, deviations, 1).astype(np.float32)
        categories = self._read_categories(block)
        # Without any, it would copy all.
        return np.concatenate([numbers, *categories], axis=1) if categories else numbers

    def _fill_missing(self, block: Block, numbers: Floats) -> None:
        is_finite = np.isfinite(numbers)
        if is_finite.all():
            return
        row, column = np.argwhere(~is_finite)[0]
        name = self.layout.find_name(column)
        if np.isinf(numbers).any():
            raise DataError(
                f"{block.file.path}: column `{name}` holds a number that is not finite "
                "in fp32"
            )
        if self.term.missing == "refuse":
            raise DataError(
                f"{block.file.path}: column `{name}` misses a number in row {row:,} of "
                f"block {block.place:,}: set `missing = mean`, or leave the column out"
            )
        means = np.array(self.survey.means, np.float32)
        np.copyto(numbers, means, where=~is_finite)

    def _read_categories(self, block: Block) -> list[Floats]:
        """Returns a one-hot matrix for each column; a missing value has only zeros."""
        matrices = []
        for name, values in zip(
            self.layout.categories, self.survey.categories, strict=True
        ):
            column = block.read([name])[name]
            if column.null_count and self.term.missing == "refuse":
                raise DataError(
                    f"{block.file.path}: column `{name}` misses a category: set "
                    "`missing = mean`, or leave the column out"
                )
            codes = pc.index_in(read_texts(column), value_set=pa.array(values))
            codes = codes.fill_null(-1).to_numpy()
            matrices.append((codes[:, None] == np.arange(len(values))).astype("f4"))
        return matrices


def read_new_rows(inputs: Inputs, blocks: Sequence[Block]) -> Floats:
    """Returns the inputs of rows that are not those of the training.

    They need no target. Categories that the training has not seen have only zeros.

    Raises:
        DataError: If a column is missing, or lacks a value.
    """
    kinds = list_columns(blocks)
    for name in (*inputs.layout.numbers, *inputs.layout.categories):
        if name not in kinds:
            advice = did_you_mean(name, kinds)
            raise DataError(
                f"{blocks[0].file.path} has no column `{name}`, which the model was "
                "trained on" + (f": {advice}" if advice else "")
            )
    read = inputs.layout.read_numbers
    return np.concatenate([inputs.make(block, read(block)) for block in blocks])
