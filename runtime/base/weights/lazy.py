"""Array-like objects that read their data only when they are sliced.

When pretrained weights are loaded, each device should read only its shard of a
memory-mapped file. Some parameters are stacks of several stored tensors, such as fused
q, k and v projections. `np.stack` would read those in full, so `LazyStack` defers the
stacking until the slice is known. `LazyJoin` does the same for `np.concatenate`.

`Deferred` serves the other direction. A trained model may be far larger than the memory
of the machine that exports it. So each step on the way, such as decoding or merging,
wraps a `Deferred` in another. The values of one tensor exist only while it is written,
or moved to a device.
"""

import math
import mmap
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.base.weights.chunks import copy_in_tiles
from diamond.runtime.failures import DataError

Index = tuple[slice, ...]
Weights = dict[str, Any]  # Each value is a NumPy array or a `Deferred`.


class LazyTensor(Protocol):
    """The interface that memory-mapped arrays and `LazyStack` have in common."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the full tensor."""

    def __getitem__(self, index: Any, /) -> Any:
        """Reads the region selected by a tuple of slices."""


class LazyStack:
    """A lazy equivalent of `np.stack(tensors, dim)`.

    Args:
        tensors: One or more tensors of equal shape, which may themselves be lazy
            stacks.
        dim: Non-negative position of the new dim in the result.

    Example:
        >>> stack = LazyStack([np.zeros((2, 3)), np.ones((2, 3))], dim=1)
        >>> stack.shape, stack[:1, 1:, :2].tolist()
        ((2, 2, 3), [[[1.0, 1.0]]])
    """

    def __init__(self, tensors: Sequence[Any], dim: int) -> None:
        self.tensors, self.dim = tensors, dim
        inner_shape = tensors[0].shape
        self.shape = (*inner_shape[:dim], len(tensors), *inner_shape[dim:])

    def __getitem__(self, index: tuple[slice, ...]) -> NDArray[Any]:
        """Reads a region. Trailing dims without a slice are read in full."""
        selected, inner_index = self.split_index(index)
        return np.stack([tensor[inner_index] for tensor in selected], self.dim)

    def split_index(self, index: Index) -> tuple[Sequence[Any], Index]:
        """Returns the tensors that a region touches, and its slices within each."""
        slices = index + (slice(None),) * (len(self.shape) - len(index))
        inner_index = slices[: self.dim] + slices[self.dim + 1 :]
        return self.tensors[slices[self.dim]], inner_index

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type that holds the values of all the tensors."""
        return np.result_type(*{tensor.dtype for tensor in self.tensors})

    @property
    def nbytes(self) -> int:
        """The size of all values."""
        return int(math.prod(self.shape)) * self.dtype.itemsize

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        """Reads all values."""
        return np.asarray(self[()], dtype)


class LazyJoin(LazyStack):
    """A lazy equivalent of `np.concatenate(tensors, dim)`.

    Example:
        >>> LazyJoin([np.arange(3), np.arange(10, 14)], dim=0)[1::2,].tolist()
        [1, 10, 12]
    """

    def __init__(self, tensors: Sequence[Any], dim: int) -> None:
        self.tensors, self.dim = tensors, dim
        # This raises `ValueError` unless the tensors agree in all other dims.
        [(before, after)] = {(x.shape[:dim], x.shape[dim + 1 :]) for x in tensors}
        self.shape = (*before, sum(x.shape[dim] for x in tensors), *after)

    def __getitem__(self, index: tuple[slice, ...]) -> NDArray[Any]:
        """Reads a region from only those tensors that it touches."""
        slices = [*index] + [slice(None)] * (len(self.shape) - len(index))
        wanted = range(self.shape[self.dim])[slices[self.dim]]
        regions = []
        stop = 0
        for tensor in self.tensors:
            start, stop = stop, stop + tensor.shape[self.dim]
            if own := wanted[bisect_left(wanted, start) : bisect_left(wanted, stop)]:
                slices[self.dim] = slice(own.start - start, own.stop - start, own.step)
                regions.append(tensor[tuple(slices)])
        return np.concatenate(regions, self.dim)


@dataclass(frozen=True)
class AbsentTensor:
    """A tensor whose file is missing. It can be planned with, but never read."""

    name: str
    shape: tuple[int, ...]

    def __getitem__(self, index: Any) -> Any:
        """Raises `DataError`, even if the file has arrived by now."""
        raise DataError(
            f"the file of the pretrained `{self.name}` was missing when this command "
            "began: run it again"
        )


def read_into(target: NDArray[Any], tensor: LazyTensor, index: Index) -> None:
    """Does `target[...] = tensor[index]`, without first making a copy of a stack."""
    if isinstance(tensor, LazyStack) and not isinstance(tensor, LazyJoin):
        selected, inner_index = tensor.split_index(index)
        targets = np.moveaxis(target, tensor.dim, 0)
        assert len(selected) == len(targets)
        for position, part in enumerate(selected):
            read_into(targets[position, ...], part, inner_index)
    else:
        values = np.asarray(tensor[index])
        assert values.shape == target.shape
        copy_in_tiles(target, values)


def release_pages(tensor: LazyTensor) -> None:
    """Releases the memory that reading a memory-mapped tensor has made resident."""
    if isinstance(tensor, LazyStack):
        for part in tensor.tensors:
            release_pages(part)
    for array in getattr(tensor, "stored", ()):  # A quantized tensor has several.
        release_pages(array)
    if hasattr(tensor, "release"):  # It has computed its values.
        tensor.release()
    owner: object = tensor
    while isinstance(owner, np.ndarray):
        owner = owner.base
    if isinstance(owner, mmap.mmap):
        owner.madvise(mmap.MADV_DONTNEED)  # A later access reads them again.


@dataclass(frozen=True)
class Deferred:
    """An array whose values are made anew whenever they are read.

    Attributes:
        shape: Its shape.
        dtype: Its type.
        make: Returns a region, given a slice for every dim. The values may still be of
            another type, so that a writer can convert a few at a time.

    Example:
        >>> defer(np.eye(3)).astype(np.int8)[1:, :2].tolist()
        [[0, 1], [0, 0]]
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    make: Callable[[Index], Any]

    @property
    def nbytes(self) -> int:
        """The size of all values."""
        return math.prod(self.shape) * self.dtype.itemsize

    def read_uncast(self, index: Index = ()) -> NDArray[Any]:
        """Calls `make`. Trailing dims without a slice are read in full."""
        rest = (slice(None),) * (len(self.shape) - len(index))
        return np.asarray(self.make(index + rest))

    def __getitem__(self, index: Index) -> NDArray[Any]:
        """Returns a region in the type `dtype`."""
        return self.read_uncast(index).astype(self.dtype, copy=False)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        """Returns all values."""
        return np.asarray(self[()], dtype)

    def astype(self, dtype: Any) -> Deferred:
        """Returns the same values in another type."""
        return Deferred(self.shape, np.dtype(dtype), self.__getitem__)


