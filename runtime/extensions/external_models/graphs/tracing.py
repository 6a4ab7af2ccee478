"""Turns PyTorch code into a `Graph`, by way of `torch.export`.

This module needs PyTorch, which is an optional dependency. `trace` takes three steps:

1. `torch.export` runs the code on stand-in tensors whose batch size is a symbol. The
   batch size is *free* if the code does not depend on it, and the graph then serves any
   batch. Otherwise the graph accepts only the size that it was traced for.
2. PyTorch decomposes the operators that the table in `operators/` lacks into simpler
   ones.
3. `torch_nodes.py` copies the result into a `Graph`.
"""

import contextlib
import io
import logging
import re
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import torch
from numpy.typing import NDArray

from diamond.compiler.backend.collector import pause_collector
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.extensions.external_models.graphs import (
    torch_blocks,
    torch_experts,
)
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Input,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.node_order import (
    sort_first_nodes,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import find_row
from diamond.runtime.extensions.external_models.graphs.tensor_plan import (
    add_tensor_plan,
)
from diamond.runtime.extensions.external_models.graphs.torch_blocks import (
    expand_repeats,
    find_blocks,
)
from diamond.runtime.extensions.external_models.graphs.torch_delta_rule import (
    replace_delta_rule,
)
from diamond.runtime.extensions.external_models.graphs.torch_guards import (
    guard_forward,
    list_tensors,
)
from diamond.runtime.extensions.external_models.graphs.torch_nodes import (
    convert_program,
    find_place,
    is_symbolic,
    name_operator,
    select_frames,
    to_numpy,
)
from diamond.runtime.extensions.external_models.graphs.torch_overhead import (
    cut_overhead,
)
from diamond.runtime.extensions.external_models.graphs.torch_positions import (
    fix_frequencies,
)
from diamond.runtime.extensions.external_models.graphs.torch_replay import Replay
from diamond.runtime.extensions.external_models.graphs.torch_state import export_call

_FILTER_FRAMES = "torch.fx.proxy.TracerBase._filter_traceback_frames"
# The batch size counts as free if the code takes the same branches for all of these
# sizes. Other sizes are not tested, and are assumed to take those branches too.
_BATCH_SIZES = (*range(2, 20), 32, 64, 100, 128, 256, 512, 1024)


def trace_model(
    module: Any, function: Callable[..., Sequence[Any]], inputs: Sequence[Input]
) -> GraphModel:
    """Returns a model with two graphs of `function`, for training and evaluation.

    They are one object if the module computes the same in both modes.
    """
    replay = Replay(module, function)
    graph = sort_first_nodes(trace(module, replay, inputs, True))
    graphs = {"train": graph, "eval": graph}
    if not replay.is_same or graph.updates:
        graphs["eval"] = sort_first_nodes(trace(module, function, inputs, False))
    name, tensors = type(module).__name__, describe_tensors(module)
    return GraphModel(name, tensors, graphs, find_blocks(module))


def trace_distinct_blocks(
    module: Any, function: Any, inputs: Sequence[Input], log: NoteFn
) -> GraphModel:
    """Like `trace_model`, but traces equal blocks once, or tells `log` why it cannot.

    The caller must compare the result with PyTorch, as `torch_blocks.py` explains.
    """
    for empties in (True, False):
        repeats = torch_blocks.skip_repeats(module, function, empties)
        try:
            with repeats as skipping, cut_overhead():
                graphs = trace_model(module, skipping, inputs).graphs
        except Exception as error:  # The last trace raises the model's own errors.
            reason = str(error)
            continue
        # The repeats may have had no tensors, so the module is described again.
        tensors = describe_tensors(module)
        return GraphModel(type(module).__name__, tensors, graphs, find_blocks(module))
    model = trace_model(module, function, inputs)
    log(f"every block was traced, since tracing equal ones once has failed: {reason}")
    return model


def describe_tensors(module: Any) -> dict[str, TensorSpec]:
    """Describes a module's `state_dict`. A tied tensor goes by its first name."""
    for layer in module.modules():
        if getattr(layer, "is_quantized", False) and layer.config.quantization_config:
            raise ValueError("it is quantized: run `diamondc import` on its folder")
    names: dict[Any, list[str]] = {}
    for name, tensor in list_tensors(module).items():
        if torch.nn.parameter.is_lazy(tensor):
            raise ValueError(f"`{name}` is lazy: call the module once beforehand")
        names.setdefault(tensor, []).append(name)
    specs = {}
    for tensor, (name, *aliases) in names.items():
        kind, role, value = "buffer", "", None
        if not tensor.is_floating_point():
            if tensor.requires_grad:
                raise ValueError(f"`{name}` is complex: store it with `view_as_real`")
            kind, value = "constant" if tensor.ndim else "buffer", to_numpy(tensor)
        elif isinstance(tensor, torch.nn.Parameter):
            kind = "parameter" if tensor.requires_grad else "frozen"
            path, _, last = name.rpartition(".")
            layer = module.get_submodule(path)
            role = _find_role(layer) if last == "weight" else ""
            role = role or torch_experts.find_expert_role(layer, last)
        specs[name] = TensorSpec(tuple(tensor.shape), kind, role, tuple(aliases), value)
    return add_tensor_plan(module, specs)


def read_weights(module: Any, copy: bool = True) -> dict[str, NDArray[Any]]:
    """Returns a module's float tensors by name, in at least fp32, as copies or not."""
    tensors, specs = list_tensors(module), describe_tensors(module)
    return {k: to_numpy(tensors[k], copy) for k, x in specs.items() if x.value is None}


def _find_role(layer: Any) -> str:
    """Returns the key in `ROLES` that describes the layout of a layer's weight."""
    nn = torch.nn
    if isinstance(layer, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d):
        return "matrix"
    if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        return "table"
    # GPT-2 calls its linear layer `Conv1D`, and stores the matrix transposed.
    return "transposed" if type(layer).__name__ == "Conv1D" else ""


def trace(
    module: Any,
    function: Callable[..., Sequence[Any]],
    inputs: Sequence[Input],
    is_training: bool,
) -> Graph:
    """Traces `function(*tensors) -> tensors`, which may use `module` in any way.

    Args:
        module: The module that owns the tensors. It is left unchanged.
        function: The code to trace.
        inputs: The type and the full shape of each argument. The first size is the
            batch's, which the graph leaves free if it can.
        is_training: If true, each layer is traced in the mode that it is in. If false,
            all layers are traced in evaluation mode.

    Raises:
        ValueError: If the code fails, or does something that a graph cannot record.
    """
    batch = next((x.shape[0] for x in inputs if x.shape), None) or 1

    def export(size: int) -> Any:
        return export_call(
            module,
            function,
            is_training,
            lambda call: _export(module, call, inputs, batch, size, is_training),
        )

    with _trace_quietly(), pause_collector():
        # PyTorch treats a size of 1 as a constant, so trace with at least 2.
        program = export(max(batch, 2))
        if batch == 1 and not _is_batch_free(program):
            program = export(1)
        table = torch.export.default_decompositions()
        table.update(torch._decomp.get_decompositions([torch.ops.aten.grid_sampler_2d]))
        for op in list(table.keys()):
            if find_row(name_operator(op)):
                del table[op]
        is_free = _is_batch_free(program)
        program = program.run_decompositions(table)
    if is_free:
        inputs = [
            Input(x.dtype, (None, *x.shape[1:])) if x.shape[:1] == (batch,) else x
            for x in inputs
        ]
    specs = describe_tensors(module)
    fixed_batch = None if is_free else batch
    graph = convert_program(program, module, specs, inputs, fixed_batch, is_training)
    return expand_repeats(graph)


@contextlib.contextmanager
def _trace_quietly() -> Iterator[None]:
    """Hides PyTorch's logs, and turns its errors into short ones."""
    level = logging.root.manager.disable
    logging.disable(logging.ERROR)  # A failure would print the graph so far, twice.
    try:
        with (
            warnings.catch_warnings(record=True) as caught,
            contextlib.redirect_stderr(io.StringIO()),
            torch.enable_grad(),
            # PyTorch would note a node's line only inside methods named `forward`, and
            # so never in a loss.
            mock.patch(_FILTER_FRAMES, select_frames, create=True),
        ):
            warnings.simplefilter("ignore", FutureWarning)
            warnings.simplefilter("ignore", DeprecationWarning)
            # PyTorch warns of every tensor that a call stores in an attribute.
            # `export_call` warns only of those that a later call would read.
            warnings.filterwarnings("ignore", "The tensor attribute")
            yield
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        # PyTorch names symbolic sizes `s0`, `s1` and so on, which mean nothing to the
        # user.
        reason = re.sub(r"\bs\d+\b", "N", reason)
        verb = "fails when traced"
        if "DataDependent" in type(error).__name__:
            verb = "has no graph"
            reason = "it branches on a tensor's value or reads it: use `torch.where`"
        place = find_place("".join(traceback.format_tb(error.__traceback__)))
        raise ValueError(f"PyTorch code {verb} {place}: {reason}") from error
    finally:
        logging.disable(level)
    for each in caught:
        warnings.warn_explicit(each.message, each.category, each.filename, each.lineno)


def _export(
    module: Any,
    function: Any,
    inputs: Sequence[Input],
    batch: int,
    size: int,
    is_training: bool,
) -> Any:
    """Exports `function`, with `size` in place of each leading dim of size `batch`."""
    originals = list_tensors(module)

    class Call(torch.nn.Module):  # type: ignore[misc]
        def forward(self, tensors: list[Any]) -> Any:
            with (
                guard_forward(module, originals, is_training),
                torch_experts.replace_experts(),
                replace_delta_rule(module),
                fix_frequencies(module),
            ):
                return tuple(function(*tensors))

    call = Call()
    call.model = module
    like = next(
        (x for x in module.parameters() if x.is_floating_point()), torch.ones(1)
    )
    dtypes = {"float": like.dtype, "int": torch.int64, "complex": torch.complex64}
    examples, dims = [], []
    for name, shape in inputs:
        has_batch = shape[:1] == (batch,)
        dtype = dtypes.get(name) or getattr(torch, name)
        sizes = (size, *shape[1:]) if has_batch else shape
        examples.append(torch.zeros(sizes, dtype=dtype, device=like.device))
        dims.append({0: torch.export.Dim.AUTO} if has_batch and size > 1 else None)
    program = torch.export.export(call, (examples,), dynamic_shapes=(dims,))
    names = zip(program.graph_signature.user_inputs, dims, strict=True)
    values = {node.name: node.meta.get("val") for node in program.graph.nodes}
    program.batch_sizes = [values[name].shape[0] for name, dim in names if dim]
    return program


def _is_batch_free(program: Any) -> bool:
    """Returns whether an exported program holds for all of `_BATCH_SIZES`."""
    sizes = program.batch_sizes
    if not sizes or not all(map(is_symbolic, sizes)):
        return False
    # If the code branches on the batch size, the graph has only the branch that was
    # taken. PyTorch records the branch's condition separately, as a *guard*. The graph
    # is valid for the sizes at which all guards are true.
    guards = {guard.expr for guard in sizes[0].node.shape_env.guards}
    return all(
        guard.xreplace(dict.fromkeys(guard.free_symbols, size))
        for guard in guards
        for size in _BATCH_SIZES
    )
