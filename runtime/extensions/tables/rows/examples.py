"""Converts blocks of table rows to training examples.

This is the last stage of reading a table, after the columns have been chosen
(`ColumnLayout`) and scanned (`TableStats`). `ExampleReader` turns one block into
inputs, targets and optional weights. Small tables read every block once at startup, and
streamed tables read blocks on demand.
"""

import functools
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Loss
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.runtime.core.data.blocks import BlockChecksums
from diamond.runtime.core.data.dataset import (
    EXAMPLE_WEIGHT,
    Batch,
    Fingerprint,
    concat_batches,
    order_classes,
)
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import make_digest_key
from diamond.runtime.extensions.tables.description import get_digests
from diamond.runtime.extensions.tables.files.cells import widen_as_written
from diamond.runtime.extensions.tables.files.columns import read_numbers, read_strings
from diamond.runtime.extensions.tables.files.digests import hash_file_ends
from diamond.runtime.extensions.tables.files.reading import Reading
from diamond.runtime.extensions.tables.files.slabs import iter_slabs
from diamond.runtime.extensions.tables.files.source import RowBlock
from diamond.runtime.extensions.tables.rows.inputs import InputEncoder
from diamond.runtime.extensions.tables.rows.layout import read_features
from diamond.runtime.extensions.tables.rows.roles import RoleReader
from diamond.runtime.extensions.tables.rows.stats import (
    HeldOutSplit,
    make_held_out_mask,
    read_weights,
)
from diamond.runtime.failures import DataError


class ClassEncoding(NamedTuple):
    """The mapping from target values to class indices.

    Attributes:
        num_classes: Number of classes. None for regression and binary cross-entropy,
            whose models have a single output.
        values: Target value of each class. Empty if targets are used unchanged.
    """

    num_classes: int | None = None
    values: tuple[str, ...] | tuple[float, ...] = ()

    @property
    def yields_indices(self) -> bool:
        """Whether encoded targets are class indices rather than real numbers."""
        return self.num_classes is not None or bool(self.values)


def choose_class_encoding(
    name: str, targets: tuple[Any, ...], loss: Loss, num_rows: int
) -> ClassEncoding:
    """Chooses the class index of each target value.

    Non-negative integers are used as class indices directly. Strings, and integers that
    include negative values, are numbered in sorted order.

    Args:
        name: Name of the target column, for error messages.
        targets: Distinct target values, sorted.
        loss: Classification loss. The target value that its `ignore` argument excludes
            from the loss does not become a class.
        num_rows: Row count of the table. A target of this size or more would imply more
            classes than rows, so it is not taken as a class index.

    Raises:
        DataError: If the values are not valid classes for this loss.

    Example:
        >>> choose_class_encoding("label", ("no", "yes"), CrossEntropy(), 10)
        ClassEncoding(num_classes=2, values=('no', 'yes'))
        >>> choose_class_encoding("label", (0.0, 3.0), CrossEntropy(), 10)
        ClassEncoding(num_classes=4, values=())
    """
    ignored = loss.ignore if isinstance(loss, CrossEntropy) else None
    targets = tuple(target for target in targets if target != ignored)
    if not targets:
        raise DataError(f"the target `{name}` has no values")
    has_text = isinstance(targets[0], str)
    if isinstance(loss, BinaryCrossEntropy):
        # Values in [0, 1] are already probabilities, so they are used unchanged.
        if not has_text and 0 <= targets[0] <= targets[-1] <= 1:
            return ClassEncoding()
        if len(targets) == 2:
            return ClassEncoding(values=targets)
        raise DataError(
            f"the target `{name}` has {len(targets):,} distinct values, but "
            "`binary_cross_entropy` needs two: use `cross_entropy`"
        )
    if has_text:
        return ClassEncoding(len(targets), targets)
    if fractional := [target for target in targets if target % 1]:
        raise DataError(
            f"the target `{name}` contains {fractional[0]}, which is not a class "
            "index: use `mean_squared_error` for regression (or the model `linear`), "
            "or `target_type = names`"
        )
    if targets[0] < 0:
        return ClassEncoding(len(targets), targets)
    if targets[-1] >= num_rows:
        # The targets are too large to be class indices. A loss that the user wrote does
        # not say whether it classifies, so it is taken to be a regression.
        if isinstance(loss, PluginLoss):
            return ClassEncoding()
        raise DataError(
            f"the classes of `{name}` range up to {targets[-1]:,.0f}, but there are "
            f"only {num_rows:,} rows: use `mean_squared_error` for regression, or "
            "`target_type = names`"
        )
    return ClassEncoding(int(targets[-1]) + 1)


