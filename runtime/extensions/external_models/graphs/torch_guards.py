"""Guards against PyTorch code whose effect `torch.export` would silently lose.

An exported graph records only the forward computation, and JAX derives the gradients
from that. A model that changes its gradients by other means would thus train
differently without any error. Where possible, the guards rewrite such code: `no_grad`
and `.data` become `detach`, and an assignment to a buffer becomes a write in place.
They refuse backward hooks, custom `autograd.Function`s, and writes in place that
autograd does not see. Random numbers from outside PyTorch are a hazard, since the graph
stores them as constants and repeats them at every step.
"""

import contextlib
import random
import re
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.base.console.user_warnings import warn_user

_DETECT_CAUSAL = "torch.nn.modules.transformer._detect_is_causal_mask"
_WRITES = re.compile(r"(?!requires_grad)[a-z]\w*_|__setitem__")


def list_tensors(module: Any) -> dict[str, Any]:
    """Returns the parameters and the persistent buffers, under each of their names."""
    saved = module.state_dict(keep_vars=True).keys()
    buffers = {name: x for name, x in _list_buffers(module).items() if name in saved}
    return dict(module.named_parameters(remove_duplicate=False)) | buffers


@contextlib.contextmanager
def guard_forward(
    module: Any, originals: dict[str, Any], is_training: bool
) -> Iterator[None]:
    """Applies the guards while the body traces a call of `module`.

    `originals` is the result of `list_tensors` from before the trace, during which
    `torch.export` replaces the module's tensors with stand-ins, which have their shapes
    and types but no values. An evaluation has no gradients, so it may write to any
    tensor.
    """
    for name, part in (*module.named_modules(), *module.named_parameters()):
        if part._backward_hooks or getattr(part, "_backward_pre_hooks", None):
            raise ValueError(f"`{name}` has a backward hook, which no graph can hold")
    before, buffers = _read_generators(), _list_buffers(module)
    traced = list_tensors(module)
    refuse: Any = classmethod(_refuse_function)
    with (
        _Gradients({id(x): traced[name] for name, x in originals.items()}, is_training),
        mock.patch.object(torch.autograd.Function, "apply", refuse),
        # `nn.Transformer` tests whether a mask is causal by reading its values, which
        # tracing cannot do. The answer only selects a faster kernel, so the test is
        # replaced by the caller's own flag `is_causal`.
        mock.patch(_DETECT_CAUSAL, lambda mask, is_causal, size: bool(is_causal)),
        # A distribution checks its arguments by reading their values. A graph drops all
        # assertions, so these checks are turned off too.
        mock.patch.object(torch.distributions.Distribution, "_validate_args", False),
    ):
        yield
    # The graph records a write in place, but not an assignment such as `self.mean =
    # ...`. So copy each assigned value into the old buffer.
    after = _list_buffers(module)
    assigned = {k: x.clone() for k, x in after.items() if x is not buffers.get(k)}
    for name, value in assigned.items():
        if name not in originals or not is_training:
            continue  # `torch_state.py` finds out whether a later call would miss it.
        if value.dtype == buffers[name].dtype:
            buffers[name].copy_(value.detach())
        else:
            warn_user(f"each call forgets `{name}`: keep it of one dtype")
    if _read_generators() != before:
        note_hazard(
            "repeated_draws",
            "the PyTorch code draws from `random` or `numpy.random`, and every step "
            "will repeat those numbers: use `torch.rand`",
        )


def _list_buffers(module: Any) -> dict[str, Any]:
    return dict(module.named_buffers(remove_duplicate=False))


def _read_generators() -> Any:
    """Returns the states of Python's and NumPy's global random generators."""
    state: Any = np.random.get_state()
    return random.getstate(), state[1].tobytes(), state[2:]


def _refuse_function(cls: type, *args: Any, **kwargs: Any) -> None:
    raise ValueError(
        f"`{cls.__name__}` has its own `backward`, which no graph can hold: write it "
        "with `detach`, as in `x + (f(x) - x).detach()`"
    )


