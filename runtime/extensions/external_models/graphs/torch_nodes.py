"""Copies a program of `torch.export` into a `Graph`, node by node.

An operator that the table in `operators/` lacks is refused, with the line of the user's
code that called it. This module needs PyTorch.
"""

import contextlib
import itertools
import keyword
import re
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from numpy.typing import NDArray

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Input,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.operators.attention import (
    MASKED_ATTENTION,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    find_call_problem,
)
from diamond.runtime.extensions.external_models.graphs.torch_blocks import (
    MARK,
    find_blocks,
)

_DROPPED = ("device", "layout", "pin_memory", "memory_format", "non_blocking")
_LIBRARIES = tuple(
    f"{path}/" for path in (Path(torch.__file__).parent, Path(__file__).parents[3])
)


def convert_program(
    program: Any,
    module: Any,
    specs: dict[str, TensorSpec],
    inputs: Sequence[Input],
    fixed_batch: int | None,
    is_training: bool,
) -> Graph:
    """Copies an exported program into a `Graph`.

    `specs` describe the module's tensors. `fixed_batch` is the batch size if the graph
    holds only for that, and otherwise None.
    """
    signature = program.graph_signature
    names = {f"model.{x}": k for k, spec in specs.items() for x in (k, *spec.aliases)}
    refs = {name: Ref("input", i) for i, name in enumerate(signature.user_inputs)}
    targets = {spec.arg.name: spec.target for spec in signature.input_specs}
    constants: list[NDArray[Any]] = []
    nodes: list[Node] = []
    blocks = {f"model.{name}": name for name in find_blocks(module)}
    # Nodes that no output depends on are removed. These include the assertions that
    # `torch.export` has recorded, so the graph does not check them.
    program.graph.eliminate_dead_code(lambda x: x.op == "output")
    for node in program.graph.nodes:
        if node.op == "call_function":
            refs[node.name] = Ref("node", len(nodes))
            converted = _convert_node(node, refs, fixed_batch)
            nodes.append(converted._replace(block=_find_block(node, blocks)))
        elif (target := targets.get(node.name)) in names:
            refs[node.name] = Ref("tensor", names[target])
        elif target is not None:
            refs[node.name] = Ref("constant", len(constants))
            constants.append(_read_constant(program.constants[target], module))
    updates = {}
    # An evaluation's changes last only for its own call.
    for spec in signature.output_specs if is_training else ():
        if spec.kind.name in ("BUFFER_MUTATION", "PARAMETER_MUTATION"):
            if spec.target not in names or specs[names[spec.target]].kind != "buffer":
                raise ValueError(
                    f"a call changes `{spec.target.removeprefix('model.')}`: only a "
                    "persistent buffer of floats, or of one integer, may change"
                )
            updates[names[spec.target]] = refs[spec.arg.name]
    outputs = [refs[name] for name in signature.user_outputs]
    return Graph(inputs, constants, nodes, outputs, updates)


def _find_block(node: Any, blocks: dict[str, str]) -> str:
    """Returns the block in which a node was traced, given the blocks by their paths."""
    for path, _ in node.meta.get("nn_module_stack", {}).values():
        # A block that is a list is never called itself, but its layers are.
        while path and path not in blocks:
            path = path.rpartition(".")[0]
        if path:
            return blocks[path]
    return ""


def _read_constant(constant: Any, module: Any) -> Any:
    """Returns a constant's value, unless it is a view of a trained parameter.

    As a constant, such a view would keep its first values while the parameter is
    trained, so this function raises a `ValueError` for it.
    """
    for name, x in module.named_parameters():
        if x.requires_grad and x.untyped_storage() is constant.untyped_storage():
            raise ValueError(f"a view of `{name}` is kept: take it in each call")
    return to_numpy(constant)


def name_operator(target: Any) -> str:
    """Returns an operator's name in the table. Arithmetic on sizes is `size_*`."""
    if isinstance(target, torch._ops.OperatorBase):
        return str(target).removeprefix("aten.").removeprefix("diamond.")
    return "getitem" if target.__name__ == "getitem" else f"size_{target.__name__}"


