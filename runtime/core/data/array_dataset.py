"""Defines a dataset backed by arrays, and a per-process view of any dataset.

Most readers (digits, NumPy files, images, small tables) produce an `ArrayDataset`. In a
multi-process run, the dataset is wrapped in a `LocalDataset` so that each process reads
only the rows that feed its devices. Both implement the `Dataset` protocol.
"""

import abc
import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.batches import cast_exactly
from diamond.dsl.vocabulary.data import Arrays, Table
from diamond.runtime.core.data.blocks import Array, BlockRows
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    Dataset,
    Fingerprint,
    check_batch_size,
    make_batch_shapes,
)
from diamond.runtime.core.data.sampling import (
    Integers,
    PermutationFn,
    make_permutation,
    sample_indices,
)
from diamond.runtime.failures import DataError


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class ArrayDataset:
    """Serves rows of named arrays, reshuffled every epoch.

    Attributes:
        arrays: Arrays of shape `[rows, ...]`, in memory or lazily read from disk.
        train_rows: Row indices of the training set.
        held_out_rows: Row indices of the evaluation set.
        batch_size: Number of examples per step. It is 0 for a client without any.
        seed: Shuffling seed.
        num_classes: Number of classes, or None if the targets are not classes.
        fingerprint: Digests that identify the data in checkpoints.
        dtypes: Types to cast arrays to as they are read. The default is int32 or
            float32.
        separator: For windows of text, the token that ends a document. See
            `TextDataset`.
        row_offset: Moves all batches on in the sequence of epochs. See `Place`.
        lone_class: The error for a new private run if a single example decides the
            number of classes, and otherwise None.

    Raises:
        DataError: If `batch_size` exceeds the size of the training set.
    """

    arrays: Mapping[str, Array | BlockRows]
    train_rows: Integers
    held_out_rows: Integers
    batch_size: int
    seed: int
    num_classes: int | None
    fingerprint: Fingerprint
    dtypes: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    separator: int | None = dataclasses.field(default=None, kw_only=True)
    row_offset: int = dataclasses.field(default=0, kw_only=True)
    lone_class: str | None = dataclasses.field(default=None, kw_only=True)
    # Each dataset has its own cache, so that datasets do not evict each other's
    # permutations. Two entries suffice, because a batch spans at most two epochs.
    _permute: PermutationFn = dataclasses.field(
        init=False, default_factory=lambda: functools.lru_cache(2)(make_permutation)
    )

    def __post_init__(self) -> None:
        note = f" ({len(self.held_out_rows):,} are held out)"
        check_batch_size(self.batch_size, self.num_examples, note)

    @property
    def num_examples(self) -> int:
        """The number of examples to train on."""
        return len(self.train_rows)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the slice `rows` of the batch for a zero-based step."""
        return self._read(self.find_rows(step, rows))

    def read_to_train(self, rows: Integers, draw: Callable[..., Any]) -> Batch:
        """Reads the given rows for a training step.

        A subclass that augments its examples takes its random bits from `draw(*shape)`.
        """
        return self._read(rows)

    def find_rows(self, step: int, rows: slice = ALL_ROWS) -> Integers:
        """Returns the row indices of the examples that `batch_at` returns."""
        indices = sample_indices(
            self.seed,
            self.num_examples,
            step * self.batch_size + self.row_offset,
            self.batch_size,
            self._permute,
        )
        # The indices are sliced rather than the batch, so that other rows are never
        # read.
        return self.train_rows[indices[rows]]

    def held_out(self) -> Batch:
        """Returns all held-out examples."""
        return self._read(self.held_out_rows)

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a batch."""
        return make_batch_shapes(self._read(self.train_rows[:1]), self.batch_size)

    def unpack(self, count: int) -> ArrayDataset:
        """Returns the data with one example in each row, as a policy counts them.

        Only a subclass that packs several examples into a row has anything to do.
        """
        return self

    def _read(self, rows: Integers) -> Batch:
        return {
            key: cast_array(array[rows], f"`{key}`", self.dtypes.get(key))
            for key, array in self.arrays.items()
        }


def get_32_bit_type(dtype: Any) -> np.dtype[Any]:
    """Returns int32 for integers and booleans, and float32 for anything else."""
    return np.dtype(np.int32 if dtype.kind in "iub" else np.float32)


def keeps_fp64(config: object, precision: str) -> bool:
    """Returns whether the batches of the data `config` may have 64-bit floats."""
    is_read = isinstance(config, Arrays | Table) and config.read_as != "fp32"
    return is_read and precision == "fp64"


def cast_array(array: Array, name: str, dtype: Any = None) -> Array:
    """Casts to `dtype`, or by default to `get_32_bit_type`.

    Raises:
        DataError: If the type cannot hold a value. The message begins with `name`.
    """
    if dtype is None:
        dtype = get_32_bit_type(array.dtype)
    try:
        result: Array = cast_exactly(array, dtype, name)
    except ValueError as error:
        raise DataError(str(error)) from error
    return result


@dataclasses.dataclass(frozen=True, slots=True)
class LocalDataset:
    """A view of a dataset whose batches hold only this process's rows.

    Attributes:
        dataset: The underlying global dataset.
        rows: Slice of each global batch that this process reads.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.runtime.core.data.readers.digits import open_digits
        >>> local = LocalDataset(open_digits(Digits(batch=8), seed=0), slice(4, 8))
        >>> len(local.batch_at(0)["y"]), local.example_shapes()["y"].shape
        (4, (8,))
    """

    dataset: Dataset
    rows: slice

    @property
    def num_classes(self) -> int | None:
        """Number of classes in the underlying dataset."""
        return self.dataset.num_classes

    @property
    def num_examples(self) -> int | None:
        """Number of examples per epoch, over all processes."""
        return self.dataset.num_examples

    @property
    def fingerprint(self) -> Fingerprint:
        """Fingerprint of the underlying dataset."""
        return self.dataset.fingerprint

    def batch_at(self, step: int, rows: slice | None = None) -> Batch:
        """Returns `rows` of the global batch, by default this process's rows."""
        return self.dataset.batch_at(step, self.rows if rows is None else rows)

    def held_out(self) -> Batch:
        """Returns all held-out examples, which are not sliced by process."""
        return self.dataset.held_out()

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of the global batch, not the local slice."""
        return self.dataset.example_shapes()


class RationedBatches(abc.ABC):
    """A dataset whose batches use up a budget, as under differential privacy.

    Reading a step's batch a second time is charged again. A training loop therefore
    gives back the batches that it has read ahead and not used, and takes care that few
    steps are repeated after a stop.
    """

    @abc.abstractmethod
    def put_back(self, count: int) -> None:
        """Stops counting the last `count` batches, which the caller discards unused."""


def find_rationed(data: Dataset) -> RationedBatches | None:
    """Returns the rationed batches behind a run's data, or None if it has none."""
    whole = data.dataset if isinstance(data, LocalDataset) else data
    return whole if isinstance(whole, RationedBatches) else None


def explain_lone_class(subject: str, advice: str) -> str:
    """Returns a `lone_class`, which names no value since a log may keep it."""
    return (
        f"a single example has {subject}, so the size of the model would show that "
        f"example, which `privacy` cannot hide: {advice}"
    )
