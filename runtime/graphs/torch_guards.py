"""Keeps what `torch.export` would drop in silence, or refuses it."""

import contextlib
import random
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from diamond.runtime.console.user_warnings import warn_user


@contextlib.contextmanager
def guard_forward(module: Any) -> Iterator[None]:
    """Watches the user's code while it is traced."""
    for name, part in (*module.named_modules(), *module.named_parameters()):
        if part._backward_hooks or getattr(part, "_backward_pre_hooks", None):
            raise ValueError(f"`{name}` has a backward hook, which no graph can hold")
    before = _read_generators()
    refuse: Any = classmethod(_refuse_function)
    with _Gradients(), mock.patch.object(torch.autograd.Function, "apply", refuse):
        yield
    if _read_generators() != before:
        warn_user(
            "the PyTorch code draws from `random` or `numpy.random`, and every step "
            "will repeat those numbers: use `torch.rand`"
        )


def _read_generators() -> Any:
    state: Any = np.random.get_state()
    return random.getstate(), state[1].tobytes(), state[2:]


def _refuse_function(cls: type, *args: Any, **kwargs: Any) -> None:
    raise ValueError(
        f"`{cls.__name__}` has its own `backward`, which no graph can hold: write it "
        "with `detach`, as in `x + (f(x) - x).detach()`"
    )


class _Gradients(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Spells `no_grad` and `.data` as `detach`, the one form that reaches the graph."""

    _last_draw: Any = None

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = getattr(function, "__name__", ""), kwargs or {}
        if getattr(getattr(function, "__self__", None), "__name__", "") == "data":
            if name == "__get__":
                return args[0].detach()
            raise ValueError("a graph cannot set `.data`: use `copy_` on a buffer")
        if name == "register_hook":
            raise ValueError("no graph can hold a backward hook")
        if name == "detach_":
            raise ValueError("a graph loses `detach_()`: write `x = x.detach()`")
        # LayerDrop branches on a draw even where its rate is 0.
        is_draw = name in ("lt", "__lt__") and args[0] is self._last_draw
        if is_draw and isinstance(args[1], int | float) and args[1] <= 0:
            return False
        if torch.is_grad_enabled():
            result = function(*args, **kwargs)
        else:  # The first argument may be written in place.
            result = function(*args[:1], *_detach(args[1:]), **_detach(kwargs))
            result = result if args and result is args[0] else _detach(result)
        if name == "rand" and result.ndim == 0:
            self._last_draw = result
        return result


def _detach(tree: Any) -> Any:
    if isinstance(tree, torch.Size):
        return tree
    return tree_map_only(
        torch.Tensor, lambda x: x.detach() if x.is_floating_point() else x, tree
    )