def _refuse_untraceable(function: Any, args: Any) -> None:
    """Refuses the calls for which PyTorch's own error would give no reason."""
    tensors = [x for x in tree_leaves(args) if isinstance(x, torch.Tensor)]
    if function in (
        torch.autograd.grad,
        torch.autograd.backward,
        torch.Tensor.backward,
    ):
        raise ValueError(
            "a graph cannot take a gradient inside the loss: write the loss in JAX, "
            "where `jax.grad` can differentiate the module"
        )
    if getattr(function, "__name__", "") == "ctc_loss":
        raise ValueError(
            "`ctc_loss` reads the lengths of its targets, which a graph cannot: write "
            "the loss in JAX, with `optax.ctc_loss`"
        )
    if any(x.layout != torch.strided for x in tensors):
        raise ValueError("a graph has no sparse tensors: store it with `to_dense()`")


class _Gradients(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Intercepts PyTorch's calls, so that the graph has the gradients of the code.

    `detach` is the only way of stopping a gradient that a graph records, so `no_grad`
    and `.data` are rewritten to it.
    """

    def __init__(self, traced: dict[int, Any], is_training: bool) -> None:
        self._traced, self._is_training = traced, is_training
        self._last_draw: Any = None
        # This set holds the storages, or blocks of memory, of the tensors that have
        # gradients. A view or a detached copy shares its tensor's storage, so
        # `_check_write` also notices a write through one of those.
        self._learned: set[Any] = set()

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = getattr(function, "__name__", ""), kwargs or {}
        # A list or a closure may still hold an original tensor, which would become a
        # constant of the graph. Its stand-in takes its place.
        if any(id(x) in self._traced for x in tree_leaves((args, kwargs))):
            args, kwargs = tree_map(
                lambda x: self._traced.get(id(x), x), (args, kwargs)
            )
        _refuse_untraceable(function, args)
        if self._is_training and args and isinstance(args[0], torch.Tensor):
            self._check_write(name, args[0], kwargs.get("inplace", False))
        if getattr(getattr(function, "__self__", None), "__name__", "") == "data":
            if name == "__get__":
                return args[0].detach()
            if not self._is_training:
                args[0].detach().copy_(args[1].detach())
                return None
            raise ValueError("a graph cannot set `.data`: use `copy_` on a buffer")
        if name == "register_hook":
            raise ValueError("no graph can hold a backward hook")
        if name == "detach_":
            raise ValueError("a graph loses `detach_()`: write `x = x.detach()`")
        # LayerDrop, a regularizer in some transformers, skips a layer if
        # `torch.rand([]) < rate`, and a graph cannot hold such a branch. At a rate of 0
        # the comparison is always false, so False is returned and the model can be
        # traced.
        is_draw = name in ("lt", "__lt__") and args[0] is self._last_draw
        if is_draw and isinstance(args[1], int | float) and args[1] <= 0:
            return False
        if torch.is_grad_enabled():
            result = function(*args, **kwargs)
        # Under `no_grad`, the arguments and the result are detached. The exception is
        # the first argument, which the call may change in place, and which is passed as
        # it is.
        else:
            result = function(*args[:1], *_detach(args[1:]), **_detach(kwargs))
            result = result if args and result is args[0] else _detach(result)
        if name == "rand" and result.ndim == 0:
            self._last_draw = result
        return result

    def _check_write(self, name: str, x: Any, is_in_place: bool) -> None:
        """Refuses a write in place to a tensor with gradients, if autograd misses it.

        An example is a write under `no_grad`. PyTorch leaves it out of the gradient,
        whereas JAX would differentiate through it, so the gradients would differ.
        """
        # Under `vmap`, `x` is a wrapper without a storage of its own.
        x = torch.func.debug_unwrap(x)
        if x.requires_grad:
            self._learned.add(x.untyped_storage())
        is_hidden = not (x.requires_grad and torch.is_grad_enabled())
        is_write = is_in_place or _WRITES.fullmatch(name)
        if is_write and is_hidden and x.untyped_storage() in self._learned:
            raise ValueError(
                f"`{name}` changes a tensor behind the back of its gradient: change a "
                "`clone()`, or write `x + (f(x) - x).detach()`"
            )


def _detach(tree: Any) -> Any:
    if isinstance(tree, torch.Size):
        return tree
    return tree_map_only(
        torch.Tensor, lambda x: x.detach() if x.is_floating_point() else x, tree
    )
