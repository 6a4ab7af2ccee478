"""Clipping by the global norm, and accumulation over microbatches.

    g <- g c/|g|  where |g| >= c,  |g|^2 = sum of squares over all parameters

Each copy clips its gradient after the exchanges of gradients and before the optimizer.
The norm is that of the whole gradient, also where it is sharded.

Cost: over each axis that parameters are sharded over, an all-gather of one number a
sharded parameter.
Special cases: `optax.clip_by_global_norm` on one device.

References: R. Pascanu, T. Mikolov and Y. Bengio, "On the difficulty of training
recurrent neural networks", arXiv 1211.5063, 2012.

A device may take its share of the batch in K microbatches, one after another:

    g = sum over k of g_k (1/K)

with g_k the gradient of the mean loss of microbatch k. Only the activations of one
microbatch are in memory, and collectives that belong to the gradient are sent K times.
"""

from collections.abc import Callable, Sequence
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
from diamond.compiler.plan import MeshAxis, TensorSpec
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.task import Batch, Metrics, Params

CLIP_SCOPE = "clip"


def with_clipping(
    optimizer: optax.GradientTransformation,
    max_norm: float | None,
    sharding_axes: Sequence[ShardingAxis],
    are_read: Sequence[bool] | None = None,
) -> optax.GradientTransformation:
    """Returns an optimizer that clips gradients before it uses them.

    It is no `optax.chain`, since that would change the optimizer's state, and with it
    the checkpoints.

    Args:
        optimizer: The optimizer.
        max_norm: The largest norm, or None.
        sharding_axes: The axes over which parameters are sharded.
        are_read: Whether each gradient counts, which those of frozen parameters beside
            adapters do not; all do by default.
    """
    if max_norm is None:
        return optimizer

    def update(gradients: Any, state: Any, params: Any = None) -> tuple[Any, Any]:
        leaves, tree = jax.tree.flatten(gradients)
        if are_read is not None:
            pairs = zip(leaves, are_read, strict=True)
            leaves = [x if is_read else jnp.zeros_like(x) for x, is_read in pairs]
        clipped = clip_by_global_norm(leaves, sharding_axes, max_norm)
        updates, state = optimizer.update(
            jax.tree.unflatten(tree, clipped), state, params
        )
        return updates, state

    return optax.GradientTransformation(optimizer.init, update)


def clip_by_global_norm(
    gradients: Sequence[jax.Array],
    sharding_axes: Sequence[ShardingAxis],
    max_norm: float,
) -> list[jax.Array]:
    """Scales a device's shards of gradients down if their global norm is too large.

    Example:
        >>> clip_by_global_norm([jnp.array([6.0, 8.0])], (), 5.0)
        [Array([3., 4.], dtype=float32)]
    """
    squares = [jnp.sum(gradient * gradient) for gradient in gradients]
    for axis in sharding_axes:
        with jax.named_scope(f"{SCOPE}{axis.wire.axis}.{CLIP_SCOPE}"):
            squares = sum_over_shards(squares, [axis])
    norm = jnp.sqrt(sum(squares))
    is_short = norm < max_norm
    return [jnp.where(is_short, x, x / norm * max_norm) for x in gradients]


def find_sharded_parameters(
    axes: Sequence[MeshAxis], tensors: Sequence[TensorSpec]
) -> tuple[ShardingAxis, ...]:
    """Returns the axes over which parameters are sharded, with those parameters."""
    wires = [mesh_wire(axis.name, axis.size) for axis in axes]
    return find_sharding_axes(wires, [tensor.axes for tensor in tensors])


Gradients = tuple[Metrics, Params, Any]
"""A loss, its gradient, and the model's other variables afterwards."""


def accumulate_gradients(
    value_and_grad: Callable[[Params, Any, Batch], Gradients],
    params: Params,
    variables: Any,
    batch: Batch,
    microbatches: int,
) -> Gradients:
    """Takes a batch in microbatches, one after another, and averages over them.

    Args:
        value_and_grad: (parameters, variables, batch) -> (metrics, the loss's gradient,
            variables).
        params: The parameters.
        variables: The model's other variables, handed on from one to the next.
        batch: The batch.
        microbatches: Equal parts of the batch.

    Example:
        >>> def step(x, count, batch):
        ...     return batch["x"].mean(), batch["x"].mean(), count + 1
        >>> accumulate_gradients(step, 0.0, 0, {"x": jnp.arange(4.0)}, 2)[::2]
        (Array(1.5, dtype=float32), Array(2, dtype=int32, weak_type=True))
    """
    if microbatches == 1:
        return value_and_grad(params, variables, batch)
    stacked = split_microbatches(batch, microbatches)

    def add(carry: Any, microbatch: Batch) -> tuple[Any, None]:
        # The barrier makes the parameters depend on the microbatch. Otherwise XLA moves
        # their all-gather out of the loop, and holds them whole during all of it.
        tied_params, microbatch = jax.lax.optimization_barrier((params, microbatch))
        total, variables = carry
        *result, variables = value_and_grad(tied_params, variables, microbatch)
        total = jax.tree.map(
            lambda total, new: total + new * (1 / microbatches), total, result
        )
        return (total, variables), None

    first = {name: array[0] for name, array in stacked.items()}
    *shapes, _ = jax.eval_shape(value_and_grad, params, variables, first)
    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), shapes)
    ((loss, gradients), variables), _ = jax.lax.scan(add, (zeros, variables), stacked)
    return loss, gradients, variables


def split_microbatches(batch: Batch, microbatches: int) -> Batch:
    """Returns a batch whose arrays have the microbatches as their first dim."""
    return {
        name: array.reshape(microbatches, -1, *array.shape[1:])
        for name, array in batch.items()
    }
