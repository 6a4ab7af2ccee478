"""Blocks of a table as examples: a matrix of inputs, and their targets."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Loss
from diamond.runtime.data.blocks import BlockChecksums
from diamond.runtime.data.dataset import WEIGHT, Batch, Fingerprint
from diamond.runtime.data.paths import name_contents
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.table.columns import read_numbers, read_texts
from diamond.runtime.data.table.inputs import Inputs
from diamond.runtime.data.table.layout import Layout, explain_column
from diamond.runtime.data.table.source import Block, digest_ends
from diamond.runtime.data.table.survey import (
    Split,
    Survey,
    find_held_out,
    read_weights,
)
from diamond.runtime.failures import DataError


class Classes(NamedTuple):
    """How targets become classes.

    Attributes:
        num_classes: The number of classes; None where the targets are numbers.
        values: The target of each class, where classes are not the targets themselves.
    """

    num_classes: int | None = None
    values: tuple[str, ...] | tuple[float, ...] = ()


def number_classes(
    name: str, targets: tuple[Any, ...], loss: Loss, num_rows: int
) -> Classes:
    """Decides which class each target is.

    Whole numbers from 0 on are classes as they stand. Text and negative numbers are
    numbered in their order.

    Args:
        name: The column, for messages.
        targets: The different targets, sorted.
        loss: The loss, whose ignored targets are no class.
        num_rows: The rows of the table.

    Raises:
        DataError: If the targets are no classes.

    Example:
        >>> number_classes("label", ("no", "yes"), CrossEntropy(), 10)
        Classes(num_classes=2, values=('no', 'yes'))
        >>> number_classes("label", (0.0, 3.0), CrossEntropy(), 10)
        Classes(num_classes=4, values=())
    """
    ignored = loss.ignore if isinstance(loss, CrossEntropy) else None
    targets = tuple(target for target in targets if target != ignored)
    if not targets:
        raise DataError(f"the target `{name}` has no values")
    has_text = isinstance(targets[0], str)
    if isinstance(loss, BinaryCrossEntropy):
        if not has_text and 0 <= targets[0] <= targets[-1] <= 1:
            return Classes()
        if len(targets) == 2:
            return Classes(values=targets)
        raise DataError(
            f"the target `{name}` has {len(targets):,} different values, but "
            "`binary_cross_entropy` needs two: use `cross_entropy`"
        )
    if has_text:
        return Classes(len(targets), targets)
    if any(target % 1 for target in targets):
        raise DataError(
            f"the target `{name}` holds {next(t for t in targets if t % 1)}, which is "
            "no class: use `mean_squared_error` for numbers"
        )
    if targets[0] < 0:
        return Classes(len(targets), targets)
    if targets[-1] >= num_rows:
        raise DataError(
            f"the classes of `{name}` run up to {targets[-1]:,.0f}, for {num_rows:,} "
            "rows: use `mean_squared_error` if they are numbers"
        )
    return Classes(int(targets[-1]) + 1)


class Examples:
    """The examples of a table, read block by block.

    Attributes:
        blocks: The blocks.
        inputs: How rows become inputs.
        classes: How targets become classes.
        num_held_out: The number of rows held out of each block.
        fingerprint: What identifies the files.
    """

    def __init__(
        self,
        blocks: Sequence[Block],
        term: Table,
        loss: Loss,
        layout: Layout,
        split: Split,
        survey: Survey,
        root: Path,
    ) -> None:
        self.blocks = blocks
        self.num_held_out = split.counts
        self.inputs = Inputs(term, layout, survey)
        self._survey = survey
        self._term, self._layout, self._split = term, layout, split
        self.classes = Classes()
        if layout.has_classes:
            targets = tuple(target for target, _ in survey.targets)
            self.classes = number_classes(term.target, targets, loss, survey.num_rows)
        self._ignored = loss.ignore if isinstance(loss, CrossEntropy) else None
        counts: dict[Path, int] = {}
        self._places = []
        for block in blocks:
            place = counts.get(block.file.path, 0)
            self._places.append(place)
            counts[block.file.path] = place + 1
        self._checksums = {
            path: _RowChecksums(path, count) for path, count in counts.items()
        }
        self.fingerprint = Fingerprint(
            {name_contents(path, root): digest_ends(path) for path in counts},
            files={name_contents(p, root): c for p, c in self._checksums.items()},
            preprocessing={
                "layout": layout,
                "survey": survey._replace(targets=()),
                "classes": self.classes.values,
            },
        )

    @property
    def has_weights(self) -> bool:
        """Whether examples have weights."""
        return self._term.weight is not None

    def count_classes(self, targets: Iterable[tuple[Any, int]]) -> dict[int, int]:
        """Returns the examples of each class, given those with each target."""
        are_binary = all(target in (0, 1) for target, _ in self._survey.targets)
        if not (self.classes.num_classes or self.classes.values or are_binary):
            return {}
        places = {value: place for place, value in enumerate(self.classes.values)}
        return {
            places[target] if places else int(target): count
            for target, count in targets
            if count and target != self._ignored
        }

    def read(self, index: int) -> tuple[Batch, Integers, Integers]:
        """Returns a block's examples, and the rows to train on and those held out.

        Raises:
            DataError: If it cannot be read, has changed, or lacks a number.
        """
        block = self.blocks[index]
        numbers = self._layout.read_numbers(block)
        targets = self._read_targets(block)
        # Of what was read, before `missing` and `scale` change it by what other rows
        # hold.
        checksums = self._checksums[block.file.path]
        checksums.check(self._places[index], numbers.data, targets.data)
        inputs = self.inputs.make(block, numbers)
        is_held_out = find_held_out(index, block, self._term, self._split)
        rows = np.flatnonzero(~is_held_out), np.flatnonzero(is_held_out)
        batch: Batch = {"x": inputs, "y": targets}
        if self._term.weight:
            weights = read_weights(block, self._term.weight)
            batch[WEIGHT] = weights / np.float32(self._survey.mean_weight)
        return batch, *rows

    def _read_targets(self, block: Block) -> NDArray[Any]:
        name, values = self._layout.target, self.classes.values
        column = block.read([name])[name]
        if column.null_count:
            raise DataError(f"{block.file.path}: the target `{name}` misses values")
        with explain_column(block, name):
            if self._layout.has_text_target:
                codes = pc.index_in(read_texts(column), value_set=pa.array(values))
                return np.asarray(codes.to_numpy(), np.int32)
            numbers = read_numbers(column)
        if not np.isfinite(numbers).all():
            raise DataError(f"{block.file.path}: the target `{name}` is not finite")
        if values:
            classes = np.searchsorted(np.array(values, np.float32), numbers)
            return np.where(numbers == self._ignored, numbers, classes).astype(np.int32)
        return numbers.astype(np.int32) if self.classes.num_classes else numbers


class _RowChecksums(BlockChecksums):
    def place(self, block: int) -> str:
        return f"block {block:,} of its rows"
