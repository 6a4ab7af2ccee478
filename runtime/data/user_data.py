"""Wraps in-memory arrays or a `step -> batch` function as a `Dataset`.

This implements `diamond.dataset`, for Python programs that pass their data directly to
`diamond.run`. The data is hashed so that a run cannot be resumed on different data. For
a function, only the batch of step 0 is hashed.
"""

import dataclasses
import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.dtypes import canonicalize_dtype, result_type
from numpy.typing import ArrayLike

from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    CONTENTS_KEY,
    Batch,
    Dataset,
    Fingerprint,
    select_rows,
)
from diamond.runtime.data.sampling import split_held_out
from diamond.runtime.failures import DataError

Arrays = Mapping[str, ArrayLike]


def dataset(
    source: Arrays | Callable[[int], Arrays],
    *,
    batch: int | None = None,
    held_out: float | Arrays = 0.0,
    seed: int = 0,
    classes: int | None = None,
) -> Dataset:
    """Creates a dataset for `diamond.run` from arrays or from a function.

    Args:
        source: Either named arrays with one row per example, which are reshuffled every
            epoch, or a function `step -> batch` that returns such arrays. The function
            must be deterministic, so that a resumed run sees the same data. It is
            called from a background thread, a few steps ahead.
        batch: Global batch size. Required for arrays and not allowed for a function.
        held_out: Named arrays to evaluate on or, if `source` is arrays, the fraction of
            its rows to set aside for evaluation.
        seed: Shuffling seed for arrays.
        classes: Number of classes in `y`, or vocabulary size, for built-in models. It
            is inferred from arrays if `y` is a vector of non-negative integers.

    Raises:
        ValueError: If an array is scalar or empty, the arrays differ in length, or an
            argument does not apply to this kind of source.
        DataError: If `batch` exceeds the size of the training set.

    Example:
        >>> import diamond
        >>> table = {"x": np.ones((8, 2)), "y": np.arange(8)}
        >>> diamond.dataset(table, batch=4).batch_at(0)["x"].shape
        (4, 2)
        >>> data = diamond.dataset(lambda step: {"x": np.full((4, 2), step)})
        >>> data.batch_at(3)["x"][0].tolist()
        [3, 3]
    """
    fraction = 0.0 if isinstance(held_out, Mapping) else held_out
    if callable(source):
        if batch is not None or fraction:
            raise ValueError(
                "a function source determines the batch size and cannot be split: omit "
                "`batch`, and pass `held_out` as arrays"
            )
        first_batch = _to_batch(source(0))
        held_out_batch = _to_held_out_batch(held_out, first_batch)
        fingerprint = _make_fingerprint(first_batch, settings={})
        return FunctionDataset(
            source, first_batch, held_out_batch, fingerprint, num_classes=classes
        )

    if batch is None:
        raise ValueError("arrays need `batch`, the number of examples per step")
    arrays = _to_batch(source)
    # These settings determine the batches, so they must also match on resume.
    settings = {"data.batch": batch, "data.held_out": fraction, "data.seed": seed}
    fingerprint = _make_fingerprint(arrays, settings)
    num_classes = classes or _count_classes(arrays)
    num_rows = len(next(iter(arrays.values())))
    train_rows, held_out_rows = split_held_out(num_rows, fraction)
    data = ArrayDataset(
        arrays, train_rows, held_out_rows, batch, seed, num_classes, fingerprint
    )
    if fraction or not held_out:
        return data
    # An `ArrayDataset` cannot take separate held-out arrays, so it is wrapped.
    held_out_batch = _to_held_out_batch(held_out, arrays)
    return FunctionDataset(
        data.batch_at,
        data.batch_at(0),
        held_out_batch,
        fingerprint,
        num_rows,
        num_classes,
    )