def _convert_node(node: Any, refs: dict[str, Ref], fixed_batch: int | None) -> Node:
    """Converts one call, with all of its arguments named and its defaults filled in."""

    def convert(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [convert(x) for x in value]
        if isinstance(value, torch.dtype):
            name = str(value).removeprefix("torch.").replace("int64", "int")
            name = "complex" if value.is_complex else name
            return "float" if value.is_floating_point else name
        return refs.get(value.name) if isinstance(value, torch.fx.Node) else value

    op = name_operator(node.target)
    args = dict(zip(("x", "other"), node.args, strict=False))
    if isinstance(node.target, torch._ops.OpOverload):
        args = {}
        for i, formal in enumerate(node.target._schema.arguments):
            name = "x" if formal.name in ("self", "input") else formal.name
            default = formal.default_value
            # The signature gives the default `torch.long` as a number, not as a type.
            if name == "dtype" and default is not None:
                default = torch.int64
            x = node.args[i] if i < len(node.args) else node.kwargs.get(name, default)
            if name not in _DROPPED and (name != "generator" or x is not None):
                args[name + "_" * keyword.iskeyword(name)] = x
    # `squeeze` removes dims of size 1. When the graph runs, a device's part of the
    # batch may be a single example, and its batch dim must not vanish then. So the
    # batch dim is taken off the list of dims to squeeze.
    if op == "squeeze.dims":
        sizes = args["x"].meta["val"].shape
        args["dim"] = [d for d in args["dim"] if not sizes or not is_symbolic(sizes[d])]
    place = find_place(node.meta.get("stack_trace") or "")
    # The JAX version of this operator assumes a contiguous tensor without an offset.
    if op.startswith("as_strided"):
        base = args["x"].meta["val"]
        if not base.is_contiguous() or base.storage_offset():
            raise ValueError(f"`{op}` needs a contiguous copy, not a view, {place}")
    if node.meta.get("unbacked_bindings"):
        raise ValueError(
            f"a number or a shape depends on a tensor's values (`{op}`), {place}: keep "
            "tensors instead of `item()`, and mask with `torch.where`"
        )
    is_temporary = op in (MARK, MASKED_ATTENTION)
    if not is_temporary and (problem := find_call_problem(op, args)):
        raise ValueError(f"{problem}, {place}: compute it with other operators")
    values = {name: convert(x) for name, x in args.items()}
    return Node(op, values, _find_batch_dim(node, fixed_batch), place)


def _find_batch_dim(node: Any, fixed_batch: int | None) -> int | None:
    """Returns the dim of a node's first result that grows with the batch, if any.

    With a fixed batch size, this is a guess: the first dim whose length is a multiple
    of the batch size.
    """
    value = node.meta.get("val")
    first = value[0] if isinstance(value, list | tuple) and value else value
    sizes = list(enumerate(getattr(first, "shape", ())))
    if fixed_batch is None:
        return next((dim for dim, size in sizes if is_symbolic(size)), None)
    if "instance_norm" in str(node.meta.get("torch_fn")):
        return 1
    dims = (d for d, size in sizes if is_symbolic(size) or size % fixed_batch == 0)
    return next(dims, None)


def select_frames(tracer: Any, frames: traceback.StackSummary) -> Any:
    """Returns a stack's frames that lie inside the traced call, outside PyTorch."""
    inside = itertools.dropwhile(lambda frame: frame.name != "forward", frames)
    own = [frame for frame in inside if not frame.filename.startswith(_LIBRARIES[0])]
    return traceback.StackSummary.from_list(own)


def find_place(stack: str) -> str:
    """Returns the innermost line of a traceback that is neither PyTorch's nor ours."""
    frames = re.findall(r'File "([^"]+)", line (\d+).*\n(?!\s*File ) *(.*)', stack)
    standard = f"{Path(contextlib.__file__).parent}/"
    for path, line, code in reversed(frames):
        is_standard = path.startswith(standard) and "-packages/" not in path
        if not is_standard and not path.startswith((*_LIBRARIES, "<")):
            return f"at {path}:{line} (`{code}`)"
    return "in one of PyTorch's own layers"


def to_numpy(tensor: Any, copy: bool = True) -> Any:
    """Returns a tensor's values, with floats in at least fp32."""
    if tensor.dtype == torch.int64 and (tensor != tensor.int()).any():
        raise ValueError("a tensor has integers beyond 32 bits: use smaller ones")
    is_narrow = tensor.is_floating_point() and tensor.dtype.itemsize < 4
    array = (tensor.float() if is_narrow else tensor).numpy(force=True)
    return array.copy() if copy else array


def is_symbolic(size: Any) -> bool:
    """Returns whether a size depends on that of the batch."""
    return isinstance(size, torch.SymInt) and bool(size.node.expr.free_symbols)
