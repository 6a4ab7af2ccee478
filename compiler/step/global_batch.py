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

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.kernels.precision import move_as_bits, widen_to_fp32
from diamond.compiler.parallelism.layers.group import apply_linear
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.accumulation import (
    LossWithAux,
    accumulate_gradients,
    make_gradient_fn,
    split_microbatches,
)
from diamond.compiler.step.local_loss import Loss
from diamond.compiler.step.model_variables import Variables, is_float
from diamond.compiler.step.task import Batch, BatchShapes, Params, override_gather

EXAMPLES_SCOPE = "examples"  # suffix of the named scope of the gathers
_COTANGENT = "diamond.gradient"  # prefix of the batch keys of cached cotangents
Outputs = dict[int, jax.Array]  # arrays passed to `gather_batch`, in call order
ScaledLoss = Callable[[Variables, Batch], LossWithAux]


def gather_over_mesh(x: jax.Array, axes: Sequence[str]) -> jax.Array:
    """All-gathers the leading dim of `x` over mesh axes listed outermost first."""
    # Gathering the innermost axis first puts the rows in global batch order.
    for axis in reversed(axes):
        x = _gather_axis(x, axis)
    return x


def cache_cotangents(
    loss: ScaledLoss,
    variables: Variables,
    batch: Batch,
    num_microbatches: int,
    axes: Sequence[str],
    are_differentiable: Sequence[bool],
) -> tuple[Outputs, Batch]:
    """Runs passes 1 and 2 inside `shard_map`.

    Args:
        loss: The loss at the current parameters, scaled for the gradient.
        variables: Non-parameter model state at the start of the step.
        batch: This device's shard of the batch.
        num_microbatches: Number of equal microbatches K.
        axes: Mesh axes to gather over, outermost first.
        are_differentiable: One flag for each array that the loss gathers.

    Returns:
        The gathered outputs o, and the batch for `make_cached_loss`. That batch
        includes dL/do, so the cotangents are split with the examples.
    """

    def gather(outputs: Outputs) -> Outputs:
        return {i: gather_over_mesh(x, axes) for i, x in outputs.items()}

    # Pass 1: the outputs of all microbatches, without keeping activations.
    num_shards = num_microbatches * jax.lax.psum(1, tuple(axes))

    def gather_zeros(x: jax.Array) -> jax.Array:
        # The loss value is discarded, so only the gathered shape matters.
        return jnp.zeros((num_shards * len(x), *x.shape[1:]), x.dtype)

    def forward(variables: Variables, microbatch: Batch) -> tuple[Variables, Any]:
        with _record_gathers(gather_zeros, num_shards) as outputs:
            _, (_, variables) = loss(variables, microbatch)
        return variables, outputs

    microbatches = split_microbatches(batch, num_microbatches)
    _, stacked = jax.lax.scan(forward, variables, microbatches)
    outputs = {i: x.reshape(-1, *x.shape[2:]) for i, x in enumerate(stacked)}
    gathered = gather(outputs)

    # Pass 2: the gradient of the loss with respect to these outputs.
    def replay_loss(
        differentiable: Outputs, variables: Variables, batch: Batch
    ) -> LossWithAux:
        # The loss gathers in the same order on every trace, so replay by position.
        cached = iter((gathered | differentiable).values())
        with override_gather(lambda _: next(cached), num_shards):
            return loss(variables, batch)

    differentiable = {i: x for i, x in gathered.items() if are_differentiable[i]}
    gradient_fn = make_gradient_fn(replay_loss)
    _, d_gathered, _ = accumulate_gradients(
        gradient_fn, differentiable, variables, batch, num_microbatches
    )
    _, vjp_fn = jax.vjp(gather, {i: outputs[i] for i in differentiable})
    # Undo the mean over microbatches, because pass 3 divides by K again.
    [d_outputs] = vjp_fn({i: x * num_microbatches for i, x in d_gathered.items()})
    cotangents = {f"{_COTANGENT}.{i}": x for i, x in d_outputs.items()}
    return gathered, {**batch, **cotangents}


