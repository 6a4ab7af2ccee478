"""Gradient clipping by global norm for sharded models.

Clipping runs after gradients are averaged over replicas and before the optimizer. It
matches `optax.clip_by_global_norm` on the full gradient, even if each device holds only
a shard. That costs an all-gather of one scalar per sharded parameter and mesh axis,
or under a parameter server, whose owners have one flat shard each, of one per axis:

    g <- g c/|g|  if |g| >= c,   |g|^2 = sum of squares over all parameters

References: R. Pascanu, T. Mikolov and Y. Bengio, "On the difficulty of training
recurrent neural networks", arXiv 1211.5063, 2012.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.exchange.contract import ShardingAxis
from diamond.compiler.exchange.payloads.sharded_sums import (
    find_sharding_axes,
    sum_over_shards,
)
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.plan import Plan
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.bound_exchanges import BoundExchange
from diamond.compiler.step.task import Params
from diamond.dsl.vocabulary import ParameterServer

# Suffix of the named scope that identifies the clipping collectives in compiled HLO.
CLIP_SCOPE = "clip"


def with_clipping(
    optimizer: optax.GradientTransformation,
    max_norm: float | None,
    sharding_axes: Sequence[ShardingAxis],
    needs_gradient: Sequence[bool] | None = None,
    square: Any = lambda x: x * x,
) -> optax.GradientTransformation:
    """Wraps an optimizer to clip gradients by their global norm.

    Unlike `optax.chain`, this preserves the structure of the optimizer state, and hence
    of checkpoints.

    Args:
        optimizer: Receives the clipped gradients.
        max_norm: Clipping threshold, or None to return `optimizer` unchanged.
        sharding_axes: Result of `find_param_sharding_axes`.
        needs_gradient: One flag per leaf. Leaves marked False, such as frozen weights,
            are zeroed and do not count towards the norm. None includes all leaves.
        square: Maps a leaf to its terms of the squared norm.
    """
    if max_norm is None:
        return optimizer

    def update(gradients: Params, state: optax.OptState, params: Params = None) -> Any:
        leaves, treedef = jax.tree.flatten(gradients)
        if needs_gradient is not None:
            pairs = zip(leaves, needs_gradient, strict=True)
            leaves = [x if is_needed else jnp.zeros_like(x) for x, is_needed in pairs]
        clipped = clip_by_global_norm(leaves, sharding_axes, max_norm, square)
        return optimizer.update(jax.tree.unflatten(treedef, clipped), state, params)

    return optax.GradientTransformation(optimizer.init, update)


def clip_by_global_norm(
    gradients: Sequence[jax.Array],
    sharding_axes: Sequence[ShardingAxis],
    max_norm: float,
    square: Any = lambda x: x * x,
) -> list[jax.Array]:
    """Rescales local gradient shards so that the global norm is at most `max_norm`.

    Must run inside `shard_map` unless `sharding_axes` is empty.

    Example:
        >>> clip_by_global_norm([jnp.array([6.0, 8.0])], (), 5.0)
        [Array([3., 4.], dtype=float32)]
    """
    squares = [jnp.sum(square(gradient)) for gradient in gradients]
    # Reduce one axis at a time, so that each collective is labelled with its axis.
    for axis in sharding_axes:
        with jax.named_scope(f"{SCOPE}{axis.wire.axis}.{CLIP_SCOPE}"):
            squares = sum_over_shards(squares, [axis])
    norm = jnp.sqrt(sum(squares))
    is_within_limit = norm < max_norm
    return [jnp.where(is_within_limit, x, x / norm * max_norm) for x in gradients]


def clip_as_planned(
    optimizer: Any, plan: Plan, exchanges: Sequence[BoundExchange]
) -> optax.GradientTransformation:
    """Applies `with_clipping` to the shards that a device of `plan` updates."""
    axes, tensors = find_param_sharding_axes(plan), plan.tensors
    bound: Any = next((bound for bound in exchanges if bound.mixer.server), None)
    if bound is None:
        needed = [tensor.needs_gradient for tensor in tensors]
        return with_clipping(optimizer, plan.clip, axes, needed)

    def square(shard: jax.Array) -> Any:
        # A tensor that an axis does not cut is in the flat shards of all its devices.
        uncut = [set(plan.shard_axes) - set(tensor.axes) for tensor in tensors]
        counts = [math.prod(plan.axis_sizes[a] for a in names) for names in uncut]
        pairs = zip(plan.local_tensors, counts, strict=True)
        weights = [jnp.full(t.shape, 1 / count, shard.dtype) for t, count in pairs]
        own = bound.mixer.server.local_shard(bound.get_leaves(weights))
        return shard * shard * (own if any(uncut) else 1)

    return with_clipping(optimizer, plan.clip, axes, square=square)


def find_param_sharding_axes(plan: Plan) -> tuple[ShardingAxis, ...]:
    """Lists each mesh axis that shards the optimizer's leaves, with their indices."""
    wires = [mesh_wire(axis.name, axis.size) for axis in plan.axes if axis.size > 1]
    for phase in plan.agreements:
        if isinstance(phase.centralization, ParameterServer):
            return find_sharding_axes(wires, [(phase.axis, *plan.shard_axes)])
    # A frozen parameter adds zero, and XLA drops a collective of nothing but zeros.
    cutting_axes = [t.axes if t.needs_gradient else () for t in plan.tensors]
    return find_sharding_axes(wires, cutting_axes)
