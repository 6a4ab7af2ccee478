"""Writes a `GraphModel` as JSON, and reads it back without trusting the file.

A graph may come from a download or from another machine. So the file holds no code, and
the reader checks it before anything runs: operators must be in the table of
`operators/`, a node may read only values that exist before it, and names, lists and
shapes must stay within limits.
"""

import base64
import json
import math
import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.external_models.imported import (
    BUILT_IN_LAYERS_FORMAT,
    FORMAT,
)
from diamond.runtime.base.storage.untrusted_json import (
    check_count,
    check_type,
    parse_json,
)
from diamond.runtime.extensions.external_models.graphs.graph import (
    DTYPES,
    KINDS,
    ROLES,
    Graph,
    GraphModel,
    Input,
    Node,
    Ref,
    TensorSpec,
    iter_refs,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import (
    GATHER,
    MAX_RANK,
    MAX_VALUES,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    find_call_problem,
)

MAX_NODES = 100_000
MAX_TENSORS = 20_000
MAX_LIST = 4096
_ARRAY_TYPES = ("<f4", "<f8", "<i8", "<i4", "<i2", "|i1", "|u1", "|b1", "<c8")
_NAME = re.compile(r"[\w-]{1,100}(\.[\w-]{1,100}){0,31}")


def format_model(model: GraphModel) -> bytes:
    """Returns the contents of `graph.json`."""
    graphs = {
        mode: {
            "inputs": graph.inputs,
            "constants": graph.constants,
            "nodes": [*map(_list_fields, graph.nodes)],
            "outputs": graph.outputs,
            "updates": graph.updates,
        }
        for mode, graph in model.graphs.items()
    }
    tensors = {name: spec._asdict() for name, spec in model.tensors.items()}
    version = BUILT_IN_LAYERS_FORMAT if model.has_built_in_layers else FORMAT
    data = {"format": version, "name": model.name, "tensors": tensors, "graphs": graphs}
    data["blocks"] = model.blocks
    return json.dumps(_encode(data), separators=(",", ":")).encode() + b"\n"


def _list_fields(node: Node) -> list[Any]:
    return [*node[:3], *([node.block] if node.block else [])]


def _encode(value: Any) -> Any:
    """Converts references, arrays and non-finite floats to forms that JSON allows."""
    match value:
        case Ref():
            return {value.kind: value.key}
        case np.ndarray():
            text = base64.b64encode(value.tobytes()).decode()
            return [value.dtype.str, value.shape, text]
        case float() if not math.isfinite(value):
            return {"float": str(value)}
        case dict():
            return {key: _encode(x) for key, x in value.items()}
        case list() | tuple():
            return [_encode(x) for x in value]
    return value


def parse_model(data: bytes) -> GraphModel:
    """Reads `graph.json`.

    Raises:
        ValueError: If it is malformed, exceeds a limit, or has an unknown operator.
    """
    try:
        top = check_type(dict, parse_json(data))
        version = check_count(top["format"])
        is_known = 0 < version <= FORMAT or version == BUILT_IN_LAYERS_FORMAT
        _require(is_known, f"it has format {version}: upgrade diamondc")
        entries = top["tensors"].items()
        tensors = {_read_name(name): _read_tensor(**x) for name, x in entries}
        # An alias is a further name of a shared tensor. An export writes the tensor
        # under each alias, which would overwrite any other tensor of that name. So all
        # names and aliases must be distinct.
        names = [*tensors, *(name for x in tensors.values() for name in x.aliases)]
        _limit(names, MAX_TENSORS, "tensors")
        _require(len(set(names)) == len(names), "two tensors have the same name")
        _require(set(top["graphs"]) in ({"train", "eval"}, set()), "it lacks a mode")
        graphs = {mode: _read_graph(tensors, **x) for mode, x in top["graphs"].items()}
        blocks = _limit(top["blocks"] if version > 1 else [], MAX_LIST, "blocks")
        used = {node.block for graph in graphs.values() for node in graph.nodes}
        _require(used <= {"", *blocks}, "a node belongs to an unknown block")
        name, *blocks = map(_read_name, (top["name"], *blocks))
        layers = {x[:at] for x in tensors for at, c in enumerate(x) if c == "."}
        _require(layers >= {*blocks}, "a block has no tensors")
        return GraphModel(
            name,
            tensors,
            graphs,
            tuple(blocks),
            has_built_in_layers=version == BUILT_IN_LAYERS_FORMAT,
        )
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"it is malformed: {error!a:.200}") from error


