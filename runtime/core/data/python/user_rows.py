"""Gives the data of a Python program one interface: arrays by row numbers.

The data is a tree of arrays, or a *map-style* dataset: an object with `__len__` and
`__getitem__`, as PyTorch, Hugging Face `datasets` and Grain have. None of these
libraries is imported.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from diamond.compiler.program.batches import count_examples
from diamond.compiler.step.batch_tree import (
    MAX_GROUP,
    Template,
    flatten_batch,
    list_children,
    make_template,
    name_leaves,
)
from diamond.runtime.core.data.array_dataset import ArrayDataset, cast_array
from diamond.runtime.core.data.dataset import Batch, concat_batches, select_rows
from diamond.runtime.core.data.python.user_arrays import Forms, convert_columns
from diamond.runtime.core.data.sampling import Integers, make_permutation
from diamond.runtime.failures import DataError

# At most this much of a map-style dataset is read before training, to find faults
# early.
MAX_SCANNED_EXAMPLES = 20_000
MAX_SCANNED_BYTES = 64 * 2**20
# This many examples are read at a time when only one of their arrays is kept.
CHUNK_EXAMPLES = 256
# Grain gives an endless dataset the length `sys.maxsize`, which slicing and batching
# divide. No real dataset is this long, since its order alone would take 8 TiB.
MIN_ENDLESS_LENGTH = 2**40


@dataclasses.dataclass(frozen=True)
class Rows:
    """Examples that can be read by number.

    Attributes:
        count: Number of examples.
        read: Returns the examples with the given numbers, in their original dtypes.
        arrays: All examples if they are in memory, and otherwise None.
    """

    count: int
    read: Callable[[Integers], Batch]
    arrays: Batch | None = None


@dataclasses.dataclass(frozen=True)
class _Column:
    """One array of a map-style dataset, which is read when it is indexed."""

    read: Callable[[Integers], Batch]
    name: str

    def __getitem__(self, rows: Integers) -> Any:
        chunks = np.array_split(rows, len(rows) // CHUNK_EXAMPLES + 1)
        return np.concatenate([self.read(chunk)[self.name] for chunk in chunks])


class _MapDataset(ArrayDataset):
    """An `ArrayDataset` whose arrays are read on demand from a map-style dataset."""

    def _read(self, rows: Integers) -> Batch:
        # All arrays are read in one call, since an image and its mask may share a
        # random transformation.
        column = next(x for x in self.arrays.values() if isinstance(x, _Column))
        items = column.read(rows).items()
        return {n: cast_array(x, f"`{n}`", self.dtypes[n]) for n, x in items}


def index_rows(data: ArrayDataset, rows: Rows, held_out: Batch) -> ArrayDataset:
    """Returns an `ArrayDataset` that can read any of the user's examples by number.

    The held-out examples are numbered after all of `rows`. The batch size, the seed and
    the training rows are those of `data`.
    """

    def read(numbers: Integers) -> Batch:
        own, rest = numbers[numbers < rows.count], numbers[numbers >= rows.count]
        try:
            parts = [rows.read(own)] if len(own) else []
            return concat_batches([*parts, select_rows(held_out, rest - rows.count)])
        except ValueError as error:
            raise DataError(f"the data cannot be read: {error}") from error

    numbers = np.arange(rows.count + len(next(iter(held_out.values()))))
    arrays: dict[str, Any] = {name: _Column(read, name) for name in held_out}
    if is_loaded := bool(rows.arrays or (len(arrays) == 1 and "y" in arrays)):
        # Reading arrays by number would copy them once more.
        arrays = (
            concat_batches([rows.arrays, held_out]) if rows.arrays else read(numbers)
        )
    elif "y" in arrays and held_out["y"].ndim <= 2:
        # The targets are loaded whole, since they may be classes that a partition
        # needs.
        arrays["y"] = arrays["y"][numbers]
    cls = ArrayDataset if is_loaded else _MapDataset
    return cls(
        arrays=arrays,
        train_rows=data.train_rows,
        held_out_rows=numbers[rows.count :],
        batch_size=data.batch_size,
        seed=data.seed,
        num_classes=data.num_classes,
        fingerprint=data.fingerprint,
        dtypes=data.dtypes,
        lone_class=data.lone_class,
    )


def is_map_style(source: Any, *, is_list_of_rows: bool = False) -> bool:
    """Returns whether `source[i]` is an example, rather than a part of a batch."""
    if isinstance(source, list) and not is_list_of_rows:
        # A short list of long arrays with one length, such as `[x, y]`, holds the parts
        # of a batch.
        lengths = {getattr(part, "shape", ())[:1] for part in source[: MAX_GROUP + 1]}
        return not (len(source) <= MAX_GROUP and len(lengths) == 1) or (
            min(lengths) <= (MAX_GROUP,)
        )
    is_tree = isinstance(source, Mapping | tuple) or hasattr(source, "__array__")
    is_sized = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    return is_sized and not is_tree and not isinstance(source, str | bytes)


def find_template(source: Any, subject: str) -> Template:
    """Returns the structure that batches of a tree or a map-style dataset have.

    Raises:
        ValueError: If `source` is neither. The message calls it `subject`.
    """
    if is_map_style(source):
        if not len(source):
            raise ValueError(f"{subject} has no examples")
        if len(source) >= MIN_ENDLESS_LENGTH:
            raise ValueError(f"{subject} is endless: leave repeating it to Diamond")
        return make_example_template(source[0])
    children = list_children(source)
    if children is None and not hasattr(source, "shape"):
        advice = (
            "pass arrays, a dataset with `__len__` and `__getitem__`, or a function"
        )
        if is_map_style(getattr(source, "dataset", None)):
            advice = "pass its `dataset`, since Diamond shuffles and batches it"
        name = type(source).__name__
        raise ValueError(f"{subject} of type {name} cannot be read by row: {advice}")
    for key, child in (children or {}).items():
        if is_map_style(child) and len(child) and isinstance(child[0], Mapping):
            raise ValueError(
                f"`{key}` of {subject} holds whole examples: pass it as the dataset, "
                "and any other split as `held_out`"
            )
    return make_template(source)


def make_example_template(example: Any) -> Template:
    """Returns the structure that batches of such examples have."""
    if type(example) is list and not any(hasattr(x, "shape") for x in example):
        return "x"
    return name_leaves(example, _is_example_array)


def _is_example_array(node: Any) -> bool:
    if isinstance(node, list):
        return not (node and isinstance(node[0], Mapping))
    return hasattr(node, "__array__") or list_children(node) is None


def open_rows(source: Any, template: Template, forms: Forms, subject: str) -> Rows:
    """Opens a tree of arrays or a map-style dataset.

    Args:
        source: The user's data.
        template: The structure that it must have, before padding.
        forms: How to read the arrays.
        subject: What errors call the data.

    Raises:
        ValueError: If the data has another structure, or cannot be made into arrays.
            For a map-style dataset, `Rows.read` raises it.
    """
    if not is_map_style(source):
        arrays = convert_columns(flatten_batch(template, source, subject), forms)
        return Rows(
            count_examples(arrays), lambda rows: select_rows(arrays, rows), arrays
        )

    def read(rows: Integers) -> Batch:
        numbers = rows.tolist()  # Not every library takes NumPy's integers.
        examples = _fetch(source, numbers, subject)
        for number, example in zip(numbers, examples, strict=True):
            if example is None:  # Grain's `filter` leaves None in place of an example.
                raise ValueError(
                    f"example {number} of {subject} is None: select the examples by "
                    "their numbers instead of filtering them"
                )
        flat = [
            flatten_batch(template, example, f"example {number} of {subject}")
            for number, example in zip(numbers, examples, strict=True)
        ]
        columns = {name: [example[name] for example in flat] for name in flat[0]}
        return convert_columns(columns, forms, numbers)

    return Rows(len(source), read)


def _fetch(source: Any, numbers: list[int], subject: str) -> list[Any]:
    # Hugging Face reads several rows at once much faster than one by one.
    # After a failure the rows are read one by one, so that the error names its row.
    with contextlib.suppress(Exception):
        examples = source.__getitems__(numbers)
        if isinstance(examples, list) and len(examples) == len(numbers):
            return examples
    examples = []
    for number in numbers:
        try:
            examples.append(source[number])
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            raise ValueError(
                f"example {number} of {subject} raises {reason}"
            ) from error
    return examples


def scan_rows(rows: Rows) -> Batch:
    """Reads a small dataset completely, and a random sample of a large one."""
    order = make_permutation(0, 1, rows.count)[:MAX_SCANNED_EXAMPLES]
    first = rows.read(order[:1])
    example_bytes = max(1, sum(array.nbytes for array in first.values()))
    # The sample is read in one call, so that an error about varying shapes can name the
    # longest example.
    return rows.read(np.sort(order[: max(2, MAX_SCANNED_BYTES // example_bytes)]))
