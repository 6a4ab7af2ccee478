"""The whole batch for losses that compare its examples, such as contrastive ones.

    outputs of the batch = all-gather of each device's outputs
    gradient by a device's outputs = sum of those that all devices have for them

A device computes its loss L_i with its own outputs and those of all others. The mean of
L_i over the devices is the loss that is trained, and the mean of their gradients is its
gradient, also where each device computes the loss of the whole batch.

With microbatches, the outputs of all of them are computed first, then the gradient of
the loss by these, and then the gradients of the microbatches:

    o_k  = outputs of microbatch k, without a gradient
    L    = mean over k of L_k(o), o = all-gather of o_1 .. o_K
    dL/dx = sum over k of (dL/do_k) (do_k/dx) + mean over k of dL_k/dx, with constant o

Cost: an all-gather of a device's outputs over each axis whose copies are equal after
each step, or whose members share the examples of one copy; and the same backwards.
Along a loose axis a copy compares the examples of its own share. Microbatches take one
more forward pass, and two if the loss uses outputs that it does not gather.

References: L. Gao, Y. Zhang, J. Han, J. Callan, "Scaling deep contrastive learning
batch size under memory limited setup", arXiv 2101.06983, 2021.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.compat import dce_jaxpr
from diamond.compiler.parallelism.layers.precision import move_as_bits, widen_to_fp32
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.clip_and_accumulate import (
    Gradients,
    accumulate_gradients,
    split_microbatches,
)
from diamond.compiler.step.local_loss import Loss
from diamond.compiler.step.model_variables import Variables
from diamond.compiler.step.task import Batch, Metrics, Params, override_gather

EXAMPLES_SCOPE = "examples"
_GRADIENT = "diamond.gradient"  # begins the names of gradients in a batch
Outputs = dict[int, jax.Array]  # what a loss gathers, by the number of the call
ScaledLoss = Callable[[Variables, Batch], tuple[jax.Array, tuple[Metrics, Variables]]]


def gather_over_mesh(x: jax.Array, axes: Sequence[str]) -> jax.Array:
    """Gathers an array over axes of the mesh, the outermost first, by its first dim."""
    for axis in reversed(axes):
        x = _gather_axis(x, axis)
    return x


def make_gradient_cached_loss(
    loss: Loss,
    scaled_loss: ScaledLoss,
    variables: Variables,
    batch: Batch,
    microbatches: int,
    axes: Sequence[str],
    have_gradients: Sequence[bool],
) -> tuple[Loss, Batch]:
    """Lets the loss of one microbatch compare the examples of all of them.

    Args:
        loss: The loss.
        scaled_loss: The same at the current parameters, scaled for the gradient.
        variables: The model's other variables.
        batch: This device's share.
        microbatches: Number of equal parts that the batch is split into.
        axes: Mesh axes to gather over, the outermost first.
        have_gradients: For each gathered array, whether it depends on the parameters.

    Returns:
        The loss of one microbatch, and the batch with the cotangents of the outputs
        added to it, so that they are split along with the examples.
    """

    def gather(outputs: Outputs) -> Outputs:
        return {i: gather_over_mesh(x, axes) for i, x in outputs.items()}

    def loss_by_outputs(
        differentiable: Outputs, variables: Variables, batch: Batch
    ) -> tuple[jax.Array, tuple[Metrics, Variables]]:
        known = iter({**gathered, **differentiable}.values())
        with override_gather(lambda _: next(known)):
            return scaled_loss(variables, batch)

    def differentiate(
        differentiable: Outputs, variables: Variables, batch: Batch
    ) -> Gradients:
        gradient, (metrics, variables) = jax.grad(loss_by_outputs, has_aux=True)(
            differentiable, variables, batch
        )
        return metrics, gradient, variables

    def loss_of_microbatch(
        params: Params, variables: Variables, batch: Batch
    ) -> tuple[Any, Variables]:
        examples = dict(batch)
        gradients = [examples.pop(f"{_GRADIENT}.{i}", None) for i in gathered]
        known = iter(zip(gathered.values(), gradients, strict=True))
        with override_gather(lambda output: _replace_output(output, *next(known))):
            return loss(params, variables, examples)

    # Pass 1: the outputs of all microbatches, without keeping activations.
    num_parts = microbatches * jax.lax.psum(1, tuple(axes))
    outputs = _collect_outputs(scaled_loss, variables, batch, microbatches, num_parts)
    gathered = gather(outputs)
    # Pass 2: the gradient of the loss with respect to these outputs.
    differentiable = {i: x for i, x in gathered.items() if have_gradients[i]}
    _, mean, _ = accumulate_gradients(
        differentiate, differentiable, variables, batch, microbatches
    )
    _, transpose = jax.vjp(gather, {i: outputs[i] for i in differentiable})
    # A sum again: pass 3, the caller's, takes the mean over microbatches itself.
    [gradients] = transpose({i: x * microbatches for i, x in mean.items()})
    own = {f"{_GRADIENT}.{i}": gradient for i, gradient in gradients.items()}
    return loss_of_microbatch, {**batch, **own}


def _collect_outputs(
    loss: ScaledLoss,
    variables: Variables,
    batch: Batch,
    microbatches: int,
    num_parts: int,
) -> Outputs:
    """Returns what a loss gathers, for all microbatches of this device.

    Args:
        loss: The loss at the current parameters.
        variables: The model's other variables.
        batch: This device's share.
        microbatches: Number of equal parts that the batch is split into.
        num_parts: Microbatches of all devices.
    """

    def collect(variables: Variables, batch: Batch) -> tuple[Variables, Outputs]:
        outputs: Outputs = {}

        def record(x: jax.Array) -> jax.Array:
            outputs[len(outputs)] = x
            return jnp.zeros((num_parts * len(x), *x.shape[1:]), x.dtype)

        with override_gather(record):
            _, (_, variables) = loss(variables, batch)
        return variables, outputs

    _, stacked = jax.lax.scan(
        collect, variables, split_microbatches(batch, microbatches)
    )
    return {i: x.reshape(-1, *x.shape[2:]) for i, x in stacked.items()}


def _replace_output(
    output: jax.Array, gathered: jax.Array, gradient: jax.Array | None
) -> jax.Array:
    """Returns `gathered`; the backward pass gives `gradient` to `output`."""
    if gradient is None:
        return gathered
    replace = custom_vjp(lambda output, gathered, gradient: gathered)
    replace.defvjp(
        lambda output, gathered, gradient: (gathered, gradient),
        lambda gradient, _: (gradient, None, None),
    )
    replaced: jax.Array = replace(output, gathered, gradient)
    return replaced


def find_gathered(
    loss: Callable[..., Any], params: Params, batch: Any
) -> tuple[tuple[bool, ...], bool]:
    """Finds what a loss gathers. It is traced, and not computed.

    Args:
        loss: (parameters, batch) -> loss.
        params: The parameters' shapes.
        batch: Shapes of a batch.

    Returns:
        For each array whether it has a gradient by the parameters, and whether any
        depends on another gathered one.
    """

    def gather(params: Params, marker: Any, batch: Batch) -> list[jax.Array]:
        outputs: list[jax.Array] = []

        def record(x: jax.Array) -> jax.Array:
            outputs.append(x)
            # The marker survives dead-code elimination only if a gather feeds another.
            return jnp.where(marker, x, x)

        with override_gather(record):
            loss(params, batch)
        return outputs

    def differentiate(params: Params, batch: Batch, cotangents: list[Any]) -> Params:
        def gather_floats(params: Params) -> list[jax.Array]:
            return [x for x in gather(params, True, batch) if _is_float(x)]

        return jax.vjp(gather_floats, params)[1](cotangents)

    traced = jax.make_jaxpr(gather)(params, True, batch)
    floats = [x for x in traced.out_avals if _is_float(x)]
    _, is_used = dce_jaxpr(traced.jaxpr, [True] * len(traced.out_avals))
    is_nested = is_used[len(jax.tree.leaves(params))]
    gradient = jax.make_jaxpr(differentiate)(params, batch, floats)
    _, is_used = dce_jaxpr(gradient.jaxpr, [True] * len(gradient.out_avals))
    are_learned = iter(is_used[len(is_used) - len(floats) :])
    return tuple(
        _is_float(x) and next(are_learned) for x in traced.out_avals
    ), is_nested


def _is_float(x: Any) -> bool:
    return bool(jnp.issubdtype(x.dtype, jnp.floating))


def _gather_axis(x: jax.Array, axis: str) -> jax.Array:
    """All-gathers along one axis; the backward pass sums in fp32 at least."""
    scope = f"{SCOPE}{axis}.{EXAMPLES_SCOPE}"

    def all_gather(x: jax.Array) -> jax.Array:
        with jax.named_scope(scope):
            return move_as_bits(lambda x: jax.lax.all_gather(x, axis, tiled=True), x)

    if not _is_float(x):
        return all_gather(x)

    def backward(_: None, cotangent: jax.Array) -> tuple[jax.Array]:
        with jax.named_scope(scope):
            total = jax.lax.psum_scatter(widen_to_fp32(cotangent), axis, tiled=True)
        return (total.astype(cotangent.dtype),)

    gather = custom_vjp(all_gather)
    gather.defvjp(lambda x: (all_gather(x), None), backward)
    gathered: jax.Array = gather(x)
    return gathered
