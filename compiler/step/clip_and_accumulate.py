"""Gradient clipping and gradient accumulation for sharded models.

Clipping runs after gradients are averaged over replicas and before the optimizer. It
matches `optax.clip_by_global_norm` on the full gradient, even if each device holds only
a shard. That costs an all-gather of one scalar per sharded parameter and mesh axis:

    g <- g c/|g|  if |g| >= c,   |g|^2 = sum of squares over all parameters

Accumulation splits a device's batch into K microbatches and averages their gradients in
a `scan`. Only one microbatch's activations are live at a time, but any collectives in
the gradient computation run K times.

References: R. Pascanu, T. Mikolov and Y. Bengio, "On the difficulty of training
recurrent neural networks", arXiv 1211.5063, 2012.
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

# Suffix of the named scope that identifies the clipping collectives in compiled HLO.
CLIP_SCOPE = "clip"


def with_clipping(
    optimizer: optax.GradientTransformation,
    max_norm: float | None,
    sharding_axes: Sequence[ShardingAxis],
    needs_gradient: Sequence[bool] | None = None,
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
    """
    if max_norm is None:
        return optimizer

    def update(gradients: Params, state: optax.OptState, params: Params = None) -> Any:
        leaves, treedef = jax.tree.flatten(gradients)
        if needs_gradient is not None:
            pairs = zip(leaves, needs_gradient, strict=True)
            leaves = [x if is_needed else jnp.zeros_like(x) for x, is_needed in pairs]
        clipped = clip_by_global_norm(leaves, sharding_axes, max_norm)
        return optimizer.update(jax.tree.unflatten(treedef, clipped), state, params)

    return optax.GradientTransformation(optimizer.init, update)


def clip_by_global_norm(
    gradients: Sequence[jax.Array],
    sharding_axes: Sequence[ShardingAxis],
    max_norm: float,
) -> list[jax.Array]:
    """Rescales local gradient shards so that the global norm is at most `max_norm`.

    Must run inside `shard_map` unless `sharding_axes` is empty.

    Example:
        >>> clip_by_global_norm([jnp.array([6.0, 8.0])], (), 5.0)
        [Array([3., 4.], dtype=float32)]
    """
    squares = [jnp.sum(gradient * gradient) for gradient in gradients]
    # Reduce one axis at a time, so that each collective is labelled with its axis.
    for axis in sharding_axes:
        with jax.named_scope(f"{SCOPE}{axis.wire.axis}.{CLIP_SCOPE}"):
            squares = sum_over_shards(squares, [axis])
    norm = jnp.sqrt(sum(squares))
    is_within_limit = norm < max_norm
    return [jnp.where(is_within_limit, x, x / norm * max_norm) for x in gradients]


def find_param_sharding_axes(
    axes: Sequence[MeshAxis], tensors: Sequence[TensorSpec]
) -> tuple[ShardingAxis, ...]:
    """Lists each mesh axis that shards parameters, with those parameters' indices."""
    wires = [mesh_wire(axis.name, axis.size) for axis in axes]
    return find_sharding_axes(wires, [tensor.axes for tensor in tensors])


GradientResult = tuple[Metrics, Params, Any]
"""(metrics including "loss", gradients, updated non-parameter variables)."""


def accumulate_gradients(
    value_and_grad: Callable[[Params, Any, Batch], GradientResult],
    params: Params,
    variables: Any,
    batch: Batch,
    microbatches: int,
) -> GradientResult:
    """Averages metrics and gradients over sequential microbatches.

    Args:
        value_and_grad: `(params, variables, batch) -> (metrics, gradients, variables)`.
        params: Parameters, the same for every microbatch.
        variables: Non-parameter state such as batch statistics, threaded through.
        batch: Arrays whose leading dim is divisible by `microbatches`.
        microbatches: Number of equal microbatches.

    Returns:
        The mean metrics, the mean gradients, and the final variables.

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
        # Make the parameters depend on the microbatch. Otherwise XLA hoists ZeRO's
        # all-gather out of the loop, and the full parameters stay in memory throughout.
        tied_params, microbatch = jax.lax.optimization_barrier((params, microbatch))
        totals, variables = carry
        metrics, grads, variables = value_and_grad(tied_params, variables, microbatch)
        totals = jax.tree.map(
            lambda total, x: total + x * (1 / microbatches), totals, (metrics, grads)
        )
        return (totals, variables), None

    # Trace for the accumulator's shapes: gradients may be sharded unlike `params`.
    first = {name: array[0] for name, array in stacked.items()}
    metrics, gradients, _ = jax.eval_shape(value_and_grad, params, variables, first)
    zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), (metrics, gradients))
    (totals, variables), _ = jax.lax.scan(add, (zeros, variables), stacked)
    metrics, gradients = totals
    return metrics, gradients, variables


def split_microbatches(batch: Batch, microbatches: int) -> Batch:
    """Reshapes each array from `[B, ...]` to `[K, B / K, ...]` for K microbatches."""
    return {
        name: array.reshape(microbatches, -1, *array.shape[1:])
        for name, array in batch.items()
    }
