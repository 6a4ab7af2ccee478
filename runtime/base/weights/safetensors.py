"""A minimal reader and writer for the safetensors format.

Files are memory-mapped, so each device reads only its shard of a tensor. The official
`safetensors` package is not used because it cannot slice fp8 tensors into NumPy.

A file consists of an 8-byte header length, a JSON header with each tensor's dtype,
shape and byte range, and the raw data in row-major, little-endian order.
"""

import json
import math
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from diamond.dsl.check.pretrained_files import is_downloaded
from diamond.dsl.vocabulary.external_models.hugging_face import INDEX_FILE, SINGLE_FILE
from diamond.runtime.base.storage.files import open_atomic, remove_partials
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.weights.lazy import Deferred, defer
from diamond.runtime.failures import DataError, as_data_error, format_reason

Tensors = dict[str, NDArray[Any]]
SUFFIX = ".safetensors"
LENGTH_BYTES = 8  # width of the header length at the start of a file
# A header of this size lists over 100,000 tensors. Parsing JSON can take 30 times its
# size in memory, so the format's own limit of 100 MB is too high for an untrusted file.
MAX_HEADER_BYTES = 16 * 2**20
MAX_DIMS = 64  # as in NumPy
SLAB_VALUES = 2**18  # about this many are converted and written at once
METADATA_KEY = "__metadata__"
# Valid JSON with the wrong structure raises one of the last three.
READ_ERRORS = (OSError, ValueError, KeyError, TypeError, AttributeError)
DTYPES: dict[str, Any] = {
    "F64": np.float64,
    "F32": np.float32,
    "F16": np.float16,
    "BF16": ml_dtypes.bfloat16,
    "F8_E4M3": ml_dtypes.float8_e4m3fn,
    "F8_E5M2": ml_dtypes.float8_e5m2,
    "F8_E8M0": ml_dtypes.float8_e8m0fnu,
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
DTYPE_NAMES = {np.dtype(dtype): name for name, dtype in DTYPES.items()}


class Extent(NamedTuple):
    """The place of a tensor's bytes in its file."""

    file: Path
    start: int
    size: int


def read_tensors(path: Path, *, skips_missing: bool = False) -> Tensors:
    """Returns the tensors of a checkpoint by name, as read-only memory-mapped arrays.

    Args:
        path: A `.safetensors` file, or a directory that contains
            `model.safetensors` or else the index of a multi-file checkpoint.
        skips_missing: Whether to leave out the tensors of a directory's missing files.

    Raises:
        DataError: If a file is missing or corrupt, or uses an unsupported dtype.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "a.safetensors"
        >>> write_tensors(path, {"w": np.eye(2, dtype=np.float32)})
        >>> read_tensors(path)["w"].tolist()
        [[1.0, 0.0], [0.0, 1.0]]
    """
    if not path.is_dir():
        return _read_file(path)
    index = read_index(path)
    names = [SINGLE_FILE] if index is None else sorted({*index.values()})
    if skips_missing:
        names = [name for name in names if is_downloaded(path / name)]
    files = {name: _read_file(path / name) for name in names}
    # Keep tensors that the index omits, so that callers can report unexpected ones.
    tensors = dict(ChainMap(*files.values()))
    # If several files contain the same tensor, the index decides which one is used.
    for name, file_name in (index or {}).items():
        if file_name not in files:
            tensors.pop(name, None)
            continue
        if name not in files[file_name]:
            raise DataError(
                f"{path / file_name} has no tensor `{name}`, which the index assigns "
                "to it"
            )
        tensors[name] = files[file_name][name]
    return tensors


def read_index(directory: Path) -> dict[str, str] | None:
    """Returns the name of each tensor's file, or None if a single file has them all."""
    path = directory / INDEX_FILE
    # As in `transformers`, whose `save_pretrained` leaves an old index behind.
    if (directory / SINGLE_FILE).is_file() or not path.exists():
        return None
    with as_data_error(f"{path} is corrupt", READ_ERRORS):
        entries = parse_json(path.read_bytes())["weight_map"].items()
        index = {tensor: check_type(str, file) for tensor, file in entries}
    # A downloaded index is untrusted, so allow only plain file names.
    if any(Path(name).name != name for name in {*index.values()}):
        raise DataError(f"{path} refers to files outside its directory")
    return index


def locate_tensor(tensor: NDArray[Any]) -> Extent:
    """Returns the place of a result of `read_tensors`, or of a range of its rows."""
    assert tensor.flags.c_contiguous
    whole: Any = tensor
    while isinstance(whole.base, np.ndarray):
        whole = whole.base
    start = tensor.ctypes.data - whole.ctypes.data if tensor.size else 0
    return Extent(Path(whole.filename), start, tensor.nbytes)


def read_metadata(path: Path) -> dict[str, str]:
    """Returns the strings in a file's header, or raises one of `READ_ERRORS`."""
    header, _ = _read_header(np.memmap(path, np.uint8, mode="r"))
    return dict(header.get(METADATA_KEY, {}))


def _read_header(data: NDArray[np.uint8]) -> tuple[dict[str, Any], int]:
    """Returns the header among a file's bytes, and the offset at which it ends."""
    header_bytes = int.from_bytes(data[:LENGTH_BYTES].tobytes(), "little")
    end = LENGTH_BYTES + header_bytes
    if data[:4].tobytes() == b"GGUF":
        raise ValueError("it is in GGUF, so download the original weights instead")
    if end > len(data):
        raise ValueError("header is longer than the file")
    if header_bytes > MAX_HEADER_BYTES:
        raise ValueError(f"header exceeds the limit of {MAX_HEADER_BYTES:,} bytes")
    text = data[LENGTH_BYTES:end].tobytes()
    if not text.lstrip().startswith(b"{"):
        raise ValueError("header is not a JSON object")
    return parse_json(text), end


def _read_file(path: Path) -> Tensors:
    try:
        data = np.memmap(path, np.uint8, mode="r")
        # NumPy resolves links, which in Hugging Face's cache lead to nameless blobs.
        data.filename = str(path)  # type: ignore[misc]
        header, body_start = _read_header(data)
        header.pop(METADATA_KEY, None)
        body = data[body_start:]
        return {name: _view_tensor(body, name, x) for name, x in header.items()}
    except FileNotFoundError:
        raise DataError(f"no such file: {path.absolute()}") from None
    except READ_ERRORS as error:
        reason = format_reason(error)
        raise DataError(f"{path} is not a valid safetensors file: {reason}") from error


def _view_tensor(body: NDArray[Any], name: str, entry: Any) -> NDArray[Any]:
    """Validates a header entry and returns its tensor as a view of the file body."""
    name = f"`{ascii(name)[1:-1]:.200}`"
    match entry:
        case {
            "dtype": str(type_name),
            "shape": list(shape),
            "data_offsets": [int(start), int(end)],
        } if len(shape) <= MAX_DIMS and all(type(size) is int for size in shape):
            pass
        case _:
            raise ValueError(
                f"{name} is not a JSON object with the `dtype`, `shape` and "
                "`data_offsets` of a tensor"
            )
    if type_name not in DTYPES:
        raise ValueError(f"{name} has type {type_name:.200}, which is not supported")
    dtype = np.dtype(DTYPES[type_name])
    if not 0 <= start <= end <= len(body):
        raise ValueError(f"{name} is out of bounds; the file may be truncated")
    if end - start != math.prod(shape) * dtype.itemsize:
        raise ValueError(f"the byte size of {name} does not match its shape")
    # The format does not guarantee aligned offsets, which this constructor tolerates.
    return np.ndarray(shape, dtype, body, start)


def write_tensors(
    path: Path, tensors: Mapping[str, Any], metadata: Mapping[str, str] | None = None
) -> None:
    """Writes arrays to a safetensors file atomically.

    Args:
        path: Output file, replaced if it exists.
        tensors: Arrays by name. A `Deferred` one is held only while it is written.
        metadata: Optional strings to store in the header.
    """
    remove_partials(path.parent)
    with open_atomic(path) as file:
        stream_tensors(file, tensors, metadata)


def stream_tensors(file: BinaryIO, tensors: Mapping[str, Any], metadata: Any) -> None:
    """Works like `write_tensors`, for a file that the caller has opened."""
    header: dict[str, Any] = {METADATA_KEY: dict(metadata)} if metadata else {}
    end = 0
    # Ordering by decreasing item size aligns every tensor without padding.
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    for name in names:
        array, start = tensors[name], end
        end += array.nbytes
        header[name] = {
            "dtype": DTYPE_NAMES[np.dtype(array.dtype)],
            "shape": list(array.shape),
            "data_offsets": [start, end],
        }
    text = json.dumps(header, separators=(",", ":")).encode()
    # Pad the header so that the data starts on an 8-byte boundary.
    text += b" " * (-len(text) % 8)
    file.write(len(text).to_bytes(LENGTH_BYTES, "little") + text)
    for name in names:
        _write_values(file, defer(tensors[name]))


def _write_values(file: BinaryIO, tensor: Deferred) -> None:
    values = np.atleast_1d(tensor.read_uncast())
    num_rows = 1 + SLAB_VALUES // max(values[:1].size, 1)
    for start in range(0, len(values), num_rows):
        # The cast copies in the order of the memory. Any transposing then happens in a
        # slab that fits the processor's cache, which is several times faster.
        slab = values[start : start + num_rows].astype(tensor.dtype)
        file.write(np.ascontiguousarray(slab).tobytes())