def defer(tensor: Any) -> Deferred:
    """Wraps an array, unless it is deferred already."""
    if isinstance(tensor, Deferred):
        return tensor
    return Deferred(tensor.shape, np.dtype(tensor.dtype), tensor.__getitem__)


def defer_mapped(tensor: Any, dtype: Any = None) -> Deferred:
    """Wraps a file's tensor, so that a read leaves none of that file in memory."""

    def read(index: Index) -> Any:
        # Only a view of the file is read-only, and so gets copied.
        values = np.require(tensor[index], requirements="W")
        release_pages(tensor)
        return values

    return Deferred(tensor.shape, np.dtype(dtype or tensor.dtype), read)


def show_progress(
    tensors: Mapping[Any, Any], title: str, note: NoteFn
) -> dict[Any, Any]:
    """Returns the same tensors, which tell now and then how much has been read."""
    gauge = Gauge(title, sum(x.nbytes for x in tensors.values()), note, is_link=False)

    def read(tensor: Deferred, index: Index) -> NDArray[Any]:
        values = tensor.read_uncast(index)
        gauge.add(values.size * tensor.dtype.itemsize)
        return values

    deferred = {name: defer(x) for name, x in tensors.items()}
    return {name: replace(x, make=partial(read, x)) for name, x in deferred.items()}
