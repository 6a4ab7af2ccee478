"""Variables of a model that are no parameters: batch statistics, random streams.

Layers write them while they compute the loss. With N devices that train one model on
equal shares of a batch, and copies that are equal after each step:

    batch statistics    mean and variance over the examples of all N devices, so that
                        running averages are equal, too; the gradient goes through them
                        (with `statistics = own` over those of one copy, and running
                        averages are treated like other numbers)
    other numbers       v <- (sum over i of v_i) (1/N) after each step
    integers            as they are: they must be equal on all devices
    random streams      example i of the global batch draws the same numbers, wherever
                        it is computed

With microbatches each takes what the one before it has left, and batch statistics are
those of one microbatch over all N devices.

Along a loose axis each copy has its own, and their mean is taken whenever the copies
exchange their whole model (`member_step.py`).

Cost: for a layer of batch normalization with c channels an all-reduce of 2c numbers in
the forward pass, and another in the backward pass; for other numbers an all-reduce of
them over each axis.
Special cases: N = 1 sends nothing, and is the model as its author wrote it.

References: S. Ioffe and C. Szegedy, "Batch normalization: accelerating deep network
training by reducing internal covariate shift", arXiv 1502.03167, 2015.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.uncompressed import (
    merge_leaves,
    uncompressed_mean,
)
from diamond.compiler.exchange.wire import Wire, mesh_wire
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    Batch,
    ModelVariables,
    Params,
    Task,
    split_aux,
)
from diamond.compiler.step.weighted_loss import pop_weight_factor

STATISTICS_SCOPE, VARIABLES_SCOPE = "statistics", "variables"
Variables = Any
F = TypeVar("F", bound=Callable[..., Any])


def init_variables(task: Task) -> Callable[[jax.Array], Variables]:
    """Returns a function of a key that makes a model's variables, or None."""
    return task.variables.init if task.variables else _init_nothing


def _init_nothing(key: jax.Array) -> None:
    """One function for all models without variables, so that JAX compiles it once."""


def make_training_loss(
    task: Task, axes: Sequence[MeshAxis], groups: ModelAxes
) -> Callable[[Params, Variables, Batch], tuple[Any, Variables]]:
    """Returns the loss of a device's share of a batch, with variables afterwards.

    The function returns `loss` or `(loss, aux)`, and the variables.

    Args:
        task: What is trained, with a model that has such variables.
        axes: The mesh.
        groups: The devices that cut layers up.
    """
    assert task.variables is not None
    names = find_pooled_axes(task, axes)
    loss = name_statistics(task.variables.loss(names, groups), names)

    def loss_of_part(
        params: Params, variables: Variables, batch: Batch
    ) -> tuple[Any, Variables]:
        if task.weighted_loss is None:
            value, variables = loss(params, variables, batch)
            return value, variables
        factor, batch = pop_weight_factor(batch)
        value, variables = loss(params, variables, batch)
        mean, aux = split_aux(value)
        return (mean.sum * factor, aux), variables

    return loss_of_part


def find_pooled_axes(task: Task, axes: Sequence[MeshAxis]) -> tuple[str, ...]:
    """Returns the axes over whose devices batch statistics are taken, by name."""
    if task.variables is None:
        return ()
    tight = find_tight_axes(axes)
    return tuple(a.name for a in tight if _are_pooled(task.variables, a))


def name_statistics(function: F, axes: Sequence[str]) -> F:
    """Returns a function whose batch statistics have a name in compiled programs."""
    return jax.named_scope(f"{SCOPE}{'.'.join([*axes, STATISTICS_SCOPE])}")(function)


def add_example_places(batch: Batch, axes: Sequence[MeshAxis]) -> Batch:
    """Adds to a device's share of a batch where its examples stand in the whole."""
    share = jnp.uint32(0)
    for axis in axes:
        if axis.splits_batch:
            rank = jax.lax.axis_index(axis.name).astype(jnp.uint32)
            share = share * (axis.size // axis.repeats) + rank // axis.repeats
    num = len(next(iter(batch.values())))
    return {**batch, EXAMPLE_INDICES: share * num + jnp.arange(num, dtype=jnp.uint32)}


def average_over_copies(
    variables: Variables, model: ModelVariables, axes: Sequence[MeshAxis]
) -> Variables:
    """Returns variables for the next step, equal on all devices along tight axes."""
    leaves, tree = jax.tree.flatten(variables)
    are_statistics = jax.tree.leaves(model.are_statistics)
    for axis in reversed(find_tight_axes(axes)):
        are_equal = _are_pooled(model, axis)
        differ = [
            _is_float(leaf) and not (is_statistic and are_equal)
            for leaf, is_statistic in zip(leaves, are_statistics, strict=True)
        ]
        if any(differ):
            with jax.named_scope(f"{SCOPE}{axis.name}.{VARIABLES_SCOPE}"):
                wire = mesh_wire(axis.name, axis.size)
                leaves = _average_leaves(leaves, differ, wire)
    return model.start_next_step(jax.tree.unflatten(tree, leaves))


def average_floats(state: Any, wire: Wire) -> Any:
    """Returns the mean over an axis of a state that each copy has.

    Only floating-point arrays are averaged: integers, such as counts of steps, are
    equal.
    """
    leaves, tree = jax.tree.flatten(state)
    are_floats = [_is_float(leaf) for leaf in leaves]
    return jax.tree.unflatten(tree, _average_leaves(leaves, are_floats, wire))


def consolidate_variables(variables: Variables, dims: tuple[int, ...]) -> Variables:
    """Returns what copies agree on: the mean of numbers, and the least of integers."""
    return jax.tree.map(
        lambda copies: copies.mean(dims) if _is_float(copies) else copies.min(dims),
        variables,
    )


def join_trees(params: Params, variables: Variables) -> Params:
    """Returns one tree of a model's parameters and its other variables.

    Example:
        >>> join_trees({"norm": {"scale": 1}}, {"norm": {"mean": 0}})
        {'norm': {'scale': 1, 'mean': 0}}
    """
    if not variables:
        return params
    joined = dict(params)
    for key, child in variables.items():
        is_branch = isinstance(child, Mapping) and key in joined
        joined[key] = join_trees(joined[key], child) if is_branch else child
    return joined


def _average_leaves(
    leaves: Sequence[jax.Array], chosen: Sequence[bool], wire: Wire
) -> list[Any]:
    pairs = list(zip(leaves, chosen, strict=True))
    averaged = wire.weigh([leaf if take else None for leaf, take in pairs])
    means = uncompressed_mean(averaged, wire)
    return merge_leaves(means, [None if take else leaf for leaf, take in pairs])


def _is_float(array: jax.Array) -> bool:
    return bool(jnp.issubdtype(array.dtype, jnp.floating))


def _are_pooled(model: ModelVariables, axis: MeshAxis) -> bool:
    """Whether batch statistics are taken over all devices along an axis."""
    return not (model.has_local_statistics and axis.holds_replicas)


def find_tight_axes(axes: Sequence[MeshAxis]) -> list[MeshAxis]:
    """Returns the axes whose devices train one model on different examples."""
    return [a for a in axes if a.splits_batch and not a.is_loose and a.size > 1]
