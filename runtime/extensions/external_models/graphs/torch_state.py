"""Deals with the state that a PyTorch module keeps in Python, outside its `state_dict`.

Python runs only while a module is traced, and the graph then repeats that one call at
every step. This has three consequences, which `export_call` handles:

- The trace must leave the caller's module as it was, so all attributes are put back.
- A module's own `train` method may compute with the weights, as when it folds an
  adapter into a matrix. So `eval()` is called inside the trace, and becomes part of the
  graph.
- What one call stores for the next is lost, which gets a warning. An attribute that
  each call sets before it reads it is harmless, and so is a cache of a constant.
"""

import contextlib
import numbers
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch.utils._pytree import tree_leaves

from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.extensions.external_models.graphs.torch_guards import list_tensors

_UNSET = object()
_NUMBERS = (numbers.Number, str, torch.SymInt, torch.SymFloat)
_DRAWS = re.compile(r"rand\w*|normal_?|uniform_|bernoulli_?|multinomial|dropout")
# These functions read only the shape or the type of their first argument, and the next
# ones only that of their other arguments.
_IGNORES_FIRST = re.compile(r"new(_\w+)?|\w+_like")
_IGNORES_OTHERS = re.compile(r"to|\w+_as")


def export_call(
    module: Any,
    function: Callable[..., Any],
    is_training: bool,
    export: Callable[[Callable[..., Any]], Any],
) -> Any:
    """Returns `export(function)`, with `module` in training or in evaluation mode."""
    original, stores_tensors = _Attributes(module.modules()), False

    def call(*tensors: Any) -> Any:
        nonlocal stores_tensors
        if not is_training:
            module.eval()
            return function(*tensors)
        before = _Attributes(module.modules(), list_tensors(module).values())
        with _watch_reads(original, before) as first_reads:
            outputs = function(*tensors)
        _warn_of_numbers(before, first_reads)
        stores_tensors = bool(before.find_new_tensors())
        return outputs

    def call_twice(*tensors: Any) -> None:
        before = _Attributes(original.layers.values(), list_tensors(module).values())
        with _Flow(tensors) as flow:
            function(*tensors)
            stored, flow.used = before.find_new_tensors(), set()
            function(*tensors)
        kept = before.find_new_tensors()
        for key, change in stored.items():
            if key in flow.used and (key in flow.varying or key not in kept):
                lost.add(f"`{change.name}` of `{type(change.layer).__name__}`")
        raise RuntimeError  # The graph of these calls is not needed.

    lost: set[str] = set()
    try:
        program = export(call)
        # Only a second call shows whether it reads the tensors that the first has left.
        if stores_tensors:
            original.restore()
            with contextlib.suppress(Exception):
                export(call_twice)
    finally:
        original.restore()
    for name in sorted(lost):
        warn_user(
            f"each call forgets {name}, although the next call reads it: keep it in a "
            "persistent buffer, with `register_buffer`"
        )
    return program


@contextlib.contextmanager
def undo_changes(module: Any) -> Iterator[None]:
    """Puts the attributes of all of a module's layers back when the block ends."""
    original = _Attributes(module.modules())
    try:
        yield
    finally:
        original.restore()


class _Change(NamedTuple):
    """A new value of a layer's attribute `name`, or of the entry `key` inside it."""

    layer: Any
    name: str
    key: Any
    is_entry: bool
    old: Any
    new: Any


