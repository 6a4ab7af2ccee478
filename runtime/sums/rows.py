"""Cuts a site's training rows into the chunks of a pass, and adds up their sums."""

import functools
import math
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from diamond.runtime.data import Batch, DataError, Dataset
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import EXAMPLE_WEIGHT
from diamond.runtime.sums.contract import Rows

# A block is the work of one thread. Its size fixes the order of the additions.
CHUNKS_PER_BLOCK = 32
MAX_THREADS = 8


def add_up(
    function: Callable[[Rows], Any], data: Dataset, size: int, part: int, num_parts: int
) -> Any:
    """Returns the sum of `function` over the chunks of one part of the training rows.

    The result is 0 for a part without rows, and does not depend on the threads.

    Args:
        function: Maps a chunk to an array.
        data: One site's data.
        size: The most rows in a chunk.
        part: The index of a device among those that share `data`.
        num_parts: The number of these devices.
    """
    survey = data.fingerprint.preprocessing.get("survey")
    # A table's reader has divided the weights by their mean.
    unit = (survey.total_weight / survey.num_train if survey else 0.0) or 1.0

    def add_block(chunks: Iterable[Batch]) -> Any:
        return sum(function(make_rows(x, data.num_classes, unit)) for x in chunks)

    blocks = _list_blocks(data, size, part, num_parts)
    with ThreadPoolExecutor(min(count_processors(), MAX_THREADS)) as pool:
        return sum(pool.map(add_block, blocks))


def _list_blocks(
    data: Any, size: int, part: int, num_parts: int
) -> list[Iterator[Batch]]:
    if hasattr(data, "iter_chunks"):  # Importing its class would require pyarrow.
        indices = range(part, data.num_blocks, num_parts)
        return [data.iter_chunks(index, size) for index in indices]
    if not isinstance(data, ArrayDataset):
        raise DataError(
            "learning by sums passes over all rows, which a function of the step does "
            "not have: give `diamond.dataset` arrays, or use `data table`"
        )
    rows = np.array_split(data.train_rows, num_parts)[part]
    chunks = [rows[start : start + size] for start in range(0, len(rows), size)]
    read = functools.partial(read_exactly, data)
    starts = range(0, len(chunks), CHUNKS_PER_BLOCK)
    return [map(read, chunks[start : start + CHUNKS_PER_BLOCK]) for start in starts]


def read_exactly(data: ArrayDataset, rows: Any) -> Batch:
    """Reads rows in the types that they are stored in."""
    return {name: array[rows] for name, array in data.arrays.items()}


def make_rows(batch: Batch, num_classes: int | None, weight_unit: float = 1.0) -> Rows:
    """Converts a batch of any kind of data to the types of the contract."""
    x = np.asarray(batch["x"], np.float64)
    count = len(x)
    y = batch["y"] if "y" in batch else np.zeros(count)
    if y.size != count:
        raise DataError(
            f"learning by sums needs one target for each row, but `y` has the shape "
            f"{list(y.shape[1:])}: store a number, or the index of a class"
        )
    weights = batch.get(EXAMPLE_WEIGHT)
    return Rows(
        x if x.ndim == 2 else x.reshape(count, math.prod(x.shape[1:])),
        np.asarray(y.reshape(count), np.int32 if num_classes else np.float64),
        np.ones(count) if weights is None else weight_unit * np.float64(weights),
    )


def count_processors() -> int:
    """Returns the processors that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
