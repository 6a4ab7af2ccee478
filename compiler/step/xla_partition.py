"""Shards user-defined models with XLA's SPMD partitioner.

Built-in models have hand-sharded layers that run in a fully manual `shard_map`. A
user-defined model has no such layers. Under `tensor`, `sequence` or `expert`, its
gradient is therefore traced as for one device, with these axes and any `zero` beside
them in automatic mode. Parameters, gradients and microbatches are constrained to their
shardings, and XLA chooses the collectives in between. All other mesh axes stay manual,
so XLA cannot add communication over them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from diamond.compiler.parallelism.model_axes import find_model_axes
from diamond.compiler.plan import MeshAxis, find_zero_codec_axis
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.task import Batch, Params, Task
from diamond.dsl import vocabulary

_LAYER_STRATEGIES = vocabulary.Tensor | vocabulary.Sequence | vocabulary.Expert


class XlaPartition(NamedTuple):
    """The mesh axes that XLA partitions. The last one labels its collectives."""

    axes: tuple[MeshAxis, ...]

    def shard_map(
        self,
        body: Callable[..., Any],
        mesh: Mesh | AbstractMesh,
        in_specs: Any,
        out_specs: Any,
    ) -> Callable[..., Any]:
        """Like `jax.shard_map`, but what the specs say of `axes` only constrains."""
        automatic = frozenset(axis.name for axis in self.axes)
        manual = frozenset(mesh.axis_names) - automatic

        def constrain(tree: Any, specs: Any) -> Any:
            return jax.lax.with_sharding_constraint(tree, keep_axes(specs, automatic))

        @jax.named_scope(SCOPE + name_strategy_scope(self.axes[-1]))
        def constrained_body(*arguments: Any) -> Any:
            return constrain(body(*constrain(arguments, in_specs)), out_specs)

        def body_in_mesh(*arguments: Any) -> Any:
            # A bare spec needs the ambient mesh that `shard_map` would provide.
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
                return constrained_body(*arguments)

        if not manual:
            return body_in_mesh
        return jax.shard_map(
            constrained_body,
            mesh=mesh,
            in_specs=keep_axes(in_specs, manual),
            out_specs=keep_axes(out_specs, manual),
            axis_names=manual,
            check_vma=False,
        )

    def take_over(self, model: ShardedModel) -> ShardedModel:
        """Returns a model that leaves `axes` to XLA, for a body of `shard_map`."""
        values = {field.name: getattr(model, field.name) for field in fields(model)}
        values["axes"] = tuple(axis for axis in model.axes if axis not in self.axes)
        values["update_axes"] = ()
        return _PartitionedModel(**values, automatic=self.axes)


@dataclass
class _PartitionedModel(ShardedModel):
    """Spreads the examples and tokens of each microbatch over the `automatic` axes."""

    automatic: tuple[MeshAxis, ...] = ()
    __hash__ = ShardedModel.__hash__

    def _scaled_loss(
        self, params: Params, variables: Any, batch: Batch, loop: Any = None
    ) -> Any:
        examples = tuple(axis.name for axis in self.automatic if axis.splits_batch)
        tokens = find_model_axes(self.automatic).sequence

        def spread(x: jax.Array) -> Any:
            spec = PartitionSpec(examples)
            # A label of the whole example, for one, has no tokens to split.
            if tokens and x.ndim > 1 and x.shape[1] % tokens.size == 0:
                spec = PartitionSpec(examples, tokens.axis)
            return jax.lax.with_sharding_constraint(x, spec)

        batch = jax.tree.map(spread, batch)
        return super()._scaled_loss(params, variables, batch, loop)


def keep_axes(specs: Any, names: frozenset[str]) -> Any:
    """Removes all other mesh axes from a tree of specs."""

    def keep(entry: Any) -> tuple[str, ...]:
        return tuple(name for name in jax.tree.leaves(entry) if name in names)

    return jax.tree.map(lambda spec: PartitionSpec(*map(keep, spec)), specs)


def find_partition(axes: Sequence[MeshAxis], task: Task) -> XlaPartition | None:
    """Returns the axes to delegate to XLA, or None if the step is all manual.

    Raises:
        ValueError: If a `zero` among them has a codec, or meets a manual strategy.
    """
    axes = [axis for axis in axes if axis.size > 1]
    causes = [axis for axis in axes if isinstance(axis.strategy, _LAYER_STRATEGIES)]
    if task.has_sharded_layers or not causes:
        return None
    if axis := find_zero_codec_axis(axes):
        raise ValueError(
            f"XLA's partitioner shards a user-defined model over `{causes[0].name}`, "
            f"and cannot compress the gradients of `zero over {axis.name}`; support "
            "for this is not built yet: remove its `compression`"
        )
    zero = [axis for axis in axes if axis.zero]
    manual = [a for a in axes if not a.holds_replicas and a not in (*zero, *causes)]
    if zero and manual:
        raise ValueError(
            f"XLA's partitioner cannot take `zero over {zero[0].name}` beside the "
            f"strategy of `{manual[0].name}`; support for this is not built yet: use "
            "replicas instead of `zero`"
        )
    return XlaPartition((*(axis for axis in zero if axis not in causes), *causes))