def _to_held_out_batch(held_out: float | Arrays, train_batch: Batch) -> Batch:
    """Validates held-out arrays. Without any, returns a batch of zero rows."""
    if not isinstance(held_out, Mapping):
        return select_rows(train_batch, slice(0))
    if set(held_out) != set(train_batch):
        raise ValueError(
            f"`held_out` has keys {sorted(held_out)}, expected {sorted(train_batch)}"
        )
    return _to_batch(held_out)


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class FunctionDataset:
    """A dataset whose batches come from a function of the step.

    Attributes:
        batch_fn: Pure function `step -> batch`.
        first_batch: Batch of step 0. All batches must match its shapes and dtypes.
        held_out_batch: Evaluation arrays, which may have zero rows.
        fingerprint: Digests that identify the data in checkpoints.
        num_examples: Examples per epoch, or None if there are no epochs.
        num_classes: Number of classes, or None if unknown.
    """

    batch_fn: Callable[[int], Arrays]
    first_batch: Batch
    held_out_batch: Batch
    fingerprint: Fingerprint
    num_examples: int | None = None
    num_classes: int | None = None

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the slice `rows` of the batch for a zero-based step.

        Raises:
            DataError: If the shapes or dtypes differ from step 0.
        """
        batch = _to_batch(self.batch_fn(step))
        shapes, expected = _format_shapes(batch), _format_shapes(self.first_batch)
        if shapes != expected:
            raise DataError(
                f"the batch of step {step} has {shapes}, but step 0 had {expected}"
            )
        return select_rows(batch, rows)

    def held_out(self) -> Batch:
        """Returns the evaluation examples as one batch, which may have zero rows."""
        return self.held_out_batch

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a batch."""
        return infer_batch_shapes(self.first_batch)


def _to_batch(arrays: Arrays) -> Batch:
    """Validates a batch and converts it to NumPy, in the dtypes that JAX would use."""
    batch = {name: np.asarray(array) for name, array in arrays.items()}
    _check_leading_dims(batch)
    return {
        name: array.astype(canonicalize_dtype(array.dtype), copy=False)
        for name, array in batch.items()
    }


def _check_leading_dims(batch: Arrays) -> None:
    shapes = {name: np.shape(array) for name, array in batch.items()}
    sizes = {shape[0] if shape else 0 for shape in shapes.values()}
    if len(sizes) != 1 or 0 in sizes:
        raise ValueError(
            "the arrays of a batch need a row for each example, and the same number of "
            f"examples (at least one), but their shapes are {shapes}"
        )


def _count_classes(arrays: Batch) -> int | None:
    """Returns `max(y) + 1` if `y` is a vector of class indices, and otherwise None."""
    targets: Any = arrays.get("y")
    if targets is None or targets.ndim != 1 or targets.dtype.kind not in "iu":
        return None
    return int(targets.max()) + 1 if targets.min() >= 0 else None


def _format_shapes(batch: Batch) -> str:
    return ", ".join(
        f"`{name}` {array.dtype}{array.shape}" for name, array in sorted(batch.items())
    )


def _make_fingerprint(arrays: Batch, settings: Mapping[str, object]) -> Fingerprint:
    digest = hashlib.sha256(_format_shapes(arrays).encode())
    for _, array in sorted(arrays.items()):
        digest.update(np.ascontiguousarray(array).data)
    fields = {name: str(value) for name, value in settings.items()}
    return Fingerprint({CONTENTS_KEY: digest.hexdigest(), **fields})


def infer_batch_shapes(batch: Arrays) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes and dtypes that a batch has inside `jax.jit`.

    Raises:
        ValueError: If the arrays are empty or differ in their leading dim.

    Example:
        >>> infer_batch_shapes({"x": np.ones((4, 2))})["x"].shape
        (4, 2)
    """
    _check_leading_dims(batch)
    return {
        name: jax.ShapeDtypeStruct(np.shape(x), canonicalize_dtype(result_type(x)))
        for name, x in batch.items()
    }
