"""Inspects models without allocating their parameters.

A model may be too large for one device, so everything that is checked before
compilation runs under `jax.eval_shape`.
"""

import re
from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.task import Params, Task, trace_init
from diamond.runtime.core.models.functional import ModuleFactory, select_submodule


def trace_model_state(task: Task) -> Params:
    """Returns the shapes of a model's parameters and other variables, in one tree."""
    params = task.abstract_params()
    if task.variables is None:
        return params
    return join_trees(params, trace_init(task.variables.init))


def find_unbound_axis(error: BaseException) -> str | None:
    """Returns the mesh axis of a collective that a trace has failed on, or None."""
    found = re.search(r"unbound axis name: (\w+)", str(error))
    return found[1] if found else None


def inspect_module[T](model: nnx.Module | ModuleFactory, read: Callable[[Any], T]) -> T:
    """Returns `read(module)`, building the module abstractly if necessary.

    Args:
        model: An NNX module, or a function `rngs -> module`.
        read: Extracts static information. It must not return the module's arrays,
            which may be tracers.

    Example:
        >>> make = lambda rngs: nnx.Linear(2, 3, rngs=rngs)
        >>> inspect_module(make, lambda module: module.out_features)
        3
    """
    if isinstance(model, nnx.Module):
        return read(model)
    build_and_read: Callable[..., Any] = select_submodule(model, read)
    # `eval_shape` can only return arrays, so the result leaves through a list.
    results: list[T] = []
    jax.eval_shape(lambda: results.append(build_and_read(nnx.Rngs(0))))
    return results[0]
