"""Gradient accumulation over microbatches.

Accumulation splits a device's batch into K microbatches and averages their gradients in
a `scan`. Only one microbatch's activations are live at a time, but any collectives in
the gradient computation run K times.

A CPU also accumulates without being asked, over *tiles* of a large microbatch. The
activations of a tile are read again while the processor's cache still holds many of
them, which saves about a tenth of a narrow transformer's step.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.backend.cores import count_cores
from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.quantized_matmul.packing import zero_packed
from diamond.compiler.step.model_variables import Variables
from diamond.compiler.step.task import Batch, Metrics, Params, make_zeros

LossWithAux = tuple[jax.Array, tuple[Metrics, Variables]]
# A tile has at least this many tokens for each core. With fewer, the matrix products
# get slower, and adding up the tiles' gradients takes more than the cache saves.
TILE_TOKENS = 512
# A microbatch of fewer tiles gains too little to pay for compiling the loop.
MIN_TILES = 4
# In a wider model, the matrix products take nearly all the time, wherever their
# operands lie.
MAX_TILED_WIDTH = 256


class GradientResult(NamedTuple):
    """The metrics including "loss", the gradients, and the updated model variables."""

    metrics: Metrics
    gradients: Params
    variables: Variables


GradientFn = Callable[[Params, Variables, Batch], GradientResult]


def make_gradient_fn(
    loss: Callable[..., LossWithAux], overwritten: Sequence[int] = ()
) -> Callable[..., GradientResult]:
    """Differentiates `loss(params, ..., variables, batch)` by its first argument.

    The leaves of `variables` at the positions `overwritten` come back as their
    gradients, which is how Flax's layers in fp8 pass on their next scales.
    """

    def gradient_fn(params: Params, *args: Any) -> GradientResult:
        *others, variables, batch = args
        leaves = jax.tree.leaves(variables)

        def loss_of(params: Params, own: dict[int, jax.Array]) -> LossWithAux:
            return loss(params, *others, replace_leaves(variables, own), batch)

        differentiate = jax.grad(loss_of, (0, 1), has_aux=True, allow_int=True)
        own = {index: leaves[index] for index in overwritten}
        (gradients, own), (metrics, updated) = differentiate(params, own)
        updated = replace_leaves(updated, own)
        return GradientResult(metrics, zero_packed(gradients), updated)

    return gradient_fn


def replace_leaves(tree: Any, leaves: Mapping[int, Any]) -> Any:
    """Returns a tree with other leaves at some positions."""
    old, treedef = jax.tree.flatten(tree)
    return jax.tree.unflatten(treedef, [leaves.get(i, x) for i, x in enumerate(old)])


def accumulate_gradients(
    gradient_fn: GradientFn,
    params: Params,
    variables: Variables,
    batch: Batch,
    num_microbatches: int,
    part_name: str = "microbatch",
) -> GradientResult:
    """Averages metrics and gradients over sequential microbatches.

    Args:
        gradient_fn: `(params, variables, batch) -> (metrics, gradients, variables)`.
        params: Parameters, the same for every microbatch.
        variables: Non-parameter state such as batch statistics, threaded through.
        batch: Arrays whose leading dim is divisible by `num_microbatches`.
        num_microbatches: Number of equal microbatches.
        part_name: What the listing of a program calls one of them.

    Returns:
        The mean metrics, the mean gradients, and the final variables.

    Example:
        >>> import jax.numpy as jnp
        >>> def step(x, count, batch):
        ...     return batch["x"].mean(), batch["x"].mean(), count + 1
        >>> result = accumulate_gradients(step, 0.0, 0, {"x": jnp.arange(4.0)}, 2)
        >>> float(result.gradients), int(result.variables)
        (1.5, 2)
    """
    if num_microbatches == 1:
        return gradient_fn(params, variables, batch)
    microbatches = split_microbatches(batch, num_microbatches)
    gradient_fn = jax.jit(gradient_fn, inline=True)  # Called twice, but traced once.

    def add_microbatch(carry: Any, microbatch: Batch) -> tuple[Any, None]:
        # Make the parameters depend on the microbatch. Otherwise XLA hoists ZeRO's
        # all-gather out of the loop, and the full parameters stay in memory throughout.
        tied_params, microbatch = jax.lax.optimization_barrier((params, microbatch))
        totals, variables = carry
        metrics, grads, variables = gradient_fn(tied_params, variables, microbatch)
        totals = jax.tree.map(
            lambda total, x: total + (x * (1 / num_microbatches)).astype(total.dtype),
            totals,
            (metrics, grads),
        )
        return (totals, variables), None

    # Trace for the accumulator's shapes: gradients may be sharded unlike `params`.
    first = {name: array[0] for name, array in microbatches.items()}
    metrics, gradients, _ = jax.eval_shape(gradient_fn, params, variables, first)
    zeros = make_zeros((metrics, gradients))
    with label("loop", part_name):
        ((metrics, gradients), variables), _ = jax.lax.scan(
            add_microbatch, (zeros, variables), microbatches
        )
    return GradientResult(metrics, gradients, variables)


def can_fill_tiles(num_tokens: int) -> bool:
    """Returns whether any machine would cut a microbatch of so many tokens in tiles."""
    return num_tokens >= MIN_TILES * TILE_TOKENS


def count_tiles(num_examples: int, num_tokens: int) -> int:
    """Returns into how many equal tiles the traced device should cut a microbatch.

    Args:
        num_examples: The examples of the microbatch.
        num_tokens: The tokens of each example.
    """
    # The processes of a mesh must compile the same program, whatever their cores.
    if not is_traced_for_cpu() or jax.distributed.is_initialized():
        return 1
    num_devices = max(jax.sharding.get_abstract_mesh().size, 1)
    tile_tokens = TILE_TOKENS * max(count_cores() // num_devices, 1)
    counts = range(MIN_TILES, num_examples * num_tokens // tile_tokens + 1)
    return max((count for count in counts if num_examples % count == 0), default=1)


def split_microbatches(batch: Batch, num_microbatches: int) -> Batch:
    """Reshapes each array from `[B, ...]` to `[K, B / K, ...]` for K microbatches."""
    return {
        name: array.reshape(num_microbatches, -1, *array.shape[1:])
        for name, array in batch.items()
    }
