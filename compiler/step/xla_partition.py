"""Shards user-defined models with XLA's SPMD partitioner.

Built-in models have hand-sharded layers that run in a fully manual `shard_map`. A
user-defined model has no such layers. Under `tensor`, `sequence` or `expert`, its
gradient is therefore traced as for one device, with these axes and any `zero` beside
them in automatic mode. Parameters, gradients and microbatches are constrained to their
shardings, and XLA chooses the collectives in between. All other mesh axes stay manual,
so XLA cannot add communication over them.

A `pipeline` or `rows` thus keeps its manual axis. Beside them, so does a `zero` on axes
of its own, since XLA would gather and reduce the parameters at each tick of a pipeline.
The partitioner would also gather a sharded matrix before a manual collective. So these
strategies send parameters before the partitioned gradient, and gradients after it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from diamond.compiler.backend.folding import UNFOLDED, Folding, shard_map
from diamond.compiler.parallelism.model_axes import find_model_axes
from diamond.compiler.parallelism.padding import find_padded_shape, resize_array
from diamond.compiler.parallelism.pipeline import (
    make_stage_group,
    pipeline_value_and_grad,
)
from diamond.compiler.parallelism.rows import find_rows_axis
from diamond.compiler.parallelism.stages.stacked_blocks import PipelineParts
from diamond.compiler.plan import (
    MeshAxis,
    Plan,
    TensorSpec,
    find_strategy_axis,
    find_zero_codec_axis,
)
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.compiler.step.replica_gradient import PipelineFn, ShardedModel
from diamond.compiler.step.task import Batch, Params, Task
from diamond.compiler.step.xla_indexing import constrain_indexing
from diamond.dsl import vocabulary

_LAYER_STRATEGIES = vocabulary.Tensor | vocabulary.Sequence | vocabulary.Expert


class XlaPartition(NamedTuple):
    """The mesh axes within a replica, of which XLA partitions some.

    Attributes:
        axes: Those that XLA partitions. The last one labels its collectives.
        manual: The others. Gradients differ along them until they pass `reduce`.
    """

    axes: tuple[MeshAxis, ...]
    manual: tuple[MeshAxis, ...] = ()

    def shard_map(
        self,
        body: Callable[..., Any],
        mesh: Mesh | AbstractMesh,
        in_specs: Any,
        out_specs: Any,
        folding: Folding = UNFOLDED,
        scope: str = "",
    ) -> Callable[..., Any]:
        """Like `jax.shard_map`, but what the specs say of `axes` only constrains.

        `scope` labels XLA's collectives, in place of the last axis's strategy.
        """
        automatic = frozenset(axis.name for axis in self.axes)
        manual = frozenset(mesh.axis_names) - automatic

        def constrain(tree: Any, specs: Any) -> Any:
            return jax.lax.with_sharding_constraint(tree, keep_axes(specs, automatic))

        @jax.named_scope(SCOPE + (scope or name_strategy_scope(self.axes[-1])))
        def constrained_body(*arguments: Any) -> Any:
            return constrain(body(*constrain(arguments, in_specs)), out_specs)

        def body_in_mesh(*arguments: Any) -> Any:
            # A bare spec needs the ambient mesh that `shard_map` would provide.
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
                return constrained_body(*arguments)

        if not manual:
            return body_in_mesh
        specs = keep_axes(in_specs, manual), keep_axes(out_specs, manual)
        mapped = shard_map(constrained_body, mesh, folding, *specs, manual)
        # One automatic axis needs no constraints, which saves a second trace.
        return constrain_indexing(mapped) if len(automatic) > 1 else mapped

    def take_over(self, model: ShardedModel, is_manual: bool = False) -> ShardedModel:
        """Returns a model that leaves `axes` to XLA, for a body of `shard_map`.

        With `is_manual`, it constrains nothing, and can be traced with all axes manual.
        """
        values = {field.name: getattr(model, field.name) for field in fields(model)}
        return _PartitionedModel(**values, automatic=() if is_manual else self.axes)

    def gather(self, model: ShardedModel, params: Params) -> Params:
        """Gathers stored parameters over `manual`. All axes must be in manual mode."""
        return model.to_full(params) if self._has_manual_zero else params

    def reduce(self, model: ShardedModel, gradients: Params) -> Params:
        """Sums gradients over ZeRO's axes and the stages, in manual mode."""
        if model.zero and self._has_manual_zero:
            gradients = model.zero.reduce_scatter(gradients)
        if stages := find_strategy_axis(self.manual, vocabulary.Pipeline):
            are_blocks = [tensor.is_stacked for tensor in model.tensors]
            gradients = make_stage_group(stages).sum_unsharded(gradients, are_blocks)
        return gradients

    def resize(self, plan: Plan, params: Params, *, is_padded: bool) -> Params:
        """Adds or removes the padding of the dims that `axes` shard."""
        automatic = {axis.name for axis in self.axes}

        def resize(x: jax.Array, tensor: TensorSpec) -> Any:
            padded = find_padded_shape(tensor, plan.axis_sizes)
            shape = list(x.shape)
            for dim, names in enumerate(tensor.cuts):
                if automatic.intersection(names):
                    shape[dim] = (padded if is_padded else tensor.shape)[dim]
            return resize_array(x, tuple(shape))

        leaves, treedef = jax.tree.flatten(params)
        return jax.tree.unflatten(treedef, map(resize, leaves, plan.tensors))

    @property
    def _has_manual_zero(self) -> bool:
        return any(axis.zero for axis in self.manual)


