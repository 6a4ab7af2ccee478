"""Jitted single-device functions and pytree helpers for the reference engine.

The engine simulates all communication in NumPy, but evaluates the model and the
optimizer with JAX, one replica at a time. The wrappers here are cached on the wrapped
function, so that testing many schemes with the same model compiles that model only
once.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

Function = Callable[..., Any]


@functools.lru_cache(maxsize=32)
def cached_jit(function: Function) -> Function:
    """Returns `jax.jit(function)`, reusing the wrapper across calls."""
    return jax.jit(function)


@functools.lru_cache(maxsize=32)
def jit_value_and_grad(loss: Function) -> Function:
    """Returns a jitted `(params, batch) -> (loss, grads)`."""

    def with_value(*args: Any) -> tuple[Any, Any]:
        return (value := loss(*args)), value

    return jax.jit(lambda *args: differentiate(with_value)(*args)[::-1])


def differentiate(loss: Function) -> Function:
    """Like `jax.grad` with `has_aux`, but all gradients have one floating type.

    Frozen parameters may be in bf16, or packed into bytes that have no gradient.
    """

    def run(params: Any, *args: Any) -> tuple[Any, Any]:
        grads, aux = jax.grad(loss, has_aux=True, allow_int=True)(params, *args)
        dtype = jax.numpy.result_type(*jax.tree.leaves(params))

        def widen(x: Any) -> Any:
            return (
                np.zeros(x.shape, dtype) if x.dtype == jax.float0 else x.astype(dtype)
            )

        return jax.tree.map(widen, grads), aux

    return run


@functools.lru_cache(maxsize=32)
def jit_optimizer_step(optimizer: optax.GradientTransformation) -> Function:
    """Returns a jitted `(grads, opt_state, params) -> (params, opt_state)`."""

    def step(grads: Any, opt_state: Any, params: Any) -> tuple[Any, Any]:
        updates, opt_state = optimizer.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    return jax.jit(step)


def as_numpy(tree: Any) -> Any:
    """Converts the arrays of a tree to NumPy."""
    return jax.tree.map(np.asarray, tree)


def is_floating(array: Any) -> bool:
    """Whether an array has a floating-point dtype."""
    # Unlike NumPy's, JAX's `issubdtype` recognizes bfloat16 and float8.
    return bool(jax.numpy.issubdtype(array.dtype, np.floating))
