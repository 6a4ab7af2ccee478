"""Speeds up `torch.export` by caching symbolic shapes and skipping stack traces.

The batch size is a symbol during a trace. PyTorch derives each tensor's strides, bytes
and contiguity from it with SymPy, although a model has only a few distinct shapes. It
also notes the stack of calls behind each node, which only an error's message needs.
"""

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

from torch.fx.experimental.proxy_tensor import get_proxy_mode
from torch.fx.experimental.sym_node import SymNode

_METHODS = ("add", "sub", "mul", "mod", "eq", "ne", "ge", "gt", "le", "lt", "wrap_int")


@contextlib.contextmanager
def cut_overhead() -> Iterator[None]:
    """Makes arithmetic on symbolic sizes reuse its results, and notes no stacks."""
    results: dict[Any, Any] = {}

    def remember(method: Any) -> Any:
        def call(x: Any, y: Any) -> Any:
            # A result belongs to one set of symbols, and to the tracer that saw it.
            other = (y._expr, y.pytype) if isinstance(y, SymNode) else y
            key = method, x._expr, x.pytype, other, id(x.shape_env), get_proxy_mode()
            if (result := results.get(key)) is None:
                result = results[key] = method(x, y)
            return result

        return call

    methods = {name: remember(getattr(SymNode, name)) for name in _METHODS}
    no_stacks = mock.patch("torch.fx.config.do_not_emit_stack_traces", True)
    with mock.patch.multiple(SymNode, **methods), no_stacks:
        yield
