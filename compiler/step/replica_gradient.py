"""Computes the gradient of one model replica that is sharded over several devices.

`ShardedModel` hides ZeRO and model parallelism from the rest of the training step. A
device sees parameters in three layouts, which coincide without ZeRO: *stored* in the
state between steps, *owned* (the shard that it updates), and *full* (gathered over the
ZeRO axis for the loss, though still split by tensor parallelism and the like).

    ZeRO stage   stored   gradients are reduce-scattered to their owners
    1            full     once, after all microbatches
    2            full     after each microbatch
    3            owned    during the backward pass of each microbatch

If ZeRO compresses gradients, they stay full at every stage until `reduce_compressed`.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.model_axes import ModelAxes, find_model_axes
from diamond.compiler.parallelism.pipeline import (
    count_microbatches,
    find_pipeline_axis,
    pipeline_value_and_grad,
)
from diamond.compiler.parallelism.zero import ZeroGroup, make_zero_group
from diamond.compiler.parallelism.zero_compressed import (
    CompressedReduceScatter,
    make_compressed_reduce_scatter,
)
from diamond.compiler.plan import MeshAxis, TensorSpec, to_local_tensor
from diamond.compiler.step.clip_and_accumulate import (
    GradientResult,
    accumulate_gradients,
)
from diamond.compiler.step.global_batch import (
    gather_over_mesh,
    make_gradient_cached_loss,
)
from diamond.compiler.step.local_loss import Loss, make_local_loss
from diamond.compiler.step.model_variables import (
    Variables,
    add_example_indices,
    average_variables,
    find_pooled_axes,
    find_tight_axes,
    with_statistics_scope,
)
from diamond.compiler.step.task import (
    Batch,
    Metrics,
    Params,
    Task,
    override_gather,
    split_aux,
)
from diamond.compiler.step.weighted_loss import add_weight_factor

Residuals = dict[str, Any]
_LossWithAux = tuple[jax.Array, tuple[Metrics, Variables]]


class ShardedModel(NamedTuple):
    """One device's view of a model replica. Methods must run inside `shard_map`.

    Attributes:
        axes: Manual mesh axes, outermost first.
        tensors: Shape and sharding of each parameter, in leaf order.
        task: Model and loss.
        microbatches: Number of gradient accumulation steps.
        remat: Name of the rematerialization policy.
        precision: Compute precision. With "bf16", ZeRO-3 gathers rounded parameters.
        groups: Device groups for tensor, sequence, expert and feature parallelism.
        zero: The ZeRO group, or None.
        compressed: Compressed replacement for ZeRO's reduce-scatter, or None.
        scale: Loss factor that turns the sum of the devices' gradients into a mean.
        loss: Local loss of the full parameters. None under pipeline parallelism.
        pipeline: `(params, variables, batch) -> (loss, gradients, variables)` under
            pipeline parallelism, otherwise None.
    """

    axes: tuple[MeshAxis, ...]
    tensors: tuple[TensorSpec, ...]
    task: Task
    microbatches: int
    remat: str
    precision: str
    groups: ModelAxes
    zero: ZeroGroup | None
    compressed: CompressedReduceScatter | None
    scale: float
    loss: Loss | None
    pipeline: (
        Callable[[Params, Variables, Batch], tuple[jax.Array, Params, Variables]] | None
    )

    def to_owned(self, params: Params) -> Params:
        """Converts stored parameters to the owned layout, without communication."""
        if self.zero is None or self.zero.stage == 3:
            return params
        return self.zero.select_shards(params)

    def to_stored(self, owned: Params) -> Params:
        """Converts owned shards to the stored layout, all-gathering for ZeRO-1/2."""
        if self.zero is None or self.zero.stage == 3:
            return owned
        return self.zero.all_gather(owned)

    def value_and_grad(
        self, params: Params, variables: Variables, point: Params | None, batch: Batch
    ) -> GradientResult:
        """Computes the local loss and the replica's gradient.

        Args:
            params: Parameters in the stored layout.
            variables: Non-parameter state such as batch statistics, or None.
            point: Stale parameters to use instead of `params` (owned layout), or None.
            batch: This device's shard of the batch.

        Returns:
            Metrics, gradients and updated variables. Gradients are in the owned layout,
            or full if they still have to pass through `reduce_compressed`.
        """
        if self.task.weighted_loss is not None:
            num_parts = self.microbatches * count_microbatches(self.axes)
            batch = add_weight_factor(batch, self.axes, self.task, num_parts)
        if self.task.variables is not None:
            batch = add_example_indices(batch, self.axes)
        if point is not None:
            params = self.to_stored(point)
        if not self.task.gathers_batch:
            return self._sum_gradients(params, variables, batch)
        # The loss calls `gather_batch` to compare examples, e.g. a contrastive loss.
        axes = [axis.name for axis in find_tight_axes(self.axes)]
        if self.microbatches == 1:
            with override_gather(lambda x: gather_over_mesh(x, axes)):
                return self._sum_gradients(params, variables, batch)
        # A microbatch is compared with all others, so their outputs are needed first.
        full_params = params
        if self.zero is not None and self.zero.stage == 3:
            full_params = self.zero.all_gather(params)
        assert self.loss is not None
        loss, batch = make_gradient_cached_loss(
            self.loss,
            functools.partial(self._scaled_loss, full_params),
            variables,
            batch,
            self.microbatches,
            axes,
            self.task.differentiable_gathers,
        )
        return self._replace(loss=loss)._sum_gradients(params, variables, batch)

    def _sum_gradients(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Reduces gradients over microbatches and over the replica's devices."""
        zero = self.zero
        grad_fn = self._microbatch_gradients
        gathers_in_loss = zero is not None and zero.stage == 3 and not self.pipeline
        if zero and gathers_in_loss:
            grad_fn = functools.partial(self._zero_3_gradients, zero)
        elif zero and zero.stage == 3:
            # A pipeline stage uses its parameters at every tick, so gather them once.
            params = zero.all_gather(params)
        metrics, gradients, variables = accumulate_gradients(
            grad_fn, params, variables, batch, self.microbatches
        )
        if zero and self.compressed is None:
            if gathers_in_loss:
                # Replicated parameters bypassed the gather, and thus its transpose.
                gradients = zero.sum_unsharded(gradients)
            elif zero.stage != 2:  # Stage 2 has already reduced each microbatch.
                gradients = zero.reduce_scatter(gradients)
        if self.groups.sequence is not None:
            # Each device saw only some of the tokens. `scale` makes this sum a mean.
            gradients = self.groups.sequence.sum(gradients)
        if self.groups.expert is not None:
            # Expert gradients are complete, because the all-to-all delivered the tokens
            # of every device. All other layers saw only the local tokens.
            is_expert = [self.groups.expert.axis in t.axes for t in self.tensors]
            gradients = self.groups.expert.sum_unsharded(is_expert, gradients)
        if self.task.variables is not None:
            # XLA fuses independent all-reduces. The barriers keep these separate, so
            # that each compiled collective can be matched to its entry in the plan.
            gradients, variables = jax.lax.optimization_barrier((gradients, variables))
            variables = average_variables(variables, self.task.variables, self.axes)
            gradients, variables = jax.lax.optimization_barrier((gradients, variables))
        return metrics, gradients, variables

    def _microbatch_gradients(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Differentiates one microbatch, given full parameters."""
        if self.pipeline is not None:
            loss, gradients, variables = self.pipeline(params, variables, batch)
            metrics = {"loss": loss}
        else:
            grad_fn = jax.grad(self._scaled_loss, has_aux=True)
            gradients, (metrics, variables) = grad_fn(params, variables, batch)
        if self.zero and self.zero.stage == 2 and self.compressed is None:
            # This sends more than stage 1, but the accumulator holds only shards.
            gradients = self.zero.reduce_scatter(gradients)
        return metrics, gradients, variables

    def _zero_3_gradients(
        self, zero: ZeroGroup, shards: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Differentiates one microbatch, gathering the parameters inside the loss."""
        gather = zero.all_gather_bf16 if self.precision == "bf16" else zero.all_gather

        def loss_of_shards(shards: Params, *inputs: Any) -> _LossWithAux:
            return self._scaled_loss(gather(self._stop_frozen(shards)), *inputs)

        if self.compressed is None:
            # Autodiff inserts the reduce-scatter, as the transpose of the all-gather.
            grad_fn = jax.grad(
                zero.checkpoint(loss_of_shards, self.remat), has_aux=True
            )
            gradients, (metrics, variables) = grad_fn(shards, variables, batch)
            return metrics, gradients, variables

        # A codec needs the local gradient before any reduction, so the gather must not
        # be transposed. Differentiate with respect to `slots` instead: placeholders
        # shaped like the full parameters, whose values are never read.
        def loss_of_slots(slots: Params, shards: Params, *inputs: Any) -> _LossWithAux:
            params = zero.all_gather_without_transpose(gather, shards, slots)
            return self._scaled_loss(params, *inputs)

        leaves, treedef = jax.tree.flatten(shards)
        # Undo only ZeRO's sharding; the other strategies still split the tensors.
        sizes = {axis.name: axis.size for axis in self.axes} | {zero.axis: 1}
        slots = [
            jnp.zeros(to_local_tensor(tensor, sizes).shape, leaf.dtype)
            for tensor, leaf in zip(self.tensors, leaves, strict=True)
        ]
        grad_fn = jax.grad(zero.checkpoint(loss_of_slots, self.remat), has_aux=True)
        gradients, (metrics, variables) = grad_fn(slots, shards, variables, batch)
        return metrics, jax.tree.unflatten(treedef, gradients), variables

    def _scaled_loss(
        self, params: Params, variables: Variables, batch: Batch
    ) -> _LossWithAux:
        """Returns the loss times `scale`, with unscaled metrics and new variables."""
        assert self.loss is not None
        value, variables = self.loss(self._stop_frozen(params), variables, batch)
        loss, aux = split_aux(value)
        # Cast to the loss's dtype, so that counts and booleans can be averaged too.
        metrics = {name: jnp.asarray(x, loss.dtype) for name, x in aux.items()}
        scaled = loss * self.scale if self.scale != 1 else loss
        return scaled, ({"loss": loss, **metrics}, variables)

    def _stop_frozen(self, params: Params) -> Params:
        """Stops the gradients of frozen parameters, so that they are never sent."""
        if all(tensor.needs_gradient for tensor in self.tensors):
            return params
        leaves, treedef = jax.tree.flatten(params)
        pairs = zip(leaves, self.tensors, strict=True)
        leaves = [x if t.needs_gradient else jax.lax.stop_gradient(x) for x, t in pairs]
        return jax.tree.unflatten(treedef, leaves)

    def init_residuals(self, params: Params) -> Residuals:
        """Returns ZeRO's initial error-feedback state, as entries of `State.mixers`."""
        if self.compressed is None:
            return {}
        dtype = jax.tree.leaves(params)[0].dtype
        return {self.compressed.key: self.compressed.init(dtype)}

    def reduce_compressed(
        self, gradients: Params, residuals: Residuals
    ) -> tuple[Params, Residuals]:
        """Runs ZeRO's compressed reduce-scatter; a no-op without compression.

        Returns:
            Gradients in the owned layout, and the entries of `residuals` that changed.
        """
        if self.compressed is None:
            return gradients, {}
        key = self.compressed.key
        leaves, treedef = jax.tree.flatten(gradients)
        shards, residual = self.compressed.mean(leaves, residuals[key])
        return jax.tree.unflatten(treedef, shards), {key: residual}


def shard_model(
    axes: Sequence[MeshAxis],
    tensors: Sequence[TensorSpec],
    task: Task,
    microbatches: int = 1,
    remat: str = "none",
    precision: str = "fp32",
    seed: int = 0,
) -> ShardedModel:
    """Builds the `ShardedModel` for the parallelism strategies of the mesh axes.

    `seed` seeds ZeRO's stochastic codecs. See `ShardedModel` for the other arguments.

    Raises:
        ValueError: If the task's model or loss does not support a strategy.
    """
    groups = find_model_axes(axes)
    zero_groups = (make_zero_group(axis, tensors) for axis in axes)
    zero = next((group for group in zero_groups if group is not None), None)
    compressed = make_compressed_reduce_scatter(axes, tensors, seed)
    # Devices in these groups see different examples or tokens, and their gradients are
    # summed. A compressed reduce-scatter already computes a mean.
    summing_groups = (None if compressed else zero, groups.sequence, groups.expert)
    scale = 1 / math.prod(group.size for group in summing_groups if group)
    stage_axis = find_pipeline_axis(axes)
    if stage_axis is not None and task.gathers_batch:
        raise ValueError(
            f"`pipeline over {stage_axis.name}` does not support `gather_batch`, "
            "because only the last stage computes the loss: use `zero`"
        )
    loss = pipeline = None
    if stage_axis is None:
        loss = make_local_loss(axes, groups, task)
    elif task.pipeline_parts is None:
        raise ValueError(
            f"`pipeline over {stage_axis.name}` cannot combine a built-in model with "
            "a user-defined loss: name the loss in the scheme, pass a user-defined "
            "model too, or use `zero`"
        )
    else:
        pooled_axes = find_pooled_axes(task, axes)
        parts = task.pipeline_parts(groups, pooled_axes)
        pipeline = pipeline_value_and_grad(stage_axis, parts, scale)
        if pooled_axes:
            pipeline = with_statistics_scope(pipeline, pooled_axes)
    return ShardedModel(
        axes=tuple(axes),
        tensors=tuple(tensors),
        task=task,
        microbatches=microbatches,
        remat=remat,
        precision=precision,
        groups=groups,
        zero=zero,
        compressed=compressed,
        scale=scale,
        loss=loss,
        pipeline=pipeline,
    )
