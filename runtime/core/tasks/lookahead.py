"""Adapts `optax.lookahead`, whose parameters are a pair of fast and slow weights.

The model's parameters are the fast weights, at which gradients are taken. The slow ones
move into the optimizer's state, under the name by which evaluations find the model
(`compiler/step/eval_params.py`).
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax


class _State(NamedTuple):
    lookahead: Any
    eval_params: Any


def is_lookahead(optimizer: optax.GradientTransformation) -> bool:
    """Returns whether an optimizer is a result of `optax.lookahead`."""
    update = getattr(optimizer, "update", None)
    return getattr(update, "__module__", "") == str(optax.lookahead.__module__)


def check_lookahead(state: Any) -> None:
    """Raises `ValueError` if an optimizer's state shows an unadapted lookahead."""
    kinds = _State | optax.LookaheadState
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, kinds))
    if any(isinstance(node, optax.LookaheadState) for node in nodes):
        raise ValueError(
            "`optax.lookahead` must be the outermost transformation: put the others "
            "inside it, as in `optax.lookahead(optax.chain(...), 5, 0.5)`"
        )


def adapt_lookahead(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformation:
    """Returns a result of `optax.lookahead` as an optimizer of plain parameters."""

    def init(params: Any) -> _State:
        pair = optax.LookaheadParams.init_synced(params)
        return _State(optimizer.init(pair), jax.tree.map(jnp.copy, params))

    def update(gradients: Any, state: Any, params: Any = None) -> tuple[Any, _State]:
        pair = optax.LookaheadParams(fast=params, slow=state.eval_params)
        updates: Any
        updates, inner = optimizer.update(gradients, state.lookahead, pair)
        return updates.fast, _State(inner, optax.apply_updates(pair.slow, updates.slow))

    return optax.GradientTransformation(init, update)