def _read_tensor(
    shape: Any, kind: Any, role: Any, aliases: Any, value: Any, sharded_dim: Any = None
) -> Any:
    shape, array = _read_shape(shape), None if value is None else _read_array(*value)
    _require(kind in KINDS and role in ROLES, "a tensor is of an unknown kind")
    is_sound = kind != "constant"
    if array is not None:
        is_sound = array.shape == shape and array.dtype.kind != "f"
        is_sound &= kind == "constant" or (kind == "buffer" and not shape)
    _require(is_sound and (len(shape) > 1 or not role), "a tensor contradicts its kind")
    names = tuple(map(_read_name, _limit(aliases, MAX_LIST, "aliases")))
    is_dim = sharded_dim is None or check_count(sharded_dim) < len(shape)
    _require(is_dim, "a tensor lacks its sharded dim")
    return TensorSpec(shape, kind, role, names, array, sharded_dim)


def _read_graph(
    tensors: Any, inputs: Any, constants: Any, nodes: Any, outputs: Any, updates: Any
) -> Graph:
    """Builds a graph from its JSON fields, and checks every operator and reference."""
    known = {Ref("tensor", name) for name in tensors}
    for kind, values in (("input", inputs), ("constant", constants)):
        _limit(values, MAX_NODES, kind + "s")
        known |= {Ref(kind, index) for index in range(len(values))}
    read = []
    for index, (op, args, dim, *block) in enumerate(_limit(nodes, MAX_NODES, "nodes")):
        values = {_read_name(key): _read_argument(x) for key, x in args.items()}
        read.append(Node(_read_name(op), values, dim and check_count(dim), "", *block))
        if problem := find_call_problem(op, values):
            raise ValueError(problem)
        # That operator would let a stored model read the examples of other devices.
        _require(not op.startswith(GATHER), f"only a loss may call `{GATHER}`")
        _require(values.get("dtype") in (None, *DTYPES), "a `dtype` is unknown")
        _require(known >= {*iter_refs(values)}, f"node {index} reads an unknown value")
        known.add(Ref("node", index))
    results = _read_argument(check_type(list, outputs))
    changes = {name: _read_argument(x) for name, x in updates.items()}
    _require(known >= {*results, *changes.values()}, "it returns an unknown value")
    _require(all(tensors[x].kind == "buffer" for x in changes), "it sets a parameter")
    arrays = [_read_array(*x) for x in constants]
    return Graph([_read_input(*x) for x in inputs], arrays, read, results, changes)


def _read_argument(value: Any, may_be_list: bool = True) -> Any:
    match value:
        case {"float": "inf" | "-inf" | "nan" as word}:
            return float(word)
        case dict():
            [(kind, key)] = value.items()
            return Ref(kind, _read_name(key) if kind == "tensor" else check_count(key))
        case list():
            _require(may_be_list, "an argument has nested lists")
            items = _limit(value, MAX_LIST, "items in a list")
            return [_read_argument(x, may_be_list=False) for x in items]
        case int():
            _require(abs(value) <= 2**63, "an integer has more than 64 bits")
        case str():
            _read_name(value)
    return value


def _read_input(dtype: Any, shape: Any) -> Input:
    _require(dtype in DTYPES, "an input has an unknown type")
    is_free = shape[:1] == [None]
    return Input(dtype, (None,) * is_free + _read_shape(shape[is_free:]))


def _read_array(dtype: Any, shape: Any, text: Any) -> NDArray[Any]:
    _require(dtype in _ARRAY_TYPES, "a constant has an unknown type")
    return np.frombuffer(base64.b64decode(text), dtype).reshape(_read_shape(shape))


def _read_shape(sizes: Any) -> tuple[int, ...]:
    shape = tuple(map(check_count, _limit(sizes, MAX_RANK, "dims")))
    _require(math.prod(shape) <= MAX_VALUES, f"the shape {shape} is too large")
    return shape


def _read_name(name: Any) -> str:
    # Names become attributes of modules and keys of checkpoints, and are printed. So
    # they may hold only letters, digits, `_`, `-` and dots.
    _require(bool(_NAME.fullmatch(name)), f"{name!a:.60} is not a name")
    return str(name)


def _limit(items: Any, most: int, what: str) -> list[Any]:
    _require(len(check_type(list, items)) <= most, f"it has more than {most:,} {what}")
    return list(items)


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ValueError(problem)