class ExampleReader:
    """Reads the examples of a table one block at a time.

    Attributes:
        blocks: All row blocks of the table.
        encoder: Encoder of the input columns, with the table's settings and statistics.
        class_encoding: Encoding of the target column.
        split: Selection of the held-out rows.
        fingerprint: File digests, block checksums and preprocessing state.
    """

    def __init__(
        self,
        blocks: Sequence[RowBlock],
        encoder: InputEncoder,
        split: HeldOutSplit,
        options: ReadOptions,
        reading: Reading,
        roles: RoleReader,
    ) -> None:
        self.blocks = blocks
        self.encoder = encoder
        self.split = split
        self._roles = roles
        layout, stats = encoder.layout, encoder.stats
        loss, root = options.loss, options.root
        self.dtype, self.is_exact = blocks[0].file.dtype, blocks[0].file.is_exact
        # In learning by sums, every pass reads every block. This dict has the blocks
        # that were read and checked once, each with a bit mask of its held-out rows.
        self._checked: dict[int, NDArray[np.uint8]] = {}
        self.class_encoding = ClassEncoding()
        if layout.has_classes:
            targets = tuple(target for target, _ in stats.target_counts)
            self.class_encoding = choose_class_encoding(
                layout.target,
                tuple(sorted(targets)),
                loss,
                sys.maxsize if self.is_exact else stats.num_rows,
            )
            num_classes = self.class_encoding.num_classes
            if encoder.text and layout.has_text_target and num_classes:
                names = order_classes(sorted(targets), encoder.text.head_labels)
                self.class_encoding = ClassEncoding(len(names), tuple(names))
            # For gradient descent, the targets 0 and 3 give four classes, of which two
            # have no rows. Learning by sums numbers only the classes that occur. It
            # could not fit a class without rows, whose score would have to fall without
            # end to reach a probability of 0.
            if self.is_exact:
                self.class_encoding = ClassEncoding(len(targets), targets)
        self._ignored = loss.ignore if isinstance(loss, CrossEntropy) else None

        # A large text file is cached in several parts, each of which counts its blocks
        # from 0. Checksums are kept for each original file, so the blocks are numbered
        # again across its parts.
        blocks_per_file = Counter[Path]()
        self._index_in_file = []
        for block in blocks:
            self._index_in_file.append(blocks_per_file[block.file.path])
            blocks_per_file[block.file.path] += 1
        self._checksums = {
            path: BlockChecksums(path, num_blocks)
            for path, num_blocks in blocks_per_file.items()
        }
        is_guessed = blocks[0].file.rules.guesses_types
        saved = {key: x for key, x in reading._asdict().items() if x is not False}
        self.fingerprint = Fingerprint(
            hash_file_ends(blocks, root) | get_digests(encoder.config),
            files={make_digest_key(p, root): x for p, x in self._checksums.items()},
            # A run saves this dict for inference, so its keys must not change.
            preprocessing={
                "layout": layout,
                "survey": stats._replace(target_counts=()),
                "classes": self.class_encoding.values,
                **({} if is_guessed else {"reading": saved}),
            },
        )

    def make_empty_batch(self) -> Batch:
        """Returns a batch of zero rows, with the shapes and dtypes of training."""
        dtype = np.int32 if self.encoder.text else self.dtype
        batch: Batch = {
            "x": np.empty((0, self.encoder.width), dtype),
            "y": np.empty(
                0, np.int32 if self.class_encoding.yields_indices else self.dtype
            ),
        }
        if self.encoder.config.weight:
            batch[EXAMPLE_WEIGHT] = np.empty(0, self.dtype)
        return batch | self._roles.make_empty_batch()

    def count_classes(self, target_counts: Iterable[tuple[Any, int]]) -> dict[int, int]:
        """Converts `(target value, count)` pairs to a count per class index.

        Returns an empty dict if the targets are probabilities rather than classes.
        """
        are_binary = dict(self.encoder.stats.target_counts).keys() <= {0, 1}
        if not (self.class_encoding.yields_indices or are_binary):
            return {}
        indices = {
            value: index for index, value in enumerate(self.class_encoding.values)
        }
        return {
            indices[target] if indices else int(target): count
            for target, count in target_counts
            if count and target != self._ignored
        }

    def read(self, block_index: int) -> tuple[Batch, NDArray[np.bool_]]:
        """Reads and encodes one block.

        The inputs `x` are *compact*: each category is still one index, which
        `InputEncoder.expand` later turns into one-hot columns.

        Returns:
            The examples (`x` in compact rows, and `y` and optional weights of
            shape `[rows]`) and a boolean mask of the held-out rows.

        Raises:
            DataError: If the block is unreadable, has changed or has invalid values.
        """
        batches, masks = zip(*self.iter_slabs(block_index), strict=True)
        if len(batches) == 1:
            return batches[0], masks[0]
        return concat_batches(batches), np.concatenate(masks)

    def iter_slabs(self, block_index: int) -> Iterator[tuple[Batch, NDArray[np.bool_]]]:
        """Yields the result of `read` in slabs.

        In learning by sums, a large block is split into slabs that fit the processor's
        cache. Otherwise the block is one slab.
        """
        config, layout, stats, _, text, _ = self.encoder
        block = self.blocks[block_index]
        # The first pass over a block computes its checksum and held-out rows, and
        # checks that its numbers are finite. Later passes skip that work. That is safe
        # because reading a block fails if its file has changed.
        if is_checked := block_index in self._checked:
            bits = self._checked[block_index]
            is_held_out = np.unpackbits(bits, count=block.num_rows).view(bool)
        else:
            is_held_out = make_held_out_mask(block_index, block, config, self.split)
        columns = [*layout.names, *self._roles.names, *filter(None, [config.weight])]
        checksums = self._checksums[block.file.path]
        check = functools.partial(checksums.check, self._index_in_file[block_index])
        bit_sums = np.zeros(layout.numeric_width + 1, np.uint64)
        for slab, rows in iter_slabs(block, columns, len(bit_sums)):
            numbers, targets = read_features(slab, layout), self._read_targets(slab)
            # A block's checksum reveals whether its data changes during the run. It
            # covers the raw values. Imputed and scaled values depend on the means of
            # the whole table, so a change in one block would alter the checksums of
            # all.
            if not self.is_exact:
                # They are rounded alike under any `scale`, which may thus change.
                rounded = numbers.astype(self.dtype, copy=False)
                raw = b"\0".join(text.read(slab)) if text else rounded.data
                check(raw, targets.data)
            elif not is_checked:
                # The values' bits are added up as integers, and only those sums are
                # checksummed, since a CRC of all values would take as long as decoding
                # the block.
                bit_sums[:-1] += numbers.view(np.uint64).sum(axis=0)
                bit_sums[-1:] += targets.view(f"u{targets.itemsize}").sum()
            is_finite = is_checked and config.missing != "mean"
            inputs = self.encoder.encode(slab, numbers, is_finite=is_finite)
            batch: Batch = {"x": inputs, "y": targets}
            batch |= self._roles.read(slab, block_index, rows)
            if config.weight:
                weights = read_weights(slab, config.weight)
                # The rows' weights are scaled to a mean of 1 over the training set. A
                # batch's total weight is then its number of rows on average, so the
                # loss can divide by that number and need not add up the weights.
                mean_weight = stats.total_weight / stats.num_train
                batch[EXAMPLE_WEIGHT] = weights / self.dtype(mean_weight)
            yield batch, is_held_out[rows]
        if self.is_exact and not is_checked:
            check(bit_sums.data)
            self._checked[block_index] = np.packbits(is_held_out)

    def _read_targets(self, block: RowBlock) -> NDArray[Any]:
        """Returns a block's class indices or numbers, or zeros without a target."""
        name, values = self.encoder.layout.target, self.class_encoding.values
        if not name:
            return np.zeros(block.num_rows, self.dtype)
        column = block.read_column(name)
        if column.null_count:
            row = pc.index(column.is_null(), True).as_py()
            raise DataError(
                f"{block.locate(row)}: target `{name}` has missing values: fill them "
                "in, or set `missing = drop`"
            )
        # A survival curve has a grid of times, on which a time of 0.3 must lie exactly.
        if self._roles.amount == "time" and not block.file.rules.misreads_cells:
            column = widen_as_written(column)
        with block.wrap_errors(name):
            if self.encoder.layout.has_text_target:
                codes = pc.index_in(read_strings(column), value_set=pa.array(values))
                return np.asarray(codes.to_numpy(), np.int32)
            # Two classes may differ only in digits that float32 lacks.
            numbers = read_numbers(column, np.float64 if values else self.dtype)
        if not np.isfinite(numbers).all():
            row = int(np.argmin(np.isfinite(numbers)))
            raise DataError(f"{block.locate(row)}: target `{name}` is not finite")
        self._roles.check_targets(block, name, numbers)
        if values and values != tuple(range(len(values))):
            order = np.argsort(values)
            ranks = np.searchsorted(np.array(values), numbers, sorter=order)
            classes = order.take(ranks, mode="clip")
            # A target that equals the loss's `ignore` value stays as it is, so that the
            # loss still recognizes and skips it.
            return np.where(numbers == self._ignored, numbers, classes).astype(np.int32)
        dtype = np.int32 if self.class_encoding.num_classes else self.dtype
        return numbers.astype(dtype, copy=False)
