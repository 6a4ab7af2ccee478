"""Represents a matrix that a file holds in few bits, and decodes only what is read.

Every format stores rows of *codes*, one row for each output. A value is its code's
level times a *scale* that neighbouring values share, as in
`kernels/quantized_matmul/packing.py`.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS
from diamond.runtime.failures import DataError

Array = NDArray[Any]


class StoredMatrix(NamedTuple):
    """The codes and scales of a matrix, or of one for each expert.

    Attributes:
        format: A key of `FORMATS`.
        shape: The shape of the values, `[..., outputs, inputs]`.
        data: The codes as a flat array of bytes.
        block: A new scale begins only at a multiple of this.
        find_scales: Returns the scales in fp32 for arrays of rows and of columns, which
            it broadcasts. The rows of all experts are counted in turn.
        shifts: The bit at which each code of a byte begins.
    """

    format: str
    shape: tuple[int, ...]
    data: Array
    block: int
    find_scales: Callable[[Array, Array], Array]
    shifts: tuple[int, ...] = (0,)

    def read_rows(self, rows: Array) -> Array:
        """Returns the codes of some rows, with a byte for each."""
        inputs, per_byte = self.shape[-1], len(self.shifts)
        if inputs % per_byte:  # Every other row begins in the middle of a byte.
            places = rows[:, None] * inputs + np.arange(inputs)
            shifts = np.array(self.shifts, np.uint8)[places % 2]
            return np.asarray(self.data[places // 2] >> shifts & 15)
        data = self.data.reshape(-1, inputs // per_byte)[rows]
        if per_byte == 2:
            data = np.stack([data >> shift & 15 for shift in self.shifts], -1)
        return data.reshape(-1, inputs)


@dataclass(frozen=True, eq=False)
class QuantizedTensor:
    """A view of a stored matrix, which reads like an array in fp32.

    Attributes:
        label: How an error names the matrix.
        stored: All the tensors of the files that belong to it.
        matrix: What those mean.
        rows: The stored row of each value. This is a broadcast array, so it takes
            almost no memory, and NumPy works out where a view's values lie.
        columns: Likewise, the stored column of each value.
    """

    label: str
    stored: tuple[Array, ...]
    matrix: StoredMatrix
    rows: Array
    columns: Array
    dtype = np.dtype(np.float32)

    def __getattr__(self, name: str) -> Any:
        """Provides `shape`, `ndim` and `size`."""
        if name not in ("shape", "ndim", "size"):
            raise AttributeError(name)
        return getattr(self.rows, name)

    @property
    def nbytes(self) -> int:
        """The bytes of the decoded values."""
        return self.rows.size * self.dtype.itemsize

    def __len__(self) -> int:
        """Returns the length of the first dim."""
        return len(self.rows)

    @property
    def format(self) -> str | None:
        """The format, or None if the scales change too often for a packed kernel."""
        name, shape, _, block, *_ = self.matrix
        return None if block % math.gcd(FORMATS[name].group, shape[-1]) else name

    @property
    def T(self) -> Any:
        """The view with the dims reversed."""
        return take_view(self, np.transpose)

    def reshape(self, shape: tuple[int, ...]) -> Any:
        """Returns the view whose dims are split into `shape`."""
        return take_view(self, lambda x: x.reshape(shape))

    def has_rows(self, dim: int) -> bool:
        """Returns whether the view has whole stored rows, which run along `dim`."""
        is_whole = _undo_broadcast(self.columns).size == self.matrix.shape[-1]
        return is_whole and _undo_broadcast(self.rows).shape[dim] == 1

    def read_codes(self, rows: slice, step: int) -> tuple[Array, Array]:
        """Returns the codes of some outputs, and a scale for every `step` inputs."""
        return self._read(_undo_broadcast(self.rows).ravel()[rows], step)

    def _read(self, rows: Array, step: int) -> tuple[Array, Array]:
        codes = self.matrix.read_rows(rows)
        columns = np.arange(0, codes.shape[1], step)
        with np.errstate(all="ignore"):
            scales = self.matrix.find_scales(rows[:, None], columns)
        # The two codes that fp8 has for NaN are beyond those of four bits.
        if not np.isfinite(scales).all() or (codes & 127 == 127).any():
            raise refuse_tensor(self.label, "it has values that are not finite")
        return codes, scales

    def __getitem__(self, index: Any) -> Array:
        """Decodes the region that slices and integers select."""
        rows, columns = (_undo_broadcast(x[index]) for x in (self.rows, self.columns))
        step = math.gcd(self.matrix.block, self.matrix.shape[-1])
        codes, scales = self._read(rows.ravel(), step)
        values = FORMATS[self.matrix.format].levels[codes].reshape(*scales.shape, step)
        values *= scales[..., None]
        values = values.reshape(codes.shape).take(columns.ravel(), axis=1)
        # Each dim of the region runs either over rows or over columns, and has length
        # one among the others. Putting the two side by side merges them without a copy.
        order = np.arange(2 * rows.ndim).reshape(2, -1).T.ravel().tolist()
        values = values.reshape(rows.shape + columns.shape).transpose(order)
        return values.reshape(self.rows[index].shape)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        """Decodes all values."""
        return np.asarray(self[()], dtype)


def _undo_broadcast(array: Array) -> Array:
    return array[tuple(slice(None if stride else 1) for stride in array.strides)]


def take_view(tensor: Any, view: Callable[[Array], Array]) -> Any:
    """Applies a function that returns a view of an array, without decoding anything."""
    if not isinstance(tensor, QuantizedTensor):
        return view(tensor)
    return replace(tensor, rows=view(tensor.rows), columns=view(tensor.columns))


def list_stored(*tensors: Any) -> list[Array]:
    """Returns the arrays of the files from which any tensors are read, each once."""
    # Experts that were saved as one quantized tensor are views of the same arrays.
    return [*{id(y): y for x in tensors for y in getattr(x, "stored", [x])}.values()]


def refuse_tensor(label: str, reason: str) -> DataError:
    """Returns the error for a quantized matrix that cannot be decoded."""
    return DataError(f"{label} is damaged, since {reason}: copy or download it again")
