"""Tells loaders from other data, and those that yield batches from the rest."""

from collections.abc import Iterable
from typing import Any

from diamond.compiler.step.batch_tree import list_children
from diamond.runtime.core.data.python.user_rows import is_map_style


def is_stream(source: Any) -> bool:
    """Returns whether `source` can only be iterated over, with a state or without."""
    # PyTorch's class has a `__getitem__` that only raises, and may have a length.
    if any(cls.__name__ == "IterableDataset" for cls in type(source).__mro__):
        return True
    is_array = hasattr(source, "shape") or isinstance(source, str | bytes)
    if is_array or is_map_style(source) or list_children(source) is not None:
        return False
    return isinstance(source, Iterable) and not callable(source)


def is_batched(source: Any) -> bool:
    """Returns whether a dataset of Grain or a loader of PyTorch shows that it batches.

    Example:
        >>> is_batched([{"x": 1}])
        False
    """
    if type(source).__name__ in ("BatchMapDataset", "BatchIterDataset"):
        return True
    # Each of Grain's transformations is a dataset that lists those that it reads.
    parents = getattr(source, "parents", None)
    if isinstance(parents, list | tuple) and any(map(is_batched, parents)):
        return True
    return getattr(source, "batch_sampler", None) is not None
