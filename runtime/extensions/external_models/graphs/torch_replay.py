"""Finds out whether a module computes the same in evaluation as in training.

Most language models do, and then one trace serves both modes. Their settings cannot
prove it, since any code may read `training`. So the calls of PyTorch are recorded while
the module is traced for training, and its code then runs again in evaluation mode. In
this *replay*, each call must equal the recorded one, and is answered with the recorded
result. That takes almost no time, and adds nothing to the trace.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch
from torch.utils._pytree import tree_flatten

from diamond.runtime.extensions.external_models.graphs.torch_state import undo_changes


class Replay(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Stands in for `function`. After a call, `is_same` says if both modes agree."""

    def __init__(self, module: Any, function: Callable[..., Any]) -> None:
        self._module, self._function = module, function

    def __call__(self, *tensors: Any) -> Any:
        """Returns the function's results in the mode that the module is in."""
        self._calls = deque[Any]()
        self.is_same = self._is_replaying = False
        with self:
            outputs = self._function(*tensors)
        self._is_replaying = True
        # PyTorch's tracer keeps a stack of the layers that are running, which an error
        # would leave unbalanced. So the replay calls the layers without the tracer.
        layer = torch.nn.Module
        untraced = mock.patch.object(layer, "__call__", layer._wrapped_call_impl)
        # An error of the module's own is raised again by the trace for evaluation.
        with undo_changes(self._module), contextlib.suppress(Exception), untraced, self:
            self._module.eval()
            again = self._function(*tensors)
            self.is_same = not self._calls and _describe(again) == _describe(outputs)
        return outputs

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        # Dropout at a rate of 0 is told the mode, but does nothing in either.
        is_idle = function is torch.nn.functional.dropout and kwargs["p"] == 0
        call = function, _describe((args, {} if is_idle else kwargs))
        if not self._is_replaying:
            # The arguments are kept, so that no other object can get the same `id`.
            self._calls.append((call, function(*args, **kwargs), args, kwargs))
            return self._calls[-1][1]
        if call != self._calls[0][0]:
            raise ValueError("the modes differ")
        return self._calls.popleft()[1]


def _describe(tree: Any) -> Any:
    """Describes arrays by their identity, and all else by its text.

    Comparing a symbolic size itself would tie the graph to one batch size.
    """
    leaves, structure = tree_flatten(tree)
    return structure, [id(x) if hasattr(x, "__dlpack__") else repr(x) for x in leaves]
