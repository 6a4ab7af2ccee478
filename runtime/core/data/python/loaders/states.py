"""Writes a loader's state as JSON, and reads it back without running any code.

A value that JSON lacks becomes an object with the key `$`, which names its type.
"""

import base64
import json
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

_TYPE = "$"


def encode_state(state: Any) -> str:
    """Returns a state as text, or raises `TypeError` if it is not plain data.

    Example:
        >>> decode_state(encode_state({0: (b"a", None), "rows": [np.int8(3)]}))
        {0: (b'a', None), 'rows': [np.int8(3)]}
    """
    return json.dumps(_to_json(state))


def decode_state(text: str) -> Any:
    """Inverts `encode_state`."""
    return json.loads(text, object_hook=_from_json)


def _to_json(value: Any) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    if type(value) is list:
        return [_to_json(x) for x in value]
    if type(value) in (tuple, set):
        return {_TYPE: type(value).__name__, "items": _to_json([*value])}
    if isinstance(value, Mapping):
        if all(type(key) is str and key != _TYPE for key in value):
            return {key: _to_json(x) for key, x in value.items()}
        return {_TYPE: "dict", "items": _to_json([[*x] for x in value.items()])}
    if isinstance(value, bytes):
        return {_TYPE: "bytes", "base64": base64.b64encode(value).decode()}
    if (torch := sys.modules.get("torch")) and torch.is_tensor(value):
        return {_TYPE: "tensor", "array": _to_json(value.numpy())}
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind not in "OV":
        return {
            _TYPE: "array" if isinstance(value, np.ndarray) else "scalar",
            "dtype": value.dtype.str,
            "shape": value.shape,
            "data": _to_json(value.tobytes()),
        }
    raise TypeError(
        f"its state has a value of type {type(value).__name__}, which a checkpoint "
        "cannot store: use numbers, texts, bytes and arrays, in lists, tuples and dicts"
    )


def _from_json(node: dict[str, Any]) -> Any:
    match node.get(_TYPE):
        case None:
            return node
        case "tuple" | "set" | "dict" as name:
            return {"tuple": tuple, "set": set, "dict": dict}[name](node["items"])
        case "bytes":
            return base64.b64decode(node["base64"])
        case "tensor":  # A loader that takes tensors has imported PyTorch itself.
            return sys.modules["torch"].from_numpy(node["array"])
        case "array" | "scalar" as name:
            flat = np.frombuffer(bytearray(node["data"]), node["dtype"])
            return flat.reshape(node["shape"]) if name == "array" else flat[0]
    raise ValueError(f"its state has the unknown type {node[_TYPE]!r}")
