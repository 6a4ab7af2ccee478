"""Opens pretrained weights that may be quantized, without reading their values.

A quantized matrix `w` is stored as several tensors, its *parts*, which may lie in
different files. Their names differ by an ending:

    nf4     w, w.absmax, w.quant_map, w.quant_state.bitsandbytes__nf4, and for quantized
            scales also w.nested_absmax and w.nested_quant_map
    fp8     w, w_scale_inv
    mxfp4   w_blocks, w_scales
"""

import contextlib
import functools
import math
import re
from collections import defaultdict
from collections.abc import Container
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS
from diamond.dsl.vocabulary.external_models.hugging_face import read_config
from diamond.dsl.vocabulary.external_models.quantization import (
    QUANTIZATION,
    find_format,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.weights import quantized
from diamond.runtime.base.weights.quantized import Array, StoredMatrix, take_view
from diamond.runtime.base.weights.safetensors import Tensors, read_index, read_tensors

_ENDING = re.compile(
    r"(\.(nested_)?(absmax|quant_map)|\.quant_state\.\w+|_scale_inv|_blocks|_scales)$"
)
# These layers hold `[inputs, outputs]`, but are stored the other way once quantized.
# The pattern matches a `model_type` and a tensor's name.
_TRANSPOSED = re.compile(r"(gpt2|openai-gpt|imagegpt) .*\.[cq]_|gpt_oss .*\.experts\.")
_FLOATS = ("float32", "bfloat16", "float16", "float8_e8m0fnu")


def name_matrix(name: str) -> str:
    """Returns the name of the matrix of which a stored tensor is a part."""
    return _ENDING.sub("", name)


def read_weights(path: Path, *, skips_missing: bool = False) -> dict[str, Any]:
    """Works like `read_tensors`, but joins the parts of each quantized matrix.

    The result has the names and the shapes of the model before it was quantized.

    Raises:
        DataError: If a file is missing or corrupt, or a matrix's parts do not agree.
    """
    tensors = read_tensors(path, skips_missing=skips_missing)
    config: dict[str, Any] = {}
    # Whoever needs the config reports what is wrong with it.
    with contextlib.suppress(ValueError):
        config = read_config(path)
    index = read_index(path) if skips_missing else None
    incomplete = {name_matrix(name) for name in index or () if name not in tensors}
    return join_quantized(tensors, config, path, incomplete)


def join_quantized(
    tensors: dict[str, Any], config: Any, path: Path, incomplete: Container[str] = ()
) -> dict[str, Any]:
    """Joins the parts of each quantized matrix, in place, and returns `tensors`.

    Args:
        tensors: Stored tensors by name.
        config: The model's config, which names the format.
        path: The place of the tensors, for errors.
        incomplete: The matrices to leave out, since a file with a part is missing.
    """
    kind = None
    with contextlib.suppress(ValueError):
        kind = find_format(config)
    groups: dict[str, Tensors] = defaultdict(dict)
    for name, array in sorted(tensors.items()):
        # Such a scale rounds a layer's inputs to fp8, which training does not do.
        if kind == "fp8" and name.endswith("activation_scale"):
            del tensors[name]
        elif kind or not _ENDING.search(name):
            groups[name_matrix(name)][name.removeprefix(name_matrix(name))] = array
    for name, parts in groups.items():
        # Without its scales, a matrix in fp8 would pass for ordinary floats.
        if any(parts) or (kind and parts[""].dtype.name.startswith("float8")):
            for ending in parts:
                del tensors[name + ending]
            if name not in incomplete:
                tensors[name] = _join_parts(path, name, parts, config)
    return tensors


def _join_parts(path: Path, name: str, parts: Tensors, config: dict[str, Any]) -> Any:
    """Checks the parts of a matrix, given by their endings, and returns its view."""
    label = f"the quantized `{ascii(name)[1:-1]}` in {path}"
    stored = tuple(parts.values())
    is_transposed = bool(_TRANSPOSED.match(f"{config.get('model_type')} {name}"))
    try:
        if (kind := find_format(config)) == "fp8":
            matrix = _open_fp8(parts, config[QUANTIZATION]["weight_block_size"])
        else:
            matrix = _open_nf4(parts) if kind == "nf4" else _open_mxfp4(parts)
        if parts:
            raise ValueError(f"its format has no part {min(parts)!a}")
        *outer, inputs = matrix.shape
        if not outer or min(matrix.shape) < 1:
            raise ValueError(f"{[*matrix.shape]} is not the shape of a matrix")
    except KeyError as error:
        reason = f"it lacks {error.args[0] or 'its codes'}"
        raise quantized.refuse_tensor(label, reason) from error
    except (ValueError, TypeError, ArithmeticError) as error:
        raise quantized.refuse_tensor(label, str(error)) from error
    rows = _count_to(math.prod(outer)).reshape(*outer, 1)
    places = (np.broadcast_to(x, matrix.shape) for x in (rows, _count_to(inputs)))
    tensor = quantized.QuantizedTensor(label, stored, matrix, *places)
    return take_view(tensor, lambda x: x.swapaxes(-1, -2)) if is_transposed else tensor


# A mixture has tens of thousands of matrices, which share these few arrays.
_count_to = functools.lru_cache(np.arange)


def _take(parts: Tensors, ending: str, shape: Any, *dtypes: str) -> Array:
    """Removes and returns a part, which must have this shape and one of these types."""
    part = parts.pop(ending)
    if part.shape != tuple(shape) or part.dtype.name not in dtypes:
        raise ValueError(
            f"it has {part.dtype}{[*part.shape]} as {ending or 'its codes'}, and needs "
            f"{dtypes[0]}{[*shape]}"
        )
    return part


def _open_nf4(parts: Tensors) -> StoredMatrix:
    """Opens a matrix of bitsandbytes, whose blocks run on from row to row."""
    state = parse_json(parts.pop(".quant_state.bitsandbytes__nf4").tobytes())
    shape = tuple(check_type(int, side) for side in state["shape"])
    block = check_type(int, state["blocksize"])
    levels = _take(parts, ".quant_map", [16], "float32")
    if state["quant_type"] != "nf4" or (levels != FORMATS["nf4"].levels).any():
        raise ValueError("its levels are not those of NF4")
    # `quant_storage` may declare any type for these bytes.
    parts[""] = parts[""].ravel().view(np.uint8)
    data = _take(parts, "", [-(-math.prod(shape) // 2)], "uint8")
    count = -(-math.prod(shape) // block)
    is_nested = "nested_blocksize" in state
    absmax = _take(parts, ".absmax", [count], *(["uint8"] if is_nested else _FLOATS))
    if is_nested:
        # The scales, less their mean, are quantized in blocks themselves.
        span = check_type(int, state["nested_blocksize"])
        outer = _take(parts, ".nested_absmax", [-(-count // span)], "float32")
        table = _take(parts, ".nested_quant_map", [256], "float32")
        mean = float(state["nested_offset"])

    def find_scales(rows: Array, columns: Array) -> Any:
        blocks = (rows * shape[-1] + columns) // block
        if is_nested:
            return table[absmax[blocks]] * outer[blocks // span] + mean
        return absmax[blocks].astype(np.float32)

    return StoredMatrix("nf4", shape, data, block, find_scales, (4, 0))


def _open_fp8(parts: Tensors, block: list[int] | None) -> StoredMatrix:
    """Opens a matrix with a scale for each rectangle. The last ones may be cut off.

    Without a `block`, one scale covers a whole matrix, and may be stored as a scalar.
    """
    *experts, outputs, inputs = shape = parts[""].shape
    height, width = block or (outputs, inputs)
    if not block:
        parts["_scale_inv"] = parts["_scale_inv"].reshape(*experts, 1, 1)
    data = _take(parts, "", shape, "float8_e4m3fn").ravel().view(np.uint8)
    grid = -(-outputs // height), -(-inputs // width)
    scales = _take(parts, "_scale_inv", [*experts, *grid], *_FLOATS).reshape(-1, *grid)

    def find_scales(rows: Array, columns: Array) -> Any:
        index = rows // outputs, rows % outputs // height, columns // width
        return scales[index].astype(np.float32)

    return StoredMatrix("fp8", shape, data, width, find_scales)


def _open_mxfp4(parts: Tensors) -> StoredMatrix:
    """Opens matrices in which 32 values share a power of two."""
    *outer, count = grid = parts["_blocks"].shape[:-1]
    data = _take(parts, "_blocks", [*grid, 16], "uint8")
    scales = _take(parts, "_scales", grid, "uint8").view(ml_dtypes.float8_e8m0fnu)
    by_row = scales.reshape(-1, count)

    def find_scales(rows: Array, columns: Array) -> Any:
        return by_row[rows, columns // 32].astype(np.float32)

    shape = *outer, 32 * count
    return StoredMatrix("mxfp4", shape, data.ravel(), 32, find_scales, (0, 4))
