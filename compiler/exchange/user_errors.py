"""Formats error messages for a user-defined codec or consistency rule."""

import inspect
from collections.abc import Callable
from typing import Any

import jax


def locate_function(function: Callable[..., Any]) -> str:
    """Returns ` (file:line)` of a function's definition, or "" if it has none."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return f" ({code.co_filename}:{code.co_firstlineno})" if code else ""


def describe_failure(error: Exception) -> str:
    """Returns an exception's first line, and advice if the code cannot be traced."""
    reason = f"{type(error).__name__}: " + str(error).partition("\n")[0]
    if isinstance(error, jax.errors.JAXTypeError | jax.errors.JAXIndexError):
        reason += (
            "\n  it is traced, so use `jax.numpy` and not NumPy, `jnp.where` and "
            "not `if`, and shapes that do not depend on the values"
        )
    return reason
