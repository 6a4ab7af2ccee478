"""Data that a Python program brings: arrays in memory, or a function of the step."""

import dataclasses
import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from numpy.typing import ArrayLike

from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    CONTENTS,
    Batch,
    Dataset,
    Fingerprint,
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
    """Makes data for `diamond.run` of arrays in memory, or of a function.

    Args:
        source: Arrays by name, each with a row for each example; they are taken in
            shuffled epochs. Or a function `step -> batch` of such arrays. It must
            return the same batch whenever it is given the same step, since a run that
            was stopped goes on with the steps that are left. It is called in a thread,
            a few steps ahead.
        batch: Examples a step, over all devices; for arrays only.
        held_out: Arrays to evaluate with; or, for arrays only, the share of their rows
            that is kept for it.
        seed: Seed of the order of the rows.
        classes: For models of the language, the number of classes in `y`, or the size
            of the vocabulary. Of arrays it is counted, if `y` has a whole number of at
            least 0 for each row.

    Raises:
        ValueError: If arrays differ in their number of rows, or the arguments do not go
            with the source.
        DataError: If a batch takes more examples than there are to train on.

    Example:
        >>> import diamond
        >>> table = {"x": np.ones((8, 2)), "y": np.arange(8)}
        >>> diamond.dataset(table, batch=4).batch_at(0)["x"].shape
        (4, 2)
        >>> data = diamond.dataset(lambda step: {"x": np.full((4, 2), step)})
        >>> data.batch_at(3)["x"][0].tolist()
        [3, 3]
    """
    share = 0.0 if isinstance(held_out, Mapping) else held_out
    if callable(source):
        if batch is not None or share:
            raise ValueError(
                "a function says itself how many examples a batch has, and keeps none "
                "back: leave `batch` out, and give `held_out` as arrays"
            )
        function, first = source, _to_arrays(source(0))
        fingerprint, num_examples = _fingerprint(first), None
    else:
        if batch is None:
            raise ValueError("arrays need `batch`, the number of examples a step")
        arrays = _to_arrays(source)
        settings = {"data.batch": batch, "data.held_out": share, "data.seed": seed}
        fingerprint = _fingerprint(arrays, settings)
        classes = classes or _count_classes(arrays)
        train_rows, held_out_rows = split_held_out(_count_rows(arrays), share)
        rows = ArrayDataset(
            arrays, train_rows, held_out_rows, batch, seed, classes, fingerprint
        )
        if share or not held_out:
            return rows
        function, first = rows.batch_at, rows.batch_at(0)
        num_examples = rows.num_examples
    examples = _to_arrays(held_out) if isinstance(held_out, Mapping) else {}
    if examples and set(examples) != set(first):
        raise ValueError(
            f"`held_out` has {sorted(examples)}, and a batch has {sorted(first)}"
        )
    return FunctionDataset(
        function, first, examples, fingerprint, num_examples, classes
    )


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class FunctionDataset:
    """Batches that a function of the step returns.

    Attributes:
        function: Step -> batch, a pure function.
        first: The batch of step 0, whose shapes and types the others have.
        examples: Arrays to evaluate with; empty where there are none.
        fingerprint: What identifies the data.
        num_examples: The number of examples in an epoch, if there are epochs.
        classes: The number of classes, if it is known.
    """

    function: Callable[[int], Arrays]
    first: Batch
    examples: Batch
    fingerprint: Fingerprint
    num_examples: int | None = None
    classes: int | None = None

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the batch of a step, counted from 0, or some rows of it.

        Raises:
            DataError: If its arrays are not like those of step 0.
        """
        batch = _to_arrays(self.function(step))
        shapes, expected = _format_shapes(batch), _format_shapes(self.first)
        if shapes != expected:
            raise DataError(
                f"the batch of step {step} has {shapes}, and that of step 0 {expected}"
            )
        return {name: array[rows] for name, array in batch.items()}

    def held_out(self) -> Batch:
        """Returns the arrays to evaluate with; of length 0 where there are none."""
        return self.examples or {name: array[:0] for name, array in self.first.items()}

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
        return {
            name: jax.ShapeDtypeStruct(array.shape, array.dtype)
            for name, array in self.first.items()
        }


def _to_arrays(arrays: Arrays) -> Batch:
    """Returns NumPy's arrays, cast to 32 bits where JAX would do so anyway.

    Raises:
        ValueError: If they do not have a row for each example.
    """
    rows = {name: np.asarray(array) for name, array in arrays.items()}
    shapes = {name: array.shape for name, array in rows.items()}
    if len({shape[:1] for shape in shapes.values()} - {(), (0,)}) != 1:
        raise ValueError(
            "the arrays of a batch need a row for each example, one at least: these "
            f"have the shapes {shapes}"
        )
    return {
        name: array.astype(jax.dtypes.canonicalize_dtype(array.dtype), copy=False)
        for name, array in rows.items()
    }


def _count_classes(arrays: Batch) -> int | None:
    """Returns the number of classes, or None if the targets are none."""
    targets: Any = arrays.get("y")
    if targets is None or targets.ndim != 1 or targets.dtype.kind not in "iu":
        return None
    return int(targets.max()) + 1 if targets.min() >= 0 else None


def _count_rows(arrays: Batch) -> int:
    return len(next(iter(arrays.values())))


def _format_shapes(batch: Batch) -> str:
    return ", ".join(
        f"`{name}` {a.dtype}{a.shape}" for name, a in sorted(batch.items())
    )


def _fingerprint(arrays: Batch, settings: Mapping[str, object] = {}) -> Fingerprint:
    digest = hashlib.sha256(_format_shapes(arrays).encode())
    for _, array in sorted(arrays.items()):
        digest.update(np.ascontiguousarray(array).data)
    fields = {name: str(value) for name, value in settings.items()}
    return Fingerprint({CONTENTS: digest.hexdigest(), **fields})


def infer_batch_shapes(batch: Arrays) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes of a batch, with the element types that jax gives it.

    Raises:
        ValueError: If its arrays have no examples, or unequal numbers of them.

    Example:
        >>> infer_batch_shapes({"x": np.ones((4, 2))})["x"].shape
        (4, 2)
    """
    sizes = {name: np.shape(array)[:1] for name, array in batch.items()}
    if len(set(sizes.values())) != 1 or set(sizes.values()) <= {(), (0,)}:
        raise ValueError(
            "a batch needs arrays with the same number of examples, one at least, as "
            f"their first dim, not {sizes}"
        )
    return {
        name: jax.ShapeDtypeStruct(
            np.shape(array),
            jax.dtypes.canonicalize_dtype(jax.dtypes.result_type(array)),
        )
        for name, array in batch.items()
    }
