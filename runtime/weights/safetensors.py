"""Reads and writes files of safetensors.

The file is mapped into memory, so that a device's part of a tensor is all that is read
of it. (The package `safetensors` reads slices only of types that NumPy has, so not of
bfloat16.) The format is: the size of the header, 8 bytes; the header, JSON with type,
shape and place of each tensor; the tensors, row-major and little-endian.
"""

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from diamond.runtime.failures import DataError, format_reason
from diamond.runtime.files import PARTIAL, check_type, parse_json

Tensors = dict[str, NDArray[Any]]
SUFFIX = ".safetensors"
INDEX = "model.safetensors.index.json"
SINGLE = "model.safetensors"
MAX_HEADER = 100 * 2**20  # as in the format's own library
METADATA = "__metadata__"
TYPES: dict[str, Any] = {
    "F64": np.float64,
    "F32": np.float32,
    "F16": np.float16,
    "BF16": ml_dtypes.bfloat16,
    "F8_E4M3": ml_dtypes.float8_e4m3fn,
    "F8_E5M2": ml_dtypes.float8_e5m2,
    "I64": np.int64,
    "I32": np.int32,
    "I16": np.int16,
    "I8": np.int8,
    "U64": np.uint64,
    "U32": np.uint32,
    "U16": np.uint16,
    "U8": np.uint8,
    "BOOL": np.bool_,
}
NAMES = {np.dtype(kind): name for name, kind in TYPES.items()}


def read_tensors(path: Path) -> Tensors:
    """Returns the tensors of a file, or of all files of a folder, by their names.

    They are read from the disk when they are used.

    Args:
        path: A .safetensors file; or a folder with `model.safetensors`, or with the
            index of several files.

    Raises:
        DataError: If a file is missing, damaged, or has a type that NumPy cannot hold.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "a.safetensors"
        >>> write_tensors(path, {"w": np.eye(2, dtype=np.float32)})
        >>> read_tensors(path)["w"].tolist()
        [[1.0, 0.0], [0.0, 1.0]]
    """
    if not path.is_dir():
        return _read_file(path)
    if not (path / INDEX).exists():
        return _read_file(path / SINGLE)
    try:
        files = parse_json((path / INDEX).read_bytes())["weight_map"]
        names = sorted({check_type(str, name) for name in files.values()})
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(f"{path / INDEX} is damaged: {format_reason(error)}") from error
    if any(Path(name).name != name for name in names):
        raise DataError(f"{path / INDEX} names files outside of its folder")
    tensors: Tensors = {}
    for name in names:
        tensors |= _read_file(path / name)
    if missing := sorted(files.keys() - tensors.keys()):
        raise DataError(f"{path}: no file has the tensor `{missing[0]}` of the index")
    return tensors


def _read_file(path: Path) -> Tensors:
    try:
        data = np.memmap(path, np.uint8, mode="r")
        size = int.from_bytes(data[:8].tobytes(), "little")
        if size > min(MAX_HEADER, len(data) - 8):
            raise ValueError("its header is longer than the file")
        header = parse_json(data[8 : 8 + size].tobytes())
        header.pop(METADATA, None)
        body = data[8 + size :]
        return {name: _view(body, entry) for name, entry in header.items()}
    except FileNotFoundError:
        raise DataError(f"there is no file {path.absolute()}") from None
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        reason = format_reason(error)
        raise DataError(f"{path} is no file of safetensors: {reason}") from error


def _view(body: NDArray[Any], entry: dict[str, Any]) -> NDArray[Any]:
    if entry["dtype"] not in TYPES:
        raise ValueError(f"tensors of type {entry['dtype']} are not supported")
    dtype, shape = np.dtype(TYPES[entry["dtype"]]), tuple(entry["shape"])
    first, end = entry["data_offsets"]
    if not 0 <= first <= end <= len(body):
        raise ValueError("it ends before its tensors do")
    if end - first != math.prod(shape) * dtype.itemsize:
        raise ValueError("a tensor has another size than its shape")
    # Not `view`: a tensor may begin anywhere, also where its type is not aligned.
    return np.ndarray(shape, dtype, body, first)


def write_tensors(
    path: Path, tensors: Mapping[str, Any], metadata: Mapping[str, str] | None = None
) -> None:
    """Writes arrays to a file of safetensors, whole or not at all.

    Args:
        path: The file, which is replaced if it exists.
        tensors: The arrays by their names.
        metadata: Texts for the header.
    """
    header: dict[str, Any] = {METADATA: dict(metadata)} if metadata else {}
    end = 0
    # The largest types first, so that all tensors are aligned.
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    for name in names:
        array, first = tensors[name], end
        end += array.size * array.dtype.itemsize
        header[name] = {
            "dtype": NAMES[np.dtype(array.dtype)],
            "shape": list(array.shape),
            "data_offsets": [first, end],
        }
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    partial = path.with_name(path.name + PARTIAL)
    with partial.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for name in names:
            file.write(np.ascontiguousarray(tensors[name]).tobytes())
    partial.replace(path)
