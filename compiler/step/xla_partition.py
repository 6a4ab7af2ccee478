"""Tensor parallelism of a caller's own model, by XLA's partitioner.

Such a model's layers are not written for devices that hold shards of them. So its loss
and gradient are the one part of a step that is not manual over the tensor axis.
Parameters and gradients are constrained to shards, by the names of their dims;
everything between, collectives over this axis included, is the partitioner's choice.
All other axes are manual, so that it can send nothing over them.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from diamond.compiler.plan import MeshAxis, TensorSpec
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.task import Params, Task
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.tables import term_name


class XlaPartition(NamedTuple):
    """How the partitioner shards a copy's parameters over an axis.

    Attributes:
        axis: Name of the axis.
        specs: The spec of each parameter's own dims, in the tree's order.
        name: Name that its collectives carry in compiled programs.
    """

    axis: str
    specs: tuple[PartitionSpec, ...]
    name: str

    def shard_map(
        self,
        body: Callable[..., Any],
        mesh: Mesh | AbstractMesh,
        in_specs: Any,
        out_specs: Any,
    ) -> Callable[..., Any]:
        """Returns a function that is manual over all axes but the partitioned one.

        Args:
            body: (parameters, ...) -> (something, a tree like the parameters).
            mesh: The mesh.
            in_specs: How arguments are cut over the other axes.
            out_specs: How results are.
        """
        manual_axes = frozenset(mesh.axis_names) - {self.axis}

        def constrained(params: Params, *arguments: Any) -> tuple[Any, Params]:
            with jax.named_scope(f"{SCOPE}{self.name}"):
                result, tree = body(
                    self._constrain(params, mesh, manual_axes), *arguments
                )
                return result, self._constrain(tree, mesh, manual_axes)

        if not manual_axes:
            return constrained
        return jax.shard_map(
            constrained,
            mesh=mesh,
            in_specs=in_specs,
            out_specs=out_specs,
            axis_names=manual_axes,
            check_vma=False,
        )

    def _constrain(
        self, params: Params, mesh: Mesh | AbstractMesh, manual_axes: frozenset[str]
    ) -> Params:
        """Constrains the last dims of parameters to their specs."""
        leaves, tree = jax.tree.flatten(params)
        constrained = []
        for leaf, spec in zip(leaves, self.specs, strict=True):
            leading = (None,) * (leaf.ndim - len(spec))
            sharding: Any = PartitionSpec(*leading, *spec)
            # Inside a `shard_map` a spec names the remaining axis; outside one there is
            # no mesh to which it could refer.
            sharding = sharding if manual_axes else NamedSharding(mesh, sharding)
            constrained.append(jax.lax.with_sharding_constraint(leaf, sharding))
        return jax.tree.unflatten(tree, constrained)


def find_partition(
    axes: Sequence[MeshAxis], tensors: Sequence[TensorSpec], task: Task
) -> XlaPartition | None:
    """Returns what the partitioner cuts, if a model of the caller's own is cut up.

    Raises:
        ValueError: If another strategy cuts the model up as well.
    """
    axis = find_partitioned_axis(axes, task)
    if axis is None:
        return None
    for other in axes:
        if other is not axis and not other.holds_replicas and other.size > 1:
            raise ValueError(
                f"`tensor over {axis.name}` leaves the layers of your own model to "
                f"XLA's partitioner, and `{term_name(other.strategy)} over "
                f"{other.name}` is written out: take replicas beside it, or one of the "
                "two"
            )
    if task.variables is not None:
        raise ValueError(
            f"`tensor over {axis.name}` leaves the layers of your own model to XLA's "
            "partitioner, and this model has batch statistics, dropout or other "
            "variables beside its parameters: use `zero`"
        )
    specs = tuple(_spec(tensor) for tensor in tensors)
    return XlaPartition(axis.name, specs, f"{axis.name}.{term_name(axis.strategy)}")


def find_partitioned_axis(axes: Sequence[MeshAxis], task: Task) -> MeshAxis | None:
    """Returns the tensor axis, where the task's layers are not written for one."""
    for axis in axes:
        if isinstance(axis.strategy, vocabulary.Tensor) and axis.size > 1:
            is_written = (
                task.sharded_loss is not None or task.pipeline_parts is not None
            )
            return None if is_written else axis
    return None


def _spec(tensor: TensorSpec) -> PartitionSpec:
    cuts = tensor.cuts or ((),) * len(tensor.shape)
    return PartitionSpec(*(axes[0] if axes else None for axes in cuts))
