"""Runs a PyTorch model while loading each weight from disk only when it is used.

Each matrix of such a model is a *placeholder*, which has the right shape but repeats a
single NaN. That is all that tracing needs. When the model really runs, each of
PyTorch's functions that gets a placeholder is given the stored values instead, for that
call only. Vectors and buffers are small, so the model holds them.
"""

import contextlib
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch.utils._pytree import tree_leaves, tree_map

from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.graphs.torch_blocks import find_blocks
from diamond.runtime.extensions.external_models.imported.comparison import Comparison
from diamond.runtime.extensions.external_models.imported.router_ties import Selections
from diamond.runtime.extensions.external_models.imported.sliced_weights import (
    SlicedWeights,
)

# A placeholder answers these itself, since they need no values.
_PROPERTIES = ("shape", "dtype", "device", "ndim", "requires_grad", "size", "dim")


def fill_model(model: Any, weights: SlicedWeights) -> None:
    """Moves a model of `transformers` from the device `meta` to the CPU.

    The library initializes the tensors that `weights` lacks. These include buffers that
    no file holds, such as the frequencies of rotary positions.
    """
    given = {}
    for name, x in (*model.named_parameters(), *model.named_buffers()):
        if name in weights.tensors:
            given[name] = x
        elif x.is_meta:
            _set_values(x, torch.zeros_like(x, device="cpu"))
            continue
        x._is_hf_initialized = True
    model.initialize_weights()
    for name, x in given.items():
        if x.ndim > 1 and isinstance(x, torch.nn.Parameter):
            _set_values(x, torch.tensor(torch.nan).expand(x.shape))
        else:
            _set_values(x, torch.from_numpy(weights.read(name)))


def _set_values(tensor: Any, values: Any) -> None:
    """Changes a tensor's device in place, so that layers go on sharing it."""
    if isinstance(tensor, torch.nn.Parameter):
        values = torch.nn.Parameter(values, values.is_floating_point())
    torch.utils.swap_tensors(tensor, values)


class _Reading(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Gives PyTorch's functions the stored values of a model's placeholders."""

    def __init__(self, model: Any, weights: SlicedWeights) -> None:
        self._weights = weights
        named = model.named_parameters()
        self._names = {id(x): name for name, x in named if name in weights.tensors}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        op = getattr(function, "__name__", "")
        if (function.__self__.__name__ if op == "__get__" else op) in _PROPERTIES:
            return function(*args, **kwargs)
        first, second, *_ = (self._names.get(id(x)) for x in (*args, None, None))
        if op in ("linear", "embedding") and second and self._weights.is_large(second):
            x, *rest = map(self._read, (args[0], *args[2:]))
            operator = getattr(self._weights, op)
            return torch.from_numpy(operator(x, second, *rest, **kwargs))
        # A mixture takes one expert at a time from its stacked weights, and Gemma 4
        # takes the row for padding from its table of tokens.
        if op == "__getitem__" and first:
            row, *rest = args[1] if type(args[1]) is tuple and args[1] else [args[1]]
            if (type(row) is int or getattr(row, "shape", None) == ()) and row >= 0:
                return torch.from_numpy(self._weights.read(first, int(row)))[0, *rest]
        args, kwargs = tree_map(self._read, (args, kwargs))
        return function(*args, **kwargs)

    def _read(self, x: Any) -> Any:
        name = self._names.get(id(x))
        return torch.from_numpy(self._weights.read(name)) if name else x


@contextlib.contextmanager
def stream_weights(
    model: Any, weights: SlicedWeights, verb: str, log: LogFn, num_calls: int = 1
) -> Iterator[None]:
    """Lets the body evaluate the model `num_calls` times, and tells the progress."""
    blocks = map(model.eval().get_submodule, find_blocks(model))
    sizes = {block: sum(x.nbytes for x in block.parameters()) for block in blocks}
    total = num_calls * sum(sizes.values())
    gauge = Gauge(f"{verb} blocks in fp32", total, log, is_link=False)

    def count(layer: Any, *_: Any) -> None:
        if layer in sizes:
            gauge.add(sizes[layer])

    # With a hook of its own, each block would look unlike all others to `skip_repeats`.
    hook = torch.nn.modules.module.register_module_forward_hook(count)
    with hook, torch.no_grad(), _Reading(model, weights):
        yield


class _HeadReachedError(Exception):
    """Ends a model's call early, and carries the input of its output layer."""


@contextlib.contextmanager
def skip_head(model: Any) -> Iterator[None]:
    """Makes a language model's `logits` the far smaller input of its output layer."""
    original = model.forward

    def stop(_: Any, inputs: Any) -> None:
        raise _HeadReachedError(*inputs)

    def forward(*args: Any, **kwargs: Any) -> Any:
        try:
            return original(*args, **kwargs)
        except _HeadReachedError as reached:
            return SimpleNamespace(logits=reached.args[0])

    # A model that names no output layer runs to its end.
    head = model.get_output_embeddings() or torch.nn.Identity()
    patch = mock.patch.object(model, "forward", forward)
    with head.register_forward_pre_hook(stop), patch:
        yield


@contextlib.contextmanager
def keep_in_step(model: Any, comparison: Comparison) -> Iterator[None]:
    """Runs the graph one block behind the model, while the body calls that once."""
    latest = None
    sources = {repeat.source for repeat in comparison.skipped.values()}
    source_masks: dict[str, dict[int | str, Any]] = {}

    def begin(name: str, _: Any, args: Any, kwargs: Any) -> None:
        comparison.advance(name)
        # A block that is called several times in a row has yet to run in the graph.
        if name not in comparison.expected:
            selections.calls.clear()
        masks = _select_masks(args, kwargs)
        if name in sources:
            source_masks[name] = masks
        # The short row cannot have told a wide window from full attention.
        repeat = comparison.skipped.get(name)
        if repeat and not _are_equal(masks, source_masks.get(repeat.source, {})):
            del comparison.skipped[name]

    def run_or_skip(name: str, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
        return latest if name in comparison.skipped else forward(*args, **kwargs)

    def end(name: str, _: Any, inputs: Any, outputs: Any) -> None:
        nonlocal latest
        latest = outputs
        tensors = filter(torch.is_tensor, tree_leaves(outputs))
        floats = (x for x in tensors if x.is_floating_point() and x.numel())
        # These are copies, since later code may change the originals in place.
        comparison.expected[name] = [x.numpy().copy() for x in floats]

    with Selections() as selections, selections.follow(), contextlib.ExitStack() as on:
        for name in comparison.blocks:
            block = model.get_submodule(name)
            on.push(
                block.register_forward_pre_hook(partial(begin, name), with_kwargs=True)
            )
            on.push(block.register_forward_hook(partial(end, name)))
            if name in comparison.skipped:
                forward = partial(run_or_skip, name, block.forward)
                on.enter_context(mock.patch.object(block, "forward", forward))
        yield


def _select_masks(args: Any, kwargs: Any) -> dict[int | str, Any]:
    """Returns the tensors among a block's arguments, except for its activations."""
    arguments = [*enumerate(args), *kwargs.items()]
    tensors = [(key, x) for key, x in arguments if torch.is_tensor(x)]
    return dict(tensors[1:])


def _are_equal(first: dict[int | str, Any], second: dict[int | str, Any]) -> bool:
    return first.keys() == second.keys() and all(
        x is second[key] or torch.equal(x, second[key]) for key, x in first.items()
    )
