"""Encodes a batch compactly, to send it to pipeline stages that lack the data.

Every stage needs the batch: the last one for the targets, and the others to mask
attention between documents, or for the embedding behind a bottleneck. At a bottleneck,
a token's activations take under 20 bytes. Sending the token and its target as two
32-bit integers would add 8 more, so a batch is packed as follows:

- An array of integers takes the smallest type that holds its values.
- Targets `y` that are the tokens `x`, shifted by one position, are sent as their last
  column alone.
- Some of those targets may be replaced by a few other values. In a chat, these are the
  value that the loss ignores and the token that ends a conversation. Two more arrays
  then follow: for each such value a bit for each position, and the values.
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import BatchShapes
from diamond.runtime.core.data.dataset import Batch

Array = np.ndarray[Any, Any]

_SMALL_INTEGERS = "uint8", "int8", "uint16", "int16"
_MAX_REPLACEMENTS = 3


def pack_batch(batch: Batch, shapes: BatchShapes) -> list[Array]:
    """Returns the arrays that stand for a batch, in one of `list_packed_layouts`."""
    arrays = {name: np.asarray(batch[name], x.dtype) for name, x in shapes.items()}
    extras: list[Array] = []
    if _may_be_shifted(shapes):
        targets = arrays["y"][:, :-1]
        differs = targets != arrays["x"][:, 1:]
        if len(values := np.unique(targets[differs])) <= _MAX_REPLACEMENTS:
            arrays["y"] = arrays["y"][:, -1:]
            bits = [np.packbits(differs & (targets == value)) for value in values]
            extras = [np.stack(bits), values] if bits else []
    return [_narrow(x) for x in (*map(arrays.get, sorted(arrays)), *extras)]


def unpack_batch(arrays: Sequence[Array], shapes: BatchShapes) -> Batch:
    """Inverts `pack_batch`."""
    pairs = zip(sorted(shapes), arrays[: len(shapes)], strict=True)
    batch = {name: x.astype(shapes[name].dtype) for name, x in pairs}
    if _may_be_shifted(shapes) and batch["y"].shape != shapes["y"].shape:
        targets = batch["x"][:, 1:].copy()
        for bits, value in zip(*arrays[len(shapes) :], strict=True):
            differs = np.unpackbits(bits.astype(np.uint8), count=targets.size)
            targets[differs.reshape(targets.shape) == 1] = value
        batch["y"] = np.concatenate([targets, batch["y"]], axis=1)
    return batch


def list_packed_layouts(shapes: BatchShapes) -> list[list[tuple[str, tuple[int, ...]]]]:
    """Returns the forms of a packed batch, as each array's widest type and shape."""
    whole = {name: (shapes[name].dtype.name, shapes[name].shape) for name in shapes}
    forms = [[whole[name] for name in sorted(whole)]]
    if _may_be_shifted(shapes):
        dtype, (num_rows, length) = whole["y"]
        whole["y"] = dtype, (num_rows, 1)
        shifted = [whole[name] for name in sorted(whole)]
        forms.append(shifted)
        num_bytes = -(-num_rows * (length - 1) // 8)
        for count in range(1, _MAX_REPLACEMENTS + 1):
            forms.append([*shifted, ("uint8", (count, num_bytes)), (dtype, (count,))])
    return forms


def estimate_packed_shapes(
    shapes: BatchShapes, num_classes: int | None
) -> list[jax.ShapeDtypeStruct]:
    """Returns the arrays of a typical packed batch, without reading one.

    Rows of tokens are taken to be those of a text, whose targets are all shifted.
    """
    if not (_may_be_shifted(shapes) and num_classes):
        return [shapes[name] for name in sorted(shapes)]
    token = _narrow(np.asarray([num_classes - 1], shapes["x"].dtype)).dtype
    layouts = zip(sorted(shapes), list_packed_layouts(shapes)[1], strict=True)
    return [
        jax.ShapeDtypeStruct(shape, token if name in ("x", "y") else dtype)
        for name, (dtype, shape) in layouts
    ]


def _may_be_shifted(shapes: BatchShapes) -> bool:
    """Returns whether `x` and `y` are both rows of several tokens."""
    x, y = shapes.get("x"), shapes.get("y")
    if x is None or y is None or (x.shape, x.dtype) != (y.shape, y.dtype):
        return False
    return len(x.shape) == 2 and x.shape[1] > 1 and x.dtype.kind in "iu"


def _narrow(array: Any) -> Array:
    """Returns integers in the smallest type that holds them, and others as they are."""
    for dtype in _SMALL_INTEGERS if array.dtype.kind in "iu" else ():
        if np.can_cast(dtype, array.dtype) and (array.astype(dtype) == array).all():
            return np.asarray(array, dtype)
    return np.asarray(array)
