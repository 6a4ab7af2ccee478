"""Implements `gather_batch` for losses that compare examples, e.g. contrastive ones.

Without microbatches, `gather_batch` is an all-gather whose transpose sums the
cotangents of all devices. The mean of the devices' gradients is then the gradient of
their mean loss, even if every device computes the loss of the global batch.

With K microbatches, the outputs o never exist in one forward pass. Gradient caching
obtains the gradient with respect to the parameters x in three passes:

    1. o_k = outputs of microbatch k, without gradients; o = all-gather of o_1 .. o_K
    2. dL/do, where L = mean over k of L_k(o)
    3. dL/dx = sum over k of (dL/do_k) (do_k/dx) + mean over k of dL_k/dx at fixed o

Cost: an all-gather and a reduce-scatter of the outputs over each mesh axis that splits
the batch of one synchronously trained model. Replicas that train independently compare
only their local examples. Microbatching adds one forward pass, or two if the loss also
uses outputs that it does not gather.

References: L. Gao, Y. Zhang, J. Han, J. Callan, "Scaling deep contrastive learning
batch size under memory limited setup", arXiv 2101.06983, 2021.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.compat import dce_jaxpr
from diamond.compiler.parallelism.layers.precision import move_as_bits, widen_to_fp32
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.clip_and_accumulate import (
    GradientResult,
    accumulate_gradients,
    split_microbatches,
)
from diamond.compiler.step.local_loss import Loss
from diamond.compiler.step.model_variables import Variables, is_float
from diamond.compiler.step.task import (
    Batch,
    BatchShapes,
    Metrics,
    Params,
    override_gather,
)

EXAMPLES_SCOPE = "examples"  # suffix of the named scope of the gathers
_GRADIENT = "diamond.gradient"  # prefix of the batch keys of cached cotangents
Outputs = dict[int, jax.Array]  # arrays passed to `gather_batch`, in call order
ScaledLoss = Callable[[Variables, Batch], tuple[jax.Array, tuple[Metrics, Variables]]]


def gather_over_mesh(x: jax.Array, axes: Sequence[str]) -> jax.Array:
    """All-gathers the leading dim of `x` over mesh axes listed outermost first."""
    # Gathering the innermost axis first puts the rows in global batch order.
    for axis in reversed(axes):
        x = _gather_axis(x, axis)
    return x


def make_gradient_cached_loss(
    loss: Loss,
    scaled_loss: ScaledLoss,
    variables: Variables,
    batch: Batch,
    num_microbatches: int,
    axes: Sequence[str],
    have_gradients: Sequence[bool],
) -> tuple[Loss, Batch]:
    """Runs passes 1 and 2 inside `shard_map` and returns the loss for pass 3.

    Args:
        loss: Per-device loss that calls `gather_batch`.
        scaled_loss: `loss` bound to the current parameters and scaled for the gradient.
        variables: Non-parameter model state at the start of the step.
        batch: This device's shard of the batch.
        num_microbatches: Number of equal microbatches K.
        axes: Mesh axes to gather over, outermost first.
        have_gradients: For each gathered array, whether it is differentiable.

    Returns:
        A microbatch loss for ordinary gradient accumulation, and the batch to use with
        it. That batch includes dL/do, so the cotangents are split with the examples.
    """

    def gather(outputs: Outputs) -> Outputs:
        return {i: gather_over_mesh(x, axes) for i, x in outputs.items()}

    # Pass 1: the outputs of all microbatches, without keeping activations.
    num_parts = num_microbatches * jax.lax.psum(1, tuple(axes))

    def collect(variables: Variables, batch: Batch) -> tuple[Variables, Outputs]:
        outputs: Outputs = {}

        def record(x: jax.Array) -> jax.Array:
            outputs[len(outputs)] = x
            # The loss value is discarded, so only the gathered shape matters.
            return jnp.zeros((num_parts * len(x), *x.shape[1:]), x.dtype)

        with override_gather(record):
            _, (_, variables) = scaled_loss(variables, batch)
        return variables, outputs

    _, stacked = jax.lax.scan(
        collect, variables, split_microbatches(batch, num_microbatches)
    )
    outputs = {i: x.reshape(-1, *x.shape[2:]) for i, x in stacked.items()}
    gathered = gather(outputs)

    # Pass 2: the gradient of the loss with respect to these outputs.
    def loss_of_outputs(
        differentiable: Outputs, variables: Variables, batch: Batch
    ) -> tuple[jax.Array, tuple[Metrics, Variables]]:
        # The loss gathers in the same order on every trace, so replay by position.
        cached = iter({**gathered, **differentiable}.values())
        with override_gather(lambda _: next(cached)):
            return scaled_loss(variables, batch)

    def differentiate(
        differentiable: Outputs, variables: Variables, batch: Batch
    ) -> GradientResult:
        gradient, (metrics, variables) = jax.grad(loss_of_outputs, has_aux=True)(
            differentiable, variables, batch
        )
        return metrics, gradient, variables

    differentiable = {i: x for i, x in gathered.items() if have_gradients[i]}
    _, cotangents, _ = accumulate_gradients(
        differentiate, differentiable, variables, batch, num_microbatches
    )
    _, transpose = jax.vjp(gather, {i: outputs[i] for i in differentiable})
    # Undo the mean over microbatches, because pass 3 divides by K again.
    [gradients] = transpose({i: x * num_microbatches for i, x in cotangents.items()})
    cache = {f"{_GRADIENT}.{i}": gradient for i, gradient in gradients.items()}

    # Pass 3, run by the caller: backpropagate the cached cotangents through the model.
    def loss_of_microbatch(
        params: Params, variables: Variables, batch: Batch
    ) -> tuple[Any, Variables]:
        examples = dict(batch)
        gradients = [examples.pop(f"{_GRADIENT}.{i}", None) for i in gathered]
        cached = iter(zip(gathered.values(), gradients, strict=True))
        with override_gather(lambda output: _replace_output(output, *next(cached))):
            return loss(params, variables, examples)

    return loss_of_microbatch, {**batch, **cache}


def _replace_output(
    output: jax.Array, gathered: jax.Array, gradient: jax.Array | None
) -> jax.Array:
    """Returns `gathered`, injecting `gradient` as the cotangent of `output`."""
    if gradient is None:
        return gathered
    replace = custom_vjp(lambda output, gathered, gradient: gathered)
    replace.defvjp(
        lambda output, gathered, gradient: (gathered, gradient),
        lambda gradient, _: (gradient, None, None),
    )
    replaced: jax.Array = replace(output, gathered, gradient)
    return replaced


class GatherUsage(NamedTuple):
    """Describes the calls that a loss makes to `gather_batch`.

    Attributes:
        have_gradients: For each gathered array, whether gradients flow through it.
        is_nested: Whether any gathered array depends on another one.
    """

    have_gradients: tuple[bool, ...]
    is_nested: bool


def trace_gather_usage(
    loss: Callable[..., Any], params: Params, batch: BatchShapes
) -> GatherUsage:
    """Traces a loss, without running it, to analyze its calls to `gather_batch`.

    Args:
        loss: `(params, batch) -> loss`.
        params: Abstract parameters.
        batch: Abstract batch.
    """

    def collect_outputs(params: Params, marker: Any, batch: Batch) -> list[jax.Array]:
        outputs: list[jax.Array] = []

        def record(x: jax.Array) -> jax.Array:
            outputs.append(x)
            # The value is `x` either way, but now depends on `marker`. Only the inputs
            # of gathers are returned, so the marker survives dead-code elimination
            # exactly if the result of one gather feeds another.
            return jnp.where(marker, x, x)

        with override_gather(record):
            loss(params, batch)
        return outputs

    def differentiate(params: Params, batch: Batch, cotangents: list[Any]) -> Params:
        def gather_floats(params: Params) -> list[jax.Array]:
            return [x for x in collect_outputs(params, True, batch) if is_float(x)]

        _, pullback = jax.vjp(gather_floats, params)
        return pullback(cotangents)

    traced = jax.make_jaxpr(collect_outputs)(params, True, batch)
    floats = [x for x in traced.out_avals if is_float(x)]
    _, used_inputs = dce_jaxpr(traced.jaxpr, [True] * len(traced.out_avals))
    # The marker is the first jaxpr input after the parameter leaves.
    is_nested = used_inputs[len(jax.tree.leaves(params))]
    # An output is differentiable if the VJP uses its cotangent (the last inputs).
    gradient = jax.make_jaxpr(differentiate)(params, batch, floats)
    _, used_inputs = dce_jaxpr(gradient.jaxpr, [True] * len(gradient.out_avals))
    # Only float outputs have a cotangent, so only they consume a flag.
    used_cotangents = iter(used_inputs[len(used_inputs) - len(floats) :])
    have_gradients = tuple(
        is_float(x) and next(used_cotangents) for x in traced.out_avals
    )
    return GatherUsage(have_gradients, is_nested)


def _gather_axis(x: jax.Array, axis: str) -> jax.Array:
    """All-gathers along one axis; the backward pass sums in fp32 at least."""
    scope = f"{SCOPE}{axis}.{EXAMPLES_SCOPE}"

    def all_gather(x: jax.Array) -> jax.Array:
        with jax.named_scope(scope):
            return move_as_bits(lambda x: jax.lax.all_gather(x, axis, tiled=True), x)

    if not is_float(x):
        return all_gather(x)

    def backward(_: None, cotangent: jax.Array) -> tuple[jax.Array]:
        with jax.named_scope(scope):
            total = jax.lax.psum_scatter(widen_to_fp32(cotangent), axis, tiled=True)
        return (total.astype(cotangent.dtype),)

    gather = custom_vjp(all_gather)
    gather.defvjp(lambda x: (all_gather(x), None), backward)
    gathered: jax.Array = gather(x)
    return gathered