def make_cached_loss(
    loss: Loss, gathered: Outputs, num_microbatches: int, axes: Sequence[str]
) -> Loss:
    """Returns the loss for pass 3, which backpropagates the cached cotangents."""

    def cached_loss(
        params: Params, variables: Variables, batch: Batch
    ) -> tuple[Any, Variables]:
        examples = dict(batch)
        cotangents = [examples.pop(f"{_COTANGENT}.{i}", None) for i in gathered]
        cached = zip(gathered.values(), cotangents, strict=True)

        def replace(output: jax.Array) -> jax.Array:
            return _replace_output(output, *next(cached))

        with override_gather(replace, num_microbatches, axes):
            return loss(params, variables, examples)

    return cached_loss


@contextlib.contextmanager
def _record_gathers(
    gather: Callable[[jax.Array], jax.Array], count: int = 1
) -> Iterator[list[jax.Array]]:
    """Like `override_gather`, but also yields the list of the arrays passed to it."""
    outputs: list[jax.Array] = []

    def record(x: jax.Array) -> jax.Array:
        outputs.append(x)
        return gather(x)

    with override_gather(record, count):
        yield outputs


def _replace_output(
    output: jax.Array, gathered: jax.Array, cotangent: jax.Array | None
) -> jax.Array:
    """Returns `gathered`, injecting `cotangent` as the cotangent of `output`."""
    if cotangent is None:
        return gathered
    replace = custom_vjp(lambda output, gathered, cotangent: gathered)
    replace.defvjp(
        lambda output, gathered, cotangent: (gathered, cotangent),
        lambda cotangent, _: (cotangent, None, None),
    )
    replaced: jax.Array = replace(output, gathered, cotangent)
    return replaced


class GatherUsage(NamedTuple):
    """Describes the calls that a loss makes to `gather_batch`.

    Attributes:
        are_differentiable: For each gathered array, whether gradients flow through it.
        is_nested: Whether any gathered array depends on another one.
    """

    are_differentiable: tuple[bool, ...]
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
        # The value is `x` either way, but now depends on `marker`. Only the inputs of
        # gathers are returned, so the marker survives dead-code elimination exactly if
        # the result of one gather feeds another.
        with _record_gathers(lambda x: jnp.where(marker, x, x)) as outputs:
            loss(params, batch)
        return outputs

    def collect_floats(params: Params, batch: Batch) -> list[jax.Array]:
        return [x for x in collect_outputs(params, True, batch) if is_float(x)]

    def backpropagate(params: Params, batch: Batch, cotangents: list[Any]) -> Params:
        _, vjp_fn = jax.vjp(lambda params: collect_floats(params, batch), params)
        return vjp_fn(cotangents)

    forward = jax.make_jaxpr(collect_outputs)(params, True, batch)
    floats = [x for x in forward.out_avals if is_float(x)]
    _, used_inputs = dce_jaxpr(forward.jaxpr, [True] * len(forward.out_avals))
    # The marker is the first jaxpr input after the parameter leaves.
    is_nested = used_inputs[len(jax.tree.leaves(params))]
    # An output is differentiable if the VJP uses its cotangent (the last inputs).
    backward = jax.make_jaxpr(backpropagate)(params, batch, floats)
    _, used_inputs = dce_jaxpr(backward.jaxpr, [True] * len(backward.out_avals))
    # Only float outputs have a cotangent, so only they consume a flag.
    used_cotangents = iter(used_inputs[len(used_inputs) - len(floats) :])
    are_differentiable = tuple(
        is_float(x) and next(used_cotangents) for x in forward.out_avals
    )
    return GatherUsage(are_differentiable, is_nested)


def _gather_axis(x: jax.Array, axis: str) -> jax.Array:
    """All-gathers along one axis; the backward pass sums in fp32 at least."""
    scope = f"{SCOPE}{axis}.{EXAMPLES_SCOPE}"

    def all_gather(x: jax.Array) -> jax.Array:
        with jax.named_scope(scope):
            return move_as_bits(lambda x: jax.lax.all_gather(x, axis, tiled=True), x)

    def reduce_scatter(cotangent: jax.Array) -> Any:
        with jax.named_scope(scope):
            total = jax.lax.psum_scatter(widen_to_fp32(cotangent), axis, tiled=True)
        return total.astype(cotangent.dtype)

    if x.dtype == bool:  # The plan counts numbers.
        return all_gather(x.astype(jnp.uint8)).astype(bool)
    return apply_linear(all_gather, reduce_scatter, x) if is_float(x) else all_gather(x)
