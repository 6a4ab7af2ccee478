"""The gradient of one copy of the model, which several devices may hold together.

A device has parameters in three forms: as they are *kept* in the state between steps,
as it *owns* them where they are exchanged and updated, and *whole* where the loss uses
them (except for layers that are sharded in the loss too). Without strategies the three
are the same.

    stage of `zero`   kept     when gradients are reduced to the owners' shards
    1                 whole    once, after all microbatches
    2                 whole    after each microbatch
    3                 shards   during the backward pass of each microbatch

With a codec gradients stay whole at every stage, until `reduce_compressed`.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.model_axes import ModelAxes, find_model_axes
from diamond.compiler.parallelism.pipeline import pipeline_value_and_grad
from diamond.compiler.parallelism.stages.schedules import (
    count_microbatches,
    find_pipeline_axis,
)
from diamond.compiler.parallelism.zero import ZeroGroup, make_zero_group
from diamond.compiler.parallelism.zero_compressed import (
    CompressedReduceScatter,
    make_compressed_reduce_scatter,
)
from diamond.compiler.plan import MeshAxis, TensorSpec, local_tensor
from diamond.compiler.step.clip_and_accumulate import Gradients, accumulate_gradients
from diamond.compiler.step.global_batch import (
    gather_over_mesh,
    make_gradient_cached_loss,
)
from diamond.compiler.step.local_loss import Loss, make_local_loss
from diamond.compiler.step.model_variables import (
    Variables,
    add_example_places,
    average_over_copies,
    find_pooled_axes,
    find_tight_axes,
    name_statistics,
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


class ShardedModel(NamedTuple):
    """One device's part of a copy of the model, inside `shard_map`.

    Attributes:
        axes: The mesh.
        tensors: The parameters, with their cuts.
        task: What is trained.
        microbatches: Equal parts of its share of the batch that a device takes one
            after another; their gradients are added up.
        remat: What the backward pass computes again instead of keeping it.
        precision: `bf16` if the loss rounds parameters to that, so that `zero` can
            gather them rounded.
        groups: The devices that share layers, tokens and experts.
        zero: The devices that own a shard of each parameter, if there are any.
        compressed: How gradients reach the owners of their shards, if compressed.
        scale: Weight of a device's loss, such that gradients only have to be summed.
        loss: (whole parameters, variables, batch) -> (mean loss, or that and numbers to
            log; variables). None in a pipeline.
        pipeline: (whole parameters, variables, batch) -> (mean loss, gradient,
            variables), in a pipeline.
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
        """Returns the shards that this device owns of parameters as they are kept."""
        if self.zero is None or self.zero.stage == 3:
            return params
        return self.zero.select_shards(params)

    def to_stored(self, owned: Params) -> Params:
        """Returns parameters as they are kept, from the shards that devices own."""
        if self.zero is None or self.zero.stage == 3:
            return owned
        return self.zero.all_gather(owned)

    def value_and_grad(
        self, params: Params, variables: Variables, point: Params | None, batch: Batch
    ) -> Gradients:
        """Returns the mean loss of a share of the batch, and the copy's gradient.

        Args:
            params: The parameters as they are kept.
            variables: The model's other variables.
            point: Other parameters to take the gradient at, as they are owned; or None.
            batch: This device's share.

        Returns:
            Metrics, the gradient in the form in which parameters are owned (with a
            codec whole, for `reduce_compressed`), and the variables afterwards.
        """
        if self.task.weighted_loss is not None:
            parts = self.microbatches * count_microbatches(self.axes)
            batch = add_weight_factor(batch, self.axes, self.task, parts)
        if self.task.variables is not None:
            batch = add_example_places(batch, self.axes)
        if point is not None:
            params = self.to_stored(point)
        if not self.task.gathered:
            return self._sum_gradients(params, variables, batch)
        axes = [axis.name for axis in find_tight_axes(self.axes)]
        if self.microbatches == 1:
            with override_gather(lambda x: gather_over_mesh(x, axes)):
                return self._sum_gradients(params, variables, batch)
        # A microbatch is compared with all others, so their outputs are needed first.
        whole = params
        if self.zero is not None and self.zero.stage == 3:
            whole = self.zero.all_gather(params)
        assert self.loss is not None
        loss, batch = make_gradient_cached_loss(
            self.loss,
            functools.partial(self._scaled_loss, whole),
            variables,
            batch,
            self.microbatches,
            axes,
            self.task.gathered,
        )
        return self._replace(loss=loss)._sum_gradients(params, variables, batch)

    def _sum_gradients(
        self, params: Params, variables: Variables, batch: Batch
    ) -> Gradients:
        """Returns the gradients of `value_and_grad`, for a batch that is prepared."""
        if self.zero is not None and self.zero.stage == 3:
            result = self._zero_3(self.zero, params, variables, batch)
        elif self.zero is not None and self.compressed is None:
            result = self._zero_1_or_2(self.zero, params, variables, batch)
        else:  # with a codec, `reduce_compressed` reduces them later
            result = self._whole_gradients(params, variables, batch)
        loss, gradients, variables = result
        if self.groups.sequence is not None:
            # Each device has seen a part of the tokens; `scale` makes the sum a mean.
            gradients = self.groups.sequence.sum(gradients)
        if self.groups.expert is not None:
            # An expert's gradient is complete: the all-to-all has brought it the tokens
            # of all devices. Other layers have seen those of this device only.
            is_expert = [self.groups.expert.axis in t.axes for t in self.tensors]
            gradients = self.groups.expert.sum_unsharded(is_expert, gradients)
        if self.task.variables is not None:
            # XLA joins all-reduces that do not wait for each other, and then nobody can
            # tell which is that of the statistics, the variables or the gradients.
            gradients, variables = jax.lax.optimization_barrier((gradients, variables))
            variables = average_over_copies(variables, self.task.variables, self.axes)
            gradients, variables = jax.lax.optimization_barrier((gradients, variables))
        return loss, gradients, variables

    def _whole_gradients(
        self, params: Params, variables: Variables, batch: Batch
    ) -> Gradients:
        return accumulate_gradients(
            self._microbatch_gradients, params, variables, batch, self.microbatches
        )

    def _zero_1_or_2(
        self, zero: ZeroGroup, params: Params, variables: Variables, batch: Batch
    ) -> Gradients:
        """Returns gradients of stages 1 and 2, where parameters are kept whole."""
        if zero.stage == 1:
            loss, gradients, variables = self._whole_gradients(params, variables, batch)
            return loss, zero.reduce_scatter(gradients), variables

        def shard_gradients(
            params: Params, variables: Variables, batch: Batch
        ) -> Gradients:
            loss, gradients, variables = self._microbatch_gradients(
                params, variables, batch
            )
            return loss, zero.reduce_scatter(gradients), variables

        # Stage 2 sends more than stage 1, and needs memory for shards of the sum only.
        return accumulate_gradients(
            shard_gradients, params, variables, batch, self.microbatches
        )

    def _zero_3(
        self, zero: ZeroGroup, shards: Params, variables: Variables, batch: Batch
    ) -> Gradients:
        """Returns gradients of stage 3, where parameters are kept in shards too."""
        if self.pipeline is not None:
            # Gathered once, since a stage uses its parameters at each of its ticks.
            params = zero.all_gather(shards)
            loss, gradients, variables = self._whole_gradients(params, variables, batch)
            is_whole = self.compressed is not None
            gradients = gradients if is_whole else zero.reduce_scatter(gradients)
            return loss, gradients, variables
        gather = zero.all_gather_bf16 if self.precision == "bf16" else zero.all_gather

        def loss_of_shards(
            shards: Params, variables: Variables, batch: Batch
        ) -> tuple[jax.Array, tuple[Metrics, Variables]]:
            return self._scaled_loss(
                gather(self._hold_unread(shards)), variables, batch
            )

        def shard_gradients(
            shards: Params, variables: Variables, batch: Batch
        ) -> Gradients:
            # The reduce-scatter is the transpose of the all-gather, so JAX adds it.
            function = zero.checkpoint(loss_of_shards, self.remat)
            gradients, (loss, variables) = jax.grad(function, has_aux=True)(
                shards, variables, batch
            )
            return loss, gradients, variables

        if self.compressed is None:
            loss, gradients, variables = accumulate_gradients(
                shard_gradients, shards, variables, batch, self.microbatches
            )
            # Parameters that are whole on all devices took no part in the gather.
            return loss, zero.sum_unsharded(gradients), variables

        # A codec needs this device's own gradient, before any reduction. So it must not
        # go back through the gather: it is taken with respect to `slots`, arrays of the
        # whole parameters' shapes on whose values nothing depends.
        def loss_of_slots(
            slots: list[Any], shards: Params, variables: Variables, batch: Batch
        ) -> tuple[jax.Array, tuple[Metrics, Variables]]:
            params = zero.all_gather_without_transpose(gather, shards, slots)
            return self._scaled_loss(params, variables, batch)

        def whole_gradients(
            shards: Params, variables: Variables, batch: Batch
        ) -> Gradients:
            leaves, tree = jax.tree.flatten(shards)
            # Whole along the axis of `zero` only: other strategies still cut them.
            sizes = {axis.name: axis.size for axis in self.axes} | {zero.axis: 1}
            slots = [
                jnp.zeros(local_tensor(tensor, sizes).shape, leaf.dtype)
                for tensor, leaf in zip(self.tensors, leaves, strict=True)
            ]
            function = zero.checkpoint(loss_of_slots, self.remat)
            gradients, (loss, variables) = jax.grad(function, has_aux=True)(
                slots, shards, variables, batch
            )
            return loss, jax.tree.unflatten(tree, gradients), variables

        return accumulate_gradients(
            whole_gradients, shards, variables, batch, self.microbatches
        )

    def _microbatch_gradients(
        self, params: Params, variables: Variables, batch: Batch
    ) -> Gradients:
        """Returns the loss and gradients of one microbatch, given whole parameters."""
        if self.pipeline is not None:
            loss, gradients, variables = self.pipeline(params, variables, batch)
            return {"loss": loss}, gradients, variables
        gradients, (metrics, variables) = jax.grad(self._scaled_loss, has_aux=True)(
            params, variables, batch
        )
        return metrics, gradients, variables

    def _scaled_loss(
        self, params: Params, variables: Variables, batch: Batch
    ) -> tuple[jax.Array, tuple[Metrics, Variables]]:
        """Returns the loss scaled for the gradient; metrics, and variables."""
        assert self.loss is not None
        value, variables = self.loss(self._hold_unread(params), variables, batch)
        loss, aux = split_aux(value)
        # Like the loss, so that counts and truth values have means, too.
        metrics = {
            name: jnp.asarray(number, loss.dtype) for name, number in aux.items()
        }
        scaled = loss * self.scale if self.scale != 1 else loss
        return scaled, ({"loss": loss, **metrics}, variables)

    def _hold_unread(self, params: Params) -> Params:
        """Stops gradients that the optimizer ignores, so that none are sent."""
        if all(tensor.needs_gradient for tensor in self.tensors):
            return params
        leaves, tree = jax.tree.flatten(params)
        pairs = zip(leaves, self.tensors, strict=True)
        return jax.tree.unflatten(
            tree,
            [x if t.needs_gradient else jax.lax.stop_gradient(x) for x, t in pairs],
        )

    def init_residuals(self, params: Params) -> Residuals:
        """Returns the initial residuals of the codec of `zero`, by its key."""
        if self.compressed is None:
            return {}
        dtype = jax.tree.leaves(params)[0].dtype
        return {self.compressed.key: self.compressed.init(dtype)}

    def reduce_compressed(
        self, gradients: Params, residuals: Residuals
    ) -> tuple[Params, Residuals]:
        """Reduces whole gradients to owned shards; returns these and the residuals."""
        if self.compressed is None:
            return gradients, {}
        key = self.compressed.key
        leaves, tree = jax.tree.flatten(gradients)
        shards, residual = self.compressed.mean(leaves, residuals[key])
        return jax.tree.unflatten(tree, shards), {key: residual}


