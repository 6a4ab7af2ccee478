"""The reference engine's JAX functions: one member's model and optimizer.

Compiled functions are cached, so that many schemes with one task compile it once.
"""

import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
import optax

Function = Callable[..., Any]


@functools.lru_cache(maxsize=32)
def cached_jit(function: Function) -> Function:
    """Returns a function compiled for one device."""
    return jax.jit(function)


@functools.lru_cache(maxsize=32)
def value_and_gradient(loss: Function, *extra: Any) -> Function:
    """Returns (x, batch) -> (loss, its gradient), with extra arguments."""
    return jax.jit(jax.value_and_grad(lambda x, batch: loss(x, batch, *extra)))


@functools.lru_cache(maxsize=32)
def optimizer_step(optimizer: optax.GradientTransformation) -> Function:
    """Returns (gradient, state, x) -> (x + update, state)."""

    def step(gradient: Any, state: Any, x: Any) -> tuple[Any, Any]:
        updates, state = optimizer.update(gradient, state, x)
        return optax.apply_updates(x, updates), state

    return jax.jit(step)


def set_schedule_step(state: Any, step: int) -> Any:
    """Returns states of an optimizer whose schedules are at a step."""
    kind = optax.ScaleByScheduleState
    return jax.tree.map(
        lambda node: (
            kind(np.full_like(node.count, step)) if isinstance(node, kind) else node
        ),
        state,
        is_leaf=lambda node: isinstance(node, kind),
    )


def mean(arrays: Sequence[Any]) -> Any:
    """Returns the mean of results for parts of equal size."""
    return functools.reduce(operator.add, arrays) / len(arrays)


def as_numpy(tree: Any) -> Any:
    """Converts the arrays of a tree to NumPy."""
    return jax.tree.map(np.asarray, tree)


def is_floating(array: Any) -> bool:
    """Whether an array has a floating-point type, including narrow ones."""
    return bool(jax.numpy.issubdtype(array.dtype, np.floating))


def take_floats(own: Any, mean: Any) -> Any:
    """Returns a mean with a member's own counts, which differ if it was late."""
    return jax.tree.map(lambda a, b: b if is_floating(a) else a, own, mean)


def has_fp64() -> bool:
    """Whether JAX has 64-bit types enabled."""
    return jax.dtypes.canonicalize_dtype(np.float64) == np.float64
