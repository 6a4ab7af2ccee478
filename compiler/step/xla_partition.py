"""Tensor parallelism for user-defined models, delegated to XLA's SPMD partitioner.

Built-in models have hand-sharded layers that run in a fully manual `shard_map`. A
user-defined model has no such layers, so its gradient is computed with the tensor axis
in automatic mode. Parameters and gradients are constrained to shardings derived from
their logical dim names, and XLA chooses the collectives in between. All other mesh axes
stay manual, so XLA cannot add communication over them.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from diamond.compiler.plan import MeshAxis, TensorSpec, find_strategy_axis
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.compiler.step.task import Params, Task
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.tables import term_name


class XlaPartition(NamedTuple):
    """A mesh axis that XLA partitions, with the parameter shardings to enforce.

    Attributes:
        axis: Name of the tensor axis.
        specs: Spec of each parameter in leaf order, excluding leading replica dims.
        name: Named scope that labels the partitioner's collectives, e.g. `chip.tensor`.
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
        """Like `jax.shard_map`, but leaves the tensor axis to the partitioner.

        Args:
            body: `(params, *args) -> (metrics, gradients)`. The parameters and the
                gradients are constrained to `specs`.
            mesh: The full device mesh.
            in_specs: Sharding of the arguments over the manual axes.
            out_specs: Sharding of the results over the manual axes.
        """
        manual_axes = frozenset(mesh.axis_names) - {self.axis}

        def constrain(leaf: jax.Array, spec: PartitionSpec) -> Any:
            """Constrains the last dims of a parameter or gradient."""
            leading = (None,) * (leaf.ndim - len(spec))
            full_spec = PartitionSpec(*leading, *spec)
            # A bare spec needs the ambient mesh that only `shard_map` provides.
            sharding = full_spec if manual_axes else NamedSharding(mesh, full_spec)
            return jax.lax.with_sharding_constraint(leaf, sharding)

        def constrained_body(params: Params, *arguments: Any) -> tuple[Any, Params]:
            specs = jax.tree.unflatten(jax.tree.structure(params), self.specs)
            with jax.named_scope(f"{SCOPE}{self.name}"):
                params = jax.tree.map(constrain, params, specs)
                metrics, gradients = body(params, *arguments)
                return metrics, jax.tree.map(constrain, gradients, specs)

        if not manual_axes:
            return constrained_body
        return jax.shard_map(
            constrained_body,
            mesh=mesh,
            in_specs=in_specs,
            out_specs=out_specs,
            axis_names=manual_axes,
            check_vma=False,
        )


def find_partition(
    axes: Sequence[MeshAxis], tensors: Sequence[TensorSpec], task: Task
) -> XlaPartition | None:
    """Returns the tensor axis to delegate to XLA, or None if the step is all manual.

    Args:
        axes: Mesh axes with their parallelism strategies.
        tensors: Planned sharding of each parameter.
        task: The model, which may provide hand-sharded layers.

    Raises:
        ValueError: If delegation is needed, but another strategy also shards the model
            or the model has non-parameter variables.
    """
    axis = find_strategy_axis(axes, vocabulary.Tensor)
    if axis is None or task.sharded_loss or task.pipeline_parts:
        return None
    cause = f"`tensor over {axis.name}` uses XLA's partitioner for user-defined models"
    for other in axes:
        if other is not axis and not other.holds_replicas and other.size > 1:
            raise ValueError(
                f"{cause}, but `{term_name(other.strategy)} over {other.name}` is "
                "sharded manually: replace one of the two with replicas"
            )
    if task.variables is not None:
        raise ValueError(
            f"{cause}, which rules out batch statistics, dropout and other "
            "non-parameter variables: use `zero`"
        )
    specs = tuple(
        PartitionSpec(*(axes or None for axes in tensor.cuts)) for tensor in tensors
    )
    return XlaPartition(axis.name, specs, name_strategy_scope(axis))
