"""Accepts a model that is a plain tree of arrays, such as a dict or an Equinox module.

Diamond finds a model's parameters as its `nnx.Param`s. So the floating-point arrays of
such a tree are wrapped when it is built, and unwrapped before the user's code gets it.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from diamond.compiler.backend.compat import run_jaxpr
from diamond.runtime.core.models.modes import note_doubt


class TreeParam(nnx.Param[Any]):
    """A parameter that the user's code knows as a plain array."""


def make_tree_factory(model: Any) -> Any:
    """Returns a function `rngs -> tree` for a tree, and any other model as it is."""
    _refuse_linen(model)
    if model is None or isinstance(model, nnx.Module | functools.partial):
        return model
    is_tree = not callable(model) or any(map(_is_float_array, jax.tree.leaves(model)))
    return (lambda rngs: model) if is_tree else model


def wrap_arrays(model: Any) -> Any:
    """Makes parameters of a tree's floats, unless it has modules or variables of NNX.

    Raises:
        ValueError: If the model is a single array, or a module of Linen.
    """
    _refuse_linen(model)
    if _is_float_array(model):
        raise ValueError('the model is one array: put it in a dict, as `{"w": array}`')
    if any(map(_is_nnx, jax.tree.leaves(model, is_leaf=_is_nnx))):
        return model
    _doubt_equinox_state(model)
    return jax.tree.map(
        lambda x: TreeParam(jnp.asarray(x)) if _is_float_array(x) else x, model
    )


def unwrap_arrays(model: Any) -> Any:
    """Undoes `wrap_arrays`."""
    return jax.tree.map(
        lambda x: x.get_value() if isinstance(x, TreeParam) else x,
        model,
        is_leaf=_is_nnx,
    )


def _is_nnx(node: Any) -> bool:
    return isinstance(node, nnx.Pytree | nnx.Variable)


def _is_float_array(leaf: Any) -> bool:
    is_array = isinstance(leaf, jax.Array | np.ndarray)
    return is_array and jnp.issubdtype(leaf.dtype, jnp.inexact)


def has_equinox_state(node: Any) -> bool:
    """Returns whether a node of a tree is a layer that reads an `eqx.nn.State`."""
    fields = getattr(node, "__dict__", {}).values()
    return any(type(field).__name__ == "StateIndex" for field in fields)


def list_stateful_layers(model: Any) -> list[Any]:
    """Returns the layers of a tree that update an `eqx.nn.State`."""

    def updates_state(node: Any) -> bool:
        return has_equinox_state(node) and getattr(node, "inference", True) is False

    return [*filter(updates_state, jax.tree.leaves(model, is_leaf=updates_state))]


def trace_without_mesh(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function for `route` that is traced as on a single device.

    Equinox compares the type of a new state with that of the old one, which the loss
    closes over. Under a mesh they differ, since only the former names that mesh.
    """

    def run(model: Any, *args: Any) -> Any:
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), args)
        with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
            trace = jax.make_jaxpr(
                functools.partial(function, model), return_shape=True
            )
            traced, result = trace(*shapes)
        arguments = [*traced.consts, *jax.tree.leaves(args)]
        leaves = run_jaxpr(traced, arguments, lambda x: x.primitive.name == "jit")
        return jax.tree.unflatten(jax.tree.structure(result), leaves)

    return run


def _doubt_equinox_state(model: Any) -> None:
    for layer in list_stateful_layers(model):
        note_doubt(
            f"`{type(layer).__name__}` updates an `eqx.nn.State`, which Diamond does "
            "not keep, so it is evaluated as in training: use a layer without state, "
            "such as `eqx.nn.GroupNorm`, fix the state with `inference=True`, or write "
            "the model in Flax"
        )


def _refuse_linen(model: Any) -> None:
    kind = model if isinstance(model, type) else type(model)
    if (linen := sys.modules.get("flax.linen")) and issubclass(kind, linen.Module):
        raise ValueError(
            f"`{kind.__name__}` is a module of Linen, which needs an example `x` to "
            "make its parameters: pass `lambda rngs: "
            f"nnx.bridge.ToNNX({kind.__name__}(...), rngs=rngs).lazy_init(x)`"
        )