@dataclass
class _PartitionedModel(ShardedModel):
    """Spreads the examples and tokens of each microbatch over the `automatic` axes."""

    automatic: tuple[MeshAxis, ...] = ()
    __hash__ = ShardedModel.__hash__

    def __post_init__(self) -> None:
        super().__post_init__()
        self.zero = None  # Either XLA or `XlaPartition` sends its messages.

    def _scaled_loss(
        self, params: Params, variables: Any, batch: Batch, loop: Any = None
    ) -> Any:
        return super()._scaled_loss(params, variables, self._spread(batch), loop)

    def _schedule(self, axis: MeshAxis, parts: PipelineParts) -> PipelineFn:
        def embed(params: Params, variables: Any, batch: Batch) -> Any:
            return parts.embed(params, variables, self._spread(batch))

        def block(params: Params, variables: Any, x: Any, batch: Batch, at: Any) -> Any:
            # This fixes the shards of the activations that the stages store and send.
            x, batch = self._spread((x, batch))
            (y, aux_loss), variables = parts.block(params, variables, x, batch, at)
            return (self._spread(y), aux_loss), variables

        def head_loss(params: Params, variables: Any, y: Any, batch: Batch) -> Any:
            return parts.head_loss(params, variables, *self._spread((y, batch)))

        return pipeline_value_and_grad(
            axis,
            self.task.stage_blocks,
            parts._replace(embed=embed, block=block, head_loss=head_loss),
            self.loss_scale,
            is_partitioned=True,
        )

    def _spread(self, tree: Any) -> Any:
        """Constrains arrays whose leading dims are examples, and perhaps tokens."""
        examples = tuple(axis.name for axis in self.automatic if axis.splits_batch)
        tokens = find_model_axes(self.automatic).sequence

        def spread(x: jax.Array) -> Any:
            spec = PartitionSpec(examples)
            # A label of the whole example, for one, has no tokens to split.
            if tokens and x.ndim > 1 and x.shape[1] % tokens.size == 0:
                spec = PartitionSpec(examples, tokens.axis)
            return jax.lax.with_sharding_constraint(x, spec)

        return jax.tree.map(spread, tree) if self.automatic else tree


def keep_axes(specs: Any, names: frozenset[str]) -> Any:
    """Removes all other mesh axes from a tree of specs."""

    def keep(entry: Any) -> tuple[str, ...]:
        return tuple(name for name in jax.tree.leaves(entry) if name in names)

    return jax.tree.map(lambda spec: PartitionSpec(*map(keep, spec)), specs)


def find_partition(axes: Sequence[MeshAxis], task: Task) -> XlaPartition | None:
    """Returns the axes to delegate to XLA, or None if the step is all manual.

    Raises:
        ValueError: If a `zero` beside them has a codec.
    """
    owners = find_rows_axis(axes)
    axes = [axis for axis in axes if axis.size > 1 or axis == owners]
    causes = [axis for axis in axes if isinstance(axis.strategy, _LAYER_STRATEGIES)]
    if task.has_sharded_layers or not causes:
        return None
    if axis := find_zero_codec_axis(axes):
        raise ValueError(
            f"XLA's partitioner shards a user-defined model over `{causes[0].name}`, "
            f"and cannot compress the gradients of `zero over {axis.name}`; support "
            "for this is not built yet: remove its `compression`"
        )
    others = [a for a in axes if not a.holds_replicas and a not in causes]
    # All axes of ZeRO cut the same dim, so they are all automatic if one of them is.
    if all(axis.zero for axis in others) or any(axis.zero for axis in causes):
        causes = [*(axis for axis in others if axis.zero), *causes]
    return XlaPartition(tuple(causes), tuple(a for a in others if a not in causes))