def shard_model(
    axes: Sequence[MeshAxis],
    tensors: Sequence[TensorSpec],
    task: Task,
    microbatches: int = 1,
    remat: str = "none",
    precision: str = "fp32",
    seed: int = 0,
) -> ShardedModel:
    """Returns how a device computes with its part of a copy, by the axes' strategies.

    Args:
        axes: The mesh.
        tensors: The parameters, with their cuts.
        task: What is trained.
        microbatches: As in `ShardedModel`.
        remat: Likewise.
        precision: Likewise.
        seed: Seed of the random codecs of `zero`.

    Raises:
        ValueError: If an axis cuts layers and the task cannot say how.
    """
    groups = find_model_axes(axes)
    zero = next((z for axis in axes if (z := make_zero_group(axis, tensors))), None)
    compressed = make_compressed_reduce_scatter(axes, tensors, seed)
    # Devices along these axes have the mean loss of different examples or tokens, and
    # their gradients are summed. A codec forms the mean of gradients by itself.
    summing_groups = (None if compressed else zero, groups.sequence, groups.expert)
    scale = 1 / math.prod(group.size for group in summing_groups if group)
    stage_axis, loss, pipeline = find_pipeline_axis(axes), None, None
    if stage_axis is not None and task.gathered:
        raise ValueError(
            f"`pipeline over {stage_axis.name}` takes the loss on its last stage "
            "alone, which cannot gather the outputs of other copies: use `zero`"
        )
    if stage_axis is None:
        loss = make_local_loss(axes, groups, task)
    elif task.pipeline_parts is None:
        raise ValueError(
            f"`pipeline over {stage_axis.name}` takes a model of the language apart "
            "together with its loss, and this loss is the caller's own: leave the loss "
            "to the scheme, pass a model of your own too, or use `zero`"
        )
    else:
        names = find_pooled_axes(task, axes)
        parts = task.pipeline_parts(groups, names)
        pipeline = pipeline_value_and_grad(stage_axis, parts, scale)
        if names:
            pipeline = name_statistics(pipeline, names)
    return ShardedModel(
        tuple(axes),
        tuple(tensors),
        task,
        microbatches,
        remat,
        precision,
        groups,
        zero,
        compressed,
        scale,
        loss,
        pipeline,
    )
