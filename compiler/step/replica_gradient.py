"""Computes the gradient of one model replica that is sharded over several devices.

`ShardedModel` hides ZeRO and model parallelism from the rest of the training step. A
device sees parameters in three layouts, which coincide without ZeRO: *stored* in the
state between steps, *owned* (the shard that it updates), and *full* (gathered over
ZeRO's axes for the loss, though still split by tensor parallelism and the like).

    ZeRO stage   stored   gradients are reduce-scattered to their owners
    1            full     once, after all microbatches
    2            full     after each microbatch
    3            owned    during the backward pass of each microbatch

If ZeRO compresses gradients, they stay full at every stage until `reduce_compressed`.
"""

import copy
import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.parallelism.features import INPUTS_KEY
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.parallelism.layers.collective_order import run_in_order
from diamond.compiler.parallelism.model_axes import (
    UNSHARDED,
    find_model_axes,
)
from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.parallelism.padding import clear_padding
from diamond.compiler.parallelism.pipeline import (
    count_microbatches,
    pipeline_value_and_grad,
)
from diamond.compiler.parallelism.rows import ROUTES, RowGroup
from diamond.compiler.parallelism.sharding import find_full_tensor
from diamond.compiler.parallelism.stages.stacked_blocks import PipelineParts
from diamond.compiler.parallelism.zero import make_zero_group
from diamond.compiler.parallelism.zero_compressed import make_compressed_reduce_scatter
from diamond.compiler.parallelism.zero_gather import (
    ZeroGather,
    are_blocks_alike,
    are_layers_whole,
)
from diamond.compiler.plan import (
    MeshAxis,
    TableSpec,
    TensorSpec,
    find_strategy_axis,
)
from diamond.compiler.plan.advice import advise_zero
from diamond.compiler.step.accumulation import (
    GradientFn,
    GradientResult,
    LossWithAux,
    accumulate_gradients,
    count_tiles,
    make_gradient_fn,
)
from diamond.compiler.step.barriers import add_barrier
from diamond.compiler.step.global_batch import (
    cache_cotangents,
    gather_over_mesh,
    make_cached_loss,
)
from diamond.compiler.step.local_loss import make_local_loss
from diamond.compiler.step.model_variables import (
    Variables,
    add_example_indices,
    combine_variables,
    find_pooled_axes,
    find_tight_axes,
    with_statistics_scope,
)
from diamond.compiler.step.task import (
    Batch,
    Params,
    Task,
    collect_metrics,
    override_gather,
)
from diamond.compiler.step.weighted_loss import add_weight_factor, divide_logged_means
from diamond.dsl import vocabulary

Residuals = dict[str, Any]
PipelineFn = Callable[[Params, Variables, Batch], tuple[Any, Params, Variables]]