class _Attributes:
    """A copy of layers' attributes, and of the lists, dicts and objects in them.

    `tensors` are those of the `state_dict`. A graph keeps their values, so an
    assignment to one of them, or of one of them, does not count as a change.
    """

    def __init__(self, layers: Iterable[Any], tensors: Iterable[Any] = ()) -> None:
        self._tensors = {id(x): x for x in tensors}
        self._copies: list[tuple[Any, str, Any, dict[Any, Any]]] = []
        self.layers: dict[int, Any] = {}
        for layer in layers:
            self.add(layer)

    def add(self, layer: Any) -> None:
        """Copies a layer's attributes, unless that was done before."""
        if id(layer) in self.layers:
            return
        self.layers[id(layer)] = layer
        for name, x in {"": vars(layer), **vars(layer)}.items():
            if not (callable(x) or isinstance(x, dict | torch.Tensor | ModuleType)):
                x = getattr(x, "__dict__", x)
            if isinstance(x, dict | list | deque):
                self._copies.append((layer, name, x, _list_entries(x)))

    def iter_changes(self) -> Iterator[_Change]:
        """Yields the values that were set since the copy."""
        for layer, name, holder, copy in self._copies:
            is_entry = name not in ("", "_buffers", "_parameters")
            for key, new in _list_entries(holder).items():
                old = copy.get(key, _UNSET)
                if new is not old and id(old) not in self._tensors:
                    attribute = name if is_entry else key
                    yield _Change(layer, attribute, key, is_entry, old, new)

    def find_new_tensors(self) -> dict[int, _Change]:
        """Returns the change that has stored each new tensor, by the tensor's `id`."""
        return {
            id(x): change._replace(new=x)
            for change in self.iter_changes()
            for x in tree_leaves(change.new)
            if isinstance(x, torch.Tensor) and id(x) not in self._tensors
        }

    def restore(self) -> None:
        """Undoes all changes, in place, since a hook may hold the same list or dict."""
        for _, _, holder, copy in self._copies:
            now = _list_entries(holder)
            if now.keys() != copy.keys() or any(now[k] is not copy[k] for k in now):
                holder.clear()
                if isinstance(holder, dict):
                    holder.update(copy)
                else:
                    holder.extend(copy.values())


def _list_entries(holder: Any) -> dict[Any, Any]:
    return dict(holder if isinstance(holder, dict) else enumerate(holder))


@contextlib.contextmanager
def _watch_reads(*copies: _Attributes) -> Iterator[dict[tuple[int, str], Any]]:
    """Yields a dict that gets the value of each attribute when it is first read.

    A layer that is called but is no part of the model, such as a criterion, is added to
    the `copies` before its call.
    """
    first_reads: dict[tuple[int, str], Any] = {}

    def read(layer: Any, name: str) -> Any:
        for each in copies if name == "forward" else ():
            each.add(layer)
        own = object.__getattribute__(layer, "__dict__")
        first_reads.setdefault((id(layer), name), own.get(name, _UNSET))
        return object.__getattribute__(layer, name)

    with mock.patch.object(torch.nn.Module, "__getattribute__", read):
        yield first_reads


def _warn_of_numbers(before: _Attributes, first_reads: dict[Any, Any]) -> None:
    """Warns of each flag or number that a call has first read and then changed."""
    stored = before.find_new_tensors().values()
    for layer, name, key, is_entry, old, new in before.iter_changes():
        # Texts are compared, since comparing a symbolic size would fix the batch size.
        if not isinstance(new, _NUMBERS) or repr(new) == repr(old):
            continue
        # A classifier of `transformers` notes its kind of loss in its config, and every
        # call would note the same.
        if (name, key) == ("config", "problem_type") and old is None:
            continue
        is_read = first_reads.get((id(layer), name), first_reads) is old
        # A layer that caches a tensor, such as a mask, often notes its length beside
        # it.
        sizes = {repr(n) for x in stored if x.layer is layer for n in x.new.shape}
        is_length = repr(new) in sizes - {"1"}
        if (old is not _UNSET if is_entry else is_read) and not is_length:
            warn_user(
                f"a call changes `{name}` of `{type(layer).__name__}`, but Python runs "
                "only while a module is traced, so every step sees the first value: "
                "keep it in a buffer, and choose by it with `torch.where`"
            )


class _Flow(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Follows which tensors are used, and which differ from step to step.

    Attributes:
        used: The `id` of each tensor from which another was computed.
        varying: The tensors that depend on the inputs, on trained parameters or on
            random numbers, by their `id`.
    """

    def __init__(self, inputs: Iterable[Any]) -> None:
        self.used: set[int] = set()
        self.varying = {id(x): x for x in inputs}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        name = getattr(function, "__name__", "")
        result = function(*args, **kwargs or {})
        read = args[bool(_IGNORES_FIRST.fullmatch(name)) :], kwargs
        operands = _list_tensors(args[:1] if _IGNORES_OTHERS.fullmatch(name) else read)
        if results := _list_tensors(args[0] if name == "__setitem__" else result):
            self.used.update(map(id, operands))
            varies = any(x.requires_grad or id(x) in self.varying for x in operands)
            if varies or _DRAWS.fullmatch(name):
                self.varying |= {id(x): x for x in results}
        return result


def _list_tensors(tree: Any) -> list[Any]:
    return [x for x in tree_leaves(tree) if isinstance(x, torch.Tensor)]
