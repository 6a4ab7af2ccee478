"""Keeps the parameters that get no gradient from being sent or decayed.

In a tree of arrays, a rotary table is a parameter like any other. The optimizer's state
keeps its arrays for it, so that its structure does not depend on the roles.
"""

import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.plan.roles import format_path
from diamond.compiler.step.task import Params, Task
from diamond.dsl.legality.timeline import iter_phases, list_optimizing_servers
from diamond.dsl.vocabulary import OneBit, Scheme

type Optimizer = optax.GradientTransformation


def hold_buffers(task: Task, scheme: Scheme) -> Task:
    """Returns the task with an optimizer that reads no gradient of a buffer.

    The scheme's optimizer also leaves a buffer unchanged, whereas one from Python does
    what its author has written. A server and `onebit` cannot treat any parameter apart.
    """
    buffers = {path for path, role in task.roles.items() if role.kind == "buffer"}
    is_uniform = list_optimizing_servers(scheme) or any(iter_phases(scheme, OneBit))
    if not buffers or is_uniform:
        return task
    leaves = jax.tree.leaves_with_path(task.abstract_params())
    if {format_path(keys) in buffers for keys, _ in leaves} != {False, True}:
        return task
    traits = task.optimizer_traits
    hold = functools.partial(_hold, buffers, is_updated=traits.opaque is not None)

    def wrap(build: Callable[..., Optimizer] | None) -> Any:
        return build and (lambda *args, **kwargs: hold(build(*args, **kwargs)))

    def mask_trained(params: Params) -> Any:
        others = traits.mask_trained(params) if traits.mask_trained else params
        return jax.tree.map_with_path(
            lambda keys, x: x is not False and format_path(keys) not in buffers, others
        )

    held = traits._replace(
        opaque=traits.opaque and hold(traits.opaque),
        for_shards=wrap(traits.for_shards),
        rebuild=wrap(traits.rebuild),
        mask_trained=traits.mask_trained if traits.opaque else mask_trained,
    )
    return task._replace(optimizer=hold(task.optimizer), optimizer_traits=held)


def _hold(
    buffers: Collection[str], optimizer: Optimizer, *, is_updated: bool
) -> Optimizer:
    def clear(keys: tuple[Any, ...], x: jax.Array) -> jax.Array:
        return jnp.zeros_like(x) if format_path(keys) in buffers else x

    def update(gradients: Params, state: Any, params: Params = None) -> Any:
        gradients = jax.tree.map_with_path(clear, gradients)
        updates, state = optimizer.update(gradients, state, params)
        return updates if is_updated else jax.tree.map_with_path(clear, updates), state

    return optax.GradientTransformation(optimizer.init, update)