@dataclass
class ShardedModel:
    """One device's view of a model replica. Methods must run inside `shard_map`.

    Attributes:
        axes: Manual mesh axes, outermost first.
        tensors: Shape and sharding of each parameter, in leaf order.
        task: Model and loss.
        num_microbatches: Number of gradient accumulation steps.
        remat: Name of the rematerialization policy.
        precision: Compute precision. With "bf16", ZeRO-3 gathers rounded parameters.
        seed: Seeds ZeRO's stochastic codecs.
        tables: The parameters that consist of the rows that this device has fetched.
        update_axes: All axes of the mesh, if XLA's partitioner computes the gradient
            over some. ZeRO and the padding of the update follow from these.
        rows: Fetches those rows, and reduces and applies their gradients.
        groups: Device groups for tensor, sequence, expert and feature parallelism.
        zero: The ZeRO group, or None.
        compressed: Compressed replacement for ZeRO's reduce-scatter, or None.
        loss_scale: Factor that turns the sum of the devices' gradients into a mean.
        loss: Local loss of the full parameters. None under pipeline parallelism.
        pipeline: `(params, variables, batch) -> (metrics, gradients, variables)` under
            pipeline parallelism, otherwise None.

    Raises:
        ValueError: If the task's model or loss does not support a strategy.
    """

    axes: Sequence[MeshAxis]
    tensors: Sequence[TensorSpec]
    task: Task
    num_microbatches: int = 1
    remat: str = "none"
    precision: str = "fp32"
    seed: int = 0
    tables: tuple[TableSpec, ...] = ()
    update_axes: Sequence[MeshAxis] = ()

    def __post_init__(self) -> None:
        # Equal models share a trace, so everything here must follow from the fields.
        axes, task = self.axes, self.task
        groups = self.groups = find_model_axes(axes)
        update_axes = self.update_axes or axes
        self._update_sizes = {axis.name: axis.size for axis in update_axes}
        self.zero = make_zero_group(
            update_axes, self.tensors, [t.leaf for t in self.tables]
        )
        self.compressed = make_compressed_reduce_scatter(axes, self.tensors, self.seed)
        self.rows = RowGroup(axes, self.tables)
        # Devices in these groups see different examples or tokens, and their gradients
        # are summed. A compressed reduce-scatter already computes a mean over its axis.
        zero_groups = self.zero.groups if self.zero else ()
        summing_groups = (
            *(zero_groups[:-1] if self.compressed else zero_groups),
            groups.sequence,
            groups.expert,
            self.rows.group,
        )
        summing = {group.axis for group in summing_groups if group}
        self.loss_scale = 1 / math.prod(a.size for a in axes if a.name in summing)
        self._overwritten = task.variables.overwritten if task.variables else ()
        self.pipeline = self._make_pipeline()
        self.loss = None if self.pipeline else make_local_loss(axes, groups, task)
        # Unrolled, the backward pass skips the blocks that are frozen.
        self._are_blocks_alike = are_blocks_alike(self.tensors, task.block_use.path)

    def __hash__(self) -> int:
        return hash(tuple(self.axes))  # The task contains a dict, and is only compared.

    def _make_pipeline(self) -> PipelineFn | None:
        """Returns the pipelined gradient function, or None without a pipeline axis."""
        axis = find_strategy_axis(self.axes, vocabulary.Pipeline)
        if axis is None:
            return None
        if self.task.gathers_batch:
            raise ValueError(
                f"`pipeline over {axis.name}` does not support `gather_batch`, because "
                "only the last stage computes the loss; support for this is not built "
                f"yet: {advise_zero(self.axes, axis.name)}"
            )
        pooled = find_pooled_axes(self.task, self.axes)
        pipeline = self._schedule(axis, self.task.pipeline_parts(self.groups, pooled))
        return with_statistics_scope(pipeline, pooled) if pooled else pipeline

    def _schedule(self, axis: MeshAxis, parts: PipelineParts) -> PipelineFn:
        """Returns the function that runs `parts` through the ticks of a schedule."""
        blocks = self.task.stage_blocks
        return pipeline_value_and_grad(axis, blocks, parts, self.loss_scale)

    @property
    def gathers_blocks(self) -> bool:
        """Whether ZeRO gathers each block's parameters inside the loop over blocks."""
        use = self.task.block_use
        is_looped = use.is_deep and not use.obstacle and self._are_blocks_alike
        is_looped = is_looped and are_layers_whole(self.tensors, use.path)
        return is_looped and self.zero is not None and self.zero.stage == 3

    def order_gathers(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Keeps a CPU from running other collectives beside the loop over blocks."""
        if self.gathers_blocks and is_traced_for_cpu():
            return functools.partial(run_in_order, function)
        return function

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

    def to_full(self, params: Params) -> Params:
        """Converts stored parameters to the full layout, all-gathering for ZeRO-3."""
        if self.zero is None or self.zero.stage < 3:
            return params
        return self.zero.all_gather(params)

    def clear_padding(self, owned: Leaves) -> Leaves:
        """Sets the padding of the parameters' shards or their gradients to zero."""
        return clear_padding(owned, self.tensors, self._update_sizes)

    def clear_optimizer_padding(self, state: Any, owned: Params) -> Any:
        """Does the same for the optimizer's state, in which 0/0 may have left NaN."""
        shards, treedef = jax.tree.flatten(owned)

        def clear(x: Any, index: int) -> Any:
            if index < 0 or x.shape != shards[index].shape:
                return x
            return clear_padding([x], [self.tensors[index]], self._update_sizes)[0]

        indices = jax.tree.unflatten(treedef, range(len(shards)))
        return jax.tree.map(clear, state, label_param_arrays(state, indices, -1))

    def sum_over_tokens(
        self, gradients: Params, tensors: Sequence[TensorSpec]
    ) -> Params:
        """Adds up the gradients of the devices that saw only some of the tokens.

        Over an axis that it shares with `sequence` or `expert`, ZeRO does that.
        """
        for group in filter(None, (self.groups.sequence, self.groups.expert)):
            if not (self.zero and group.axis in self.zero.axes):
                # An expert's device has seen all tokens that chose it.
                is_expert = [group.axis in tensor.axes for tensor in tensors]
                gradients = group.sum_unsharded(gradients, is_expert)
        return gradients

    def value_and_grad(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Computes the local loss and the replica's gradient.

        Args:
            params: Parameters in the stored layout.
            variables: Non-parameter state such as batch statistics, or None.
            batch: This device's shard of the batch.

        Returns:
            Metrics, gradients and updated variables. Gradients are in the owned layout,
            or full if they still have to pass through `reduce_compressed`.
        """
        return _jit_gradient(self)(params, variables, batch)

    def prepare_batch(self, batch: Batch) -> Batch:
        """Adds to a device's batch what its loss needs to know of the other devices."""
        if self.task.whole_arrays and (sequence := self.groups.sequence):
            whole = {
                n: sequence.gather_tokens(batch[n]) for n in self.task.whole_arrays
            }
            # Of the others, only the shapes are read.
            batch = {n: x.repeat(sequence.size, 1) for n, x in batch.items()} | whole
        if self.task.weighted_loss is not None:
            num_microbatches = self.num_microbatches * count_microbatches(self.axes)
            batch = add_weight_factor(batch, self.axes, self.task, num_microbatches)
        return add_example_indices(batch, self.axes) if self.task.variables else batch

    def _value_and_grad(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        if ROUTES in batch:
            return self._differentiate_by_rows(params, variables, batch)
        batch = self.prepare_batch(batch)
        if not self.task.gathers_batch:
            return self._sum_gradients(params, variables, batch)
        # The loss calls `gather_batch` to compare examples, e.g. a contrastive loss.
        axes = [axis.name for axis in find_tight_axes(self.axes)]
        if self.num_microbatches == 1:
            with override_gather(lambda x: gather_over_mesh(x, axes), 1, axes):
                return self._sum_gradients(params, variables, batch)
        # A microbatch is compared with all others, so their outputs are needed first.
        gathered, batch = cache_cotangents(
            functools.partial(self._scaled_loss, self.to_full(params)),
            variables,
            batch,
            self.num_microbatches,
            axes,
            self.task.differentiable_gathers,
        )
        assert self.loss is not None
        model = copy.copy(self)
        model.loss = make_cached_loss(self.loss, gathered, self.num_microbatches, axes)
        return model._sum_gradients(params, variables, batch)

    def _differentiate_by_rows(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Lets all microbatches look up the rows that the step has fetched."""
        loss, model = self.loss, copy.copy(self)
        assert loss is not None
        model.loss = lambda params, *rest: loss(self.rows.label(params, batch), *rest)
        examples = {name: x for name, x in batch.items() if name != ROUTES}
        return model._value_and_grad(params, variables, examples)

    def _sum_gradients(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Reduces gradients over microbatches and over the replica's devices."""
        old = variables
        metrics, gradients, variables = self._accumulate(params, variables, batch)
        gradients = self.sum_over_tokens(gradients, self.tensors)
        if self.task.logs_means:
            metrics = divide_logged_means(metrics, self.axes)
        if self.task.variables is not None:
            # XLA fuses independent all-reduces. The barriers keep these separate, so
            # that each compiled collective can be matched to its entry in the plan.
            are_read = [tensor.needs_gradient for tensor in self.tensors]
            gradients, variables = add_barrier(gradients, are_read, variables)
            variables = combine_variables(
                variables, old, self.task.variables, self.axes
            )
            gradients, variables = add_barrier(gradients, are_read, variables)
        return GradientResult(metrics, gradients, variables)

    def _accumulate(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Reduces gradients over microbatches and, if uncompressed, ZeRO's axes."""
        zero = self.zero
        if zero and zero.stage == 3 and self.pipeline is None:
            differentiate = self.order_gathers(self._differentiate_zero_3)
            result = accumulate_gradients(
                gradient_fn=differentiate,
                params=params,
                variables=variables,
                batch=batch,
                num_microbatches=self.num_microbatches,
            )
            if self.compressed:
                return result
            # Replicated parameters bypassed the gather, and thus its transpose.
            gradients = zero.sum_replicated(result.gradients)
            return result._replace(gradients=gradients)
        # A pipeline stage uses its parameters at every tick, so ZeRO-3 gathers once.
        params = self.to_full(params)
        result = accumulate_gradients(
            gradient_fn=self._differentiate,
            params=params,
            variables=variables,
            batch=batch,
            num_microbatches=self.num_microbatches,
        )
        # Stage 2 has already reduced each microbatch.
        if zero is None or zero.stage == 2 or self.compressed:
            return result
        return result._replace(gradients=zero.reduce_scatter(result.gradients))

    def _differentiate(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Differentiates one microbatch, given full parameters."""
        if self.pipeline is None:
            gradient_fn = make_gradient_fn(self._scaled_loss, self._overwritten)
            # Layers that are sharded over devices, as under `tensor`, would send their
            # messages once for each tile.
            may_tile = self.task.prefers_tiles and self.groups == UNSHARDED
            count = count_tiles(*batch[INPUTS_KEY].shape) if may_tile else 1
            result = accumulate_gradients(
                gradient_fn, params, variables, batch, count, part_name="tile"
            )
        else:
            result = GradientResult(*self.pipeline(params, variables, batch))
        if self.zero and self.zero.stage == 2 and self.compressed is None:
            # This sends more than stage 1, but the accumulator holds only shards.
            return result._replace(gradients=self.zero.reduce_scatter(result.gradients))
        return result

    def _differentiate_zero_3(
        self, shards: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        """Differentiates one microbatch, gathering the parameters inside the loss."""
        zero = self.zero
        assert zero is not None
        is_looped, use = self.gathers_blocks, self.task.block_use
        gather = ZeroGather(
            zero, self.precision, is_looped, self.tensors, use.late, use.path
        )

        def loss(shards: Params, variables: Variables, batch: Batch) -> LossWithAux:
            params, loop = gather(self.stop_frozen(shards))
            return self._scaled_loss(params, variables, batch, loop)

        if self.compressed is None:
            # Autodiff inserts the reduce-scatter, as the transpose of the all-gather.
            recomputed = zero.checkpoint(loss, self.remat)
            return make_gradient_fn(recomputed, self._overwritten)(
                shards, variables, batch
            )

        # A codec needs the local gradient before any reduction, so the gather must not
        # be transposed. The gradient is instead taken with respect to placeholders
        # shaped like the full parameters, whose values are never read.
        def unreduced_loss(
            placeholders: Params, shards: Params, variables: Variables, batch: Batch
        ) -> LossWithAux:
            params, loop = gather(shards, self.stop_frozen(placeholders))
            return self._scaled_loss(params, variables, batch, loop)

        leaves, treedef = jax.tree.flatten(shards)
        placeholders = [
            jnp.zeros(find_full_tensor(tensor, self.axes).shape, leaf.dtype)
            for tensor, leaf in zip(self.tensors, leaves, strict=True)
        ]
        recomputed = zero.checkpoint(unreduced_loss, self.remat)
        gradient_fn = make_gradient_fn(recomputed, self._overwritten)
        full = jax.tree.unflatten(treedef, placeholders)
        return gradient_fn(full, shards, variables, batch)

    def _scaled_loss(
        self,
        params: Params,
        variables: Variables,
        batch: Batch,
        loop: LoopSettings | None = None,
    ) -> LossWithAux:
        """Returns the scaled loss, with unscaled metrics and new variables."""
        assert self.loss is not None
        with configure_loop(loop or LoopSettings(self._are_blocks_alike)):
            value, variables = self.loss(self.stop_frozen(params), variables, batch)
        metrics = collect_metrics(value)
        loss = metrics["loss"]
        scaled = loss * self.loss_scale if self.loss_scale != 1 else loss
        return scaled, (metrics, variables)

    def stop_frozen(self, params: Params) -> Params:
        """Stops the gradients of frozen parameters, so that they are never sent."""
        leaves, treedef = jax.tree.flatten(params)
        pairs = zip(leaves, self.tensors, strict=True)
        leaves = [x if t.needs_gradient else jax.lax.stop_gradient(x) for x, t in pairs]
        return jax.tree.unflatten(treedef, leaves)

    def init_residuals(self, params: Params) -> Residuals:
        """Returns ZeRO's initial error-feedback state, as entries of `State.mixers`."""
        if self.compressed is None:
            return {}
        dtype = jnp.result_type(*jax.tree.leaves(params))  # Frozen ones are narrower.
        return {self.compressed.state_key: self.compressed.init(dtype)}

    def reduce_compressed(
        self, gradients: Params, residuals: Residuals
    ) -> tuple[Params, Residuals]:
        """Runs ZeRO's compressed reduce-scatter; a no-op without compression.

        Returns:
            Gradients in the owned layout, and `residuals` with ZeRO's entry updated.
        """
        if self.compressed is None:
            return gradients, residuals
        key = self.compressed.state_key
        leaves, treedef = jax.tree.flatten(gradients)
        shards, residual = self.compressed.mean(leaves, residuals[key])
        shards = self.clear_padding(shards)
        return jax.tree.unflatten(treedef, shards), residuals | {key: residual}


# Only the latest model is kept, because a task may hold on to initial weights.
@functools.lru_cache(maxsize=1)
def _jit_gradient(model: ShardedModel) -> GradientFn:
    """Lets the plan and all variants of the step share one trace of the gradient."""
    return jax.jit(model._value_and_grad, inline=True)
