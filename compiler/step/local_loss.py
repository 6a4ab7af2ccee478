"""Selects the loss function that one device differentiates.

A `Task` provides its loss in several variants: plain, rewritten for model parallelism,
weighted, or with mutable variables such as batch statistics. `make_local_loss` picks
the variant that fits the mesh and adapts it to one signature, so that the gradient code
in `replica_gradient.py` handles only a single case.
"""

from collections.abc import Callable, Sequence
from typing import Any

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.advice import advise_zero
from diamond.compiler.step.model_variables import (
    Variables,
    find_pooled_axes,
    with_statistics_scope,
)
from diamond.compiler.step.task import Batch, Params, Task
from diamond.compiler.step.weighted_loss import apply_weight_factor, pop_weight_factor

Loss = Callable[[Params, Variables, Batch], tuple[Any, Variables]]
"""(params, variables, batch) -> (`loss` or `(loss, aux)`, updated variables)."""


def make_local_loss(axes: Sequence[MeshAxis], groups: ModelAxes, task: Task) -> Loss:
    """Returns the loss of one device's parameters and batch, for use in `shard_map`.

    For a weighted loss, the batch must first pass through `add_weight_factor`.

    Args:
        axes: Mesh axes, outermost first.
        groups: Device groups for tensor, sequence, expert and feature parallelism.
        task: Provides the variants of the loss.

    Raises:
        ValueError: If `groups` shards a model that has no sharded implementation.
    """
    if groups.features is not None and task.sharded_loss is None:
        raise ValueError(
            f"`features over {groups.features.axis}` cannot shard the inputs of a "
            "user-defined model; support for this is not built yet: "
            f"{advise_zero(axes, groups.features.axis)}, or use a built-in model"
        )
    loss: Loss
    if task.variables is not None:
        pooled_axes = find_pooled_axes(task, axes)
        loss = with_statistics_scope(
            task.variables.loss(pooled_axes, groups), pooled_axes
        )
    elif groups != UNSHARDED and task.sharded_loss is not None:
        loss = _pass_variables(task.sharded_loss(groups))
    else:
        loss = _pass_variables(task.training_loss)

    def normalized_loss(params: Params, variables: Variables, batch: Batch) -> Any:
        # A weighted loss returns a sum and a local weight. Normalize by the global
        # batch's weight instead, so the result does not depend on the sharding.
        factor, batch = pop_weight_factor(batch)
        value, variables = loss(params, variables, batch)
        return apply_weight_factor(value, factor), variables

    return loss if task.weighted_loss is None else normalized_loss


def _pass_variables(loss: Callable[[Params, Batch], Any]) -> Loss:
    """Adapts a stateless loss to the `Loss` signature."""
    return lambda params, variables, batch: (loss(params, batch), variables)
