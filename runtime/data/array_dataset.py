"""Datasets whose examples are rows of arrays, and the share that one process reads."""

import dataclasses
from collections.abc import Mapping

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.runtime.data.blocks import BlockRows
from diamond.runtime.data.dataset import ALL_ROWS, Batch, Dataset, Fingerprint
from diamond.runtime.data.sampling import (
    Integers,
    Shuffle,
    remember_orders,
    sample_indices,
)
from diamond.runtime.failures import DataError

Array = NDArray[np.generic]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class ArrayDataset:
    """Arrays by name, with a row for each example, in shuffled epochs.

    Attributes:
        arrays: Each `[rows, ...]`; rows of a large file are read when they are needed.
        train_rows: Indices of the rows to train on.
        held_out_rows: Indices of the rows held out.
        batch: Examples a step.
        seed: Seed of the order.
        classes: The number of classes; None where targets are real numbers.
        fingerprint: What identifies the data.
        order: `shuffle`, which remembers the orders of the last epochs.

    Raises:
        DataError: If a batch takes more examples than there are to train on.
    """

    arrays: Mapping[str, Array | BlockRows]
    train_rows: Integers
    held_out_rows: Integers
    batch: int
    seed: int
    classes: int | None
    fingerprint: Fingerprint
    order: Shuffle = dataclasses.field(default_factory=lambda: remember_orders(2))

    def __post_init__(self) -> None:
        if self.batch > len(self.train_rows):
            raise DataError(
                f"`batch = {self.batch}` takes more than the {len(self.train_rows):,} "
                f"examples to train on ({len(self.held_out_rows):,} are held out): "
                "make the batch smaller"
            )

    @property
    def num_examples(self) -> int:
        """The number of examples to train on."""
        return len(self.train_rows)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the batch of a step, counted from 0, or some rows of it."""
        size, start = len(self.train_rows), step * self.batch
        indices = sample_indices(self.seed, size, start, self.batch, self.order)
        return self._read(self.train_rows[indices[rows]])

    def held_out(self) -> Batch:
        """Returns all held-out examples."""
        return self._read(self.held_out_rows)

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
        first = self._read(self.train_rows[:1])
        return {
            name: jax.ShapeDtypeStruct((self.batch, *array.shape[1:]), array.dtype)
            for name, array in first.items()
        }

    def _read(self, rows: Integers) -> Batch:
        return {name: _to_32_bits(array[rows]) for name, array in self.arrays.items()}


def _to_32_bits(array: Array) -> Array:
    """Casts to int32 or float32, as `jax.jit` would do to 64-bit numbers anyway."""
    return array.astype(np.int32 if array.dtype.kind in "iub" else np.float32)


@dataclasses.dataclass(frozen=True, slots=True)
class LocalDataset:
    """A dataset of which one of several processes reads some rows of each batch.

    Attributes:
        whole: The dataset.
        rows: The rows of a batch that this process reads.

    Example:
        >>> from pathlib import Path
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.runtime.data import open_data
        >>> local = LocalDataset(open_data(Digits(batch=8), Path(".")), slice(4, 8))
        >>> len(local.batch_at(0)["y"]), local.example_shapes()["y"].shape
        (4, (8,))
    """

    whole: Dataset
    rows: slice

    @property
    def classes(self) -> int | None:
        """See `Dataset`."""
        return self.whole.classes

    @property
    def num_examples(self) -> int | None:
        """See `Dataset`."""
        return self.whole.num_examples

    @property
    def fingerprint(self) -> Fingerprint:
        """See `Dataset`."""
        return self.whole.fingerprint

    def batch_at(self, step: int, rows: slice | None = None) -> Batch:
        """Returns this process's rows of the batch of a step, or other ones."""
        return self.whole.batch_at(step, self.rows if rows is None else rows)

    def held_out(self) -> Batch:
        """Returns all held-out examples: each process has them."""
        return self.whole.held_out()

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a whole batch."""
        return self.whole.example_shapes()
