"""Checks that an optimizer from Python can train a model under a scheme."""

import re
from typing import Any

import jax
import optax
from flax import nnx

from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.core.tasks.lookahead import check_lookahead
from diamond.runtime.core.tasks.tracing import find_unbound_axis


def check_transformation(optimizer: object) -> None:
    """Raises `ValueError` for what users often pass in place of a transformation."""
    if isinstance(optimizer, nnx.Optimizer):
        raise ValueError(
            "an `nnx.Optimizer` has a state, which Diamond keeps itself: pass its "
            "optax transformation, `optimizer.tx`"
        )
    if not hasattr(optimizer, "update"):
        # A common mistake is to pass `optax.adam` instead of `optax.adam(...)`.
        name = getattr(optimizer, "__name__", "")
        hint = f": call it, `{name}(...)`" if name else ""
        raise ValueError(
            "the optimizer must be an optax transformation, not "
            f"{name or type(optimizer).__name__}{hint}"
        )


def check_user_optimizer(
    optimizer: optax.GradientTransformation, params: optax.Params
) -> None:
    """Checks that `optimizer` accepts the model's parameters, and needs no loss."""
    check_transformation(optimizer)
    try:
        state = jax.eval_shape(optimizer.init, params)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"the optimizer does not accept the model's parameters: {error}\nAll keys "
            "of the parameter tree are strings, even list indices: give optax a "
            "function that builds the mask or labels, not a ready-made tree"
        ) from error
    check_lookahead(state)
    if needed := _find_extra_arguments(optimizer, state, params):
        raise ValueError(
            f"the optimizer's `update` needs {join_words(needed, 'and')}, but it gets "
            "only gradients and parameters, since each replica sees a different loss. "
            "Give the learning rate a schedule, such as `optax.cosine_decay_schedule`, "
            "and end on a plateau with `stop = patience(...)`; or call this optimizer "
            "in a loop of your own, with `diamond.exchange` and the mean of the losses"
        )


def _find_extra_arguments(
    optimizer: optax.GradientTransformation, state: Any, params: optax.Params
) -> list[str]:
    """Returns the keywords without which `update` fails, such as the loss `value`."""
    # `optax.chain` hides the signatures of its parts, so only a call can tell.
    try:
        jax.eval_shape(optimizer.update, params, state, params)
    except Exception as error:  # The step reports other faults.
        if axis := find_unbound_axis(error):
            raise ValueError(
                f"the optimizer uses the mesh axis `{axis}`, but only the scheme may "
                "communicate: remove the collective, such as `lax.pmean`, and let "
                "`replicas` average; or call this optimizer in a `jax.shard_map` of "
                "your own, with `diamond.exchange`"
            ) from error
        if missing := re.search(r"required keyword-only arguments?: (.*)", str(error)):
            return re.findall(r"'(\w+)'", missing[1])
        # SAM and Sophia declare theirs as optional, and then insist.
        return re.findall(r"^(\w+_fn) must be provided", str(error))
    return []
