"""Splits a user-defined loss at its call of the model, for pipeline parallelism.

In a pipeline, the first stage needs the code of `loss(model, batch)` before the model
call, and the last stage needs the code after it. Both are obtained by passing a probe
as the model. `find_model_call` aborts the loss at the call and captures the arguments.
`compute_loss_from_outputs` makes the call return the last stage's outputs.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import jax
from jax.extend.core import get_opaque_trace_state

from diamond.compiler.step.task import Batch
from diamond.runtime.core.tasks.losses import LossFn


class UnsupportedLossError(Exception):
    """The loss uses the model other than by calling it exactly once."""


class ModelCall(NamedTuple):
    """The arguments that a model was called with."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @property
    def positional(self) -> tuple[Any, ...]:
        """All arguments in order, since the first stage may use other keyword names."""
        return (*self.args, *self.kwargs.values())


@dataclass(eq=False)
class ModelCalled(Exception):
    """Control-flow signal that aborts a loss at its call of the model."""

    call: ModelCall


@jax.tree_util.register_pytree_node_class
class ModelProbe:
    """A fake model that permits calls, by default one, and nothing else."""

    __slots__ = ("_level", "_may_repeat", "_num_calls", "_on_call")

    def __init__(
        self, on_call: Callable[[ModelCall], Any], may_repeat: bool = False
    ) -> None:
        self._on_call, self._may_repeat = on_call, may_repeat
        self._num_calls = 0
        self._level = get_opaque_trace_state(convention="nnx")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Forwards the call to `on_call`."""
        self._num_calls += 1
        if self._num_calls > 1 and not self._may_repeat:
            raise UnsupportedLossError("calls the model more than once")
        # Capturing arguments inside `jax.vmap` or `jax.grad` would leak tracers.
        if get_opaque_trace_state(convention="nnx") != self._level:
            raise UnsupportedLossError("calls the model inside a JAX transformation")
        return self._on_call(ModelCall(args, kwargs))

    def tree_flatten(self, *_: Any) -> NoReturn:
        """Keeps `nnx.state` and `jax.tree` from finding no parameters in silence."""
        raise UnsupportedLossError("reads the parameters, or has an `nnx.jit`")

    tree_unflatten = tree_flatten

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Python and JAX look these up on any callable
            raise AttributeError(name)
        raise UnsupportedLossError(f"reads `{name}` of the model")


def find_model_call(loss: LossFn, batch: Batch) -> ModelCall:
    """Runs a loss up to its call of the model and returns the call's arguments.

    Raises:
        UnsupportedLossError: If the loss never calls the model, reads one of its
            attributes, or calls it inside a JAX transformation.

    Example:
        >>> loss = lambda model, batch: model(2 * batch["x"]).sum()
        >>> find_model_call(loss, {"x": 3.0}).args
        (6.0,)
    """

    def abort_loss(call: ModelCall) -> NoReturn:
        raise ModelCalled(call)

    try:
        loss(ModelProbe(abort_loss), batch)
    except ModelCalled as signal:
        return signal.call
    raise UnsupportedLossError("does not call the model")


def compute_loss_from_outputs(loss: LossFn, outputs: Any, batch: Batch) -> Any:
    """Evaluates a loss as if its call of the model had returned `outputs`.

    Raises:
        UnsupportedLossError: If the loss calls the model twice or reads an attribute.

    Example:
        >>> loss = lambda model, batch: model(batch["x"]) - batch["y"]
        >>> compute_loss_from_outputs(loss, 3.0, {"x": 1.0, "y": 2.0})
        1.0
    """
    return loss(ModelProbe(lambda call: outputs), batch)
