"""Maintains a model's non-parameter variables, such as batch statistics and RNGs.

Layers update these variables during the forward pass. Along a *tight* mesh axis, whose
N devices train one model on different examples, they are kept consistent as follows:

    batch statistics    computed over the examples of all N devices, and differentiated
                        through (per replica with `statistics = own`, in which case the
                        running averages are treated like other floats)
    counts and sums     added up after each step, as are the increments of a total
    maxima and minima   the largest or smallest of all devices
    Flax's fp8 scales   replaced by their gradients, of which the largest counts
    other floats        averaged, unless the model never writes them
    other integers      left unchanged, since they do not depend on the examples
    random streams      keyed by an example's index in the global batch

Variables are threaded through microbatches, so batch statistics cover one microbatch on
all N devices. Along a *loose* axis, as in local SGD, replicas keep separate variables,
which `member_step.py` averages whenever the full model has been exchanged, unless a
plugin's rule keeps them.

Cost: batch normalization over c channels all-reduces 2c values in the forward pass and
again in the backward pass. Other variables take all-reduces of their size. With
N = 1, nothing is sent and the model is unchanged.

References: S. Ioffe and C. Szegedy, "Batch normalization: accelerating deep network
training by reducing internal covariate shift", arXiv 1502.03167, 2015.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.uncompressed import (
    average_uncompressed,
    merge_leaves,
)
from diamond.compiler.exchange.wire import Wire, mesh_wire
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.roles import Combination
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    Batch,
    ModelVariables,
    Params,
    Task,
)

# Suffixes of the named scopes that identify these collectives in compiled HLO.
STATISTICS_SCOPE = "statistics"
VARIABLES_SCOPE = "variables"
Variables = Any


def get_variables_init(task: Task) -> Callable[[jax.Array], Variables]:
    """Returns the initializer `key -> variables`, with None for a stateless model."""
    return task.variables.init if task.variables else _init_nothing


def _init_nothing(key: jax.Array) -> None:
    """Returns None. Unlike a lambda, it is shared, so `jit` compiles it only once."""


def find_pooled_axes(task: Task, axes: Sequence[MeshAxis]) -> tuple[str, ...]:
    """Returns the names of the mesh axes over which batch statistics are computed."""
    if task.variables is None:
        return ()
    return tuple(a.name for a in find_tight_axes(axes) if _is_pooled(task.variables, a))


def with_statistics_scope[F: Callable[..., Any]](function: F, axes: Sequence[str]) -> F:
    """Runs `function` in the named scope that labels batch-statistics collectives."""
    name = ".".join([*axes, STATISTICS_SCOPE])
    return jax.named_scope(SCOPE + name)(function)


def add_example_indices(batch: Batch, axes: Sequence[MeshAxis]) -> Batch:
    """Adds each example's index in the global batch to a device's batch shard.

    Random layers derive their keys from these indices, so dropout masks do not depend
    on the sharding. Must run inside `shard_map`.
    """
    shard_index = jnp.uint32(0)
    for axis in axes:
        if axis.splits_batch:
            rank = jax.lax.axis_index(axis.name).astype(jnp.uint32)
            # Under gradient coding, `repeats` consecutive ranks hold the same shard.
            shard_index = (
                shard_index * (axis.size // axis.repeats) + rank // axis.repeats
            )
    num_examples = len(next(iter(batch.values())))
    indices = shard_index * num_examples + jnp.arange(num_examples, dtype=jnp.uint32)
    return {EXAMPLE_INDICES: indices, **batch}  # An island may bring its own.


def combine_variables(
    variables: Variables,
    old_variables: Variables,
    model: ModelVariables,
    axes: Sequence[MeshAxis],
) -> Variables:
    """Makes variables equal along the tight axes, and advances the random streams.

    Must run inside `shard_map`, once per step after the last microbatch.

    Args:
        variables: This device's variables after the forward pass.
        old_variables: Those before the step.
        model: Says how to combine each, and advances the random streams.
        axes: Mesh axes, outermost first.
    """
    leaves, treedef = jax.tree.flatten(variables)
    old_leaves = jax.tree.leaves(old_variables)
    are_statistics = jax.tree.leaves(model.are_statistics)
    rules = model.combinations or ("mean",) * len(leaves)
    for axis in reversed(find_tight_axes(axes)):
        # Running averages of pooled statistics are already equal along the axis.
        is_pooled = _is_pooled(model, axis)
        triples = zip(leaves, rules, are_statistics, strict=True)
        unequal = [
            leaf
            if rule in ("mean", "unknown") and not (is_statistic and is_pooled)
            else None
            for leaf, rule, is_statistic in triples
        ]
        wire = mesh_wire(axis.name, axis.size)
        with jax.named_scope(f"{SCOPE}{axis.name}.{VARIABLES_SCOPE}"):
            leaves = merge_leaves(average_floats(unequal, wire), leaves)
            leaves = [*map(partial(_combine, axis.name), rules, leaves, old_leaves)]
    return model.start_next_step(jax.tree.unflatten(treedef, leaves))


def _combine(axis: str, rule: Combination | None, new: Any, old: Any) -> Any:
    """Applies any rule but the mean to one variable."""
    if new.dtype == bool and rule in ("max", "min"):
        return _combine(axis, rule, new.astype(jnp.int32), old).astype(bool)
    match rule:
        case "increments":
            return old + jax.lax.psum(new - old, axis)
        case "sum":
            return jax.lax.psum(new, axis)
        case "max" | "gradient":
            return jax.lax.pmax(new, axis)
        case "min":
            flip = jnp.negative if is_float(new) else jnp.invert
            return flip(jax.lax.pmax(flip(new), axis))
    return new


def average_floats(tree: Any, wire: Wire) -> Any:
    """Averages the floating-point leaves of a pytree over the wire's mesh axis.

    Uses the wire's member weights, if any. Integer leaves, such as step counts, are
    assumed to be equal and are returned unchanged.
    """
    leaves, treedef = jax.tree.flatten(tree)
    floats = [leaf if is_float(leaf) else None for leaf in leaves]
    means = average_uncompressed(wire.weigh(floats), wire)
    return jax.tree.unflatten(treedef, merge_leaves(means, leaves))


def join_trees(params: Params, variables: Variables) -> Params:
    """Recursively merges nested dicts of parameters and optional variables.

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


def is_float(array: Any) -> bool:
    """Returns whether an array or abstract value has a floating-point dtype."""
    return bool(jnp.issubdtype(array.dtype, jnp.floating))


def _is_pooled(model: ModelVariables, axis: MeshAxis) -> bool:
    """Whether batch statistics are taken over all devices along an axis."""
    return not (model.has_local_statistics and axis.holds_replicas)


def find_tight_axes(axes: Sequence[MeshAxis]) -> list[MeshAxis]:
    """Returns the axes whose devices train one model on different examples."""
    return [a for a in axes if a.splits_batch and not a.is_loose and a.size > 1]
