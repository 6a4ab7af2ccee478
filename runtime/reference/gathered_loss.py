"""Losses that compare the examples of all members which are equal after each step.

With f_i the outputs of member i, and f those of all of them one after another,

    L_i = loss(f_i, f),  gradient of member i = d/dx_i sum over j of L_j

so that the mean of these gradients is that of the mean loss.
"""

from collections.abc import Callable
from typing import Any

import jax

from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    ModelVariables,
    Task,
    override_gather,
)

# Names of the mapped axes, the outermost first.
MEMBERS, PARTS, MICROBATCHES = "members", "parts", "microbatches"


def gather_over_members(task: Task) -> Task:
    """Returns a task whose loss all-gathers over microbatches, parts and members.

    Members are computed jointly only for models with batch statistics. A loss that
    gathers needs that path too, so a model without variables gets a dummy one.
    """
    if not task.gathered:
        return task
    variables = task.variables or _make_dummy_variables(task)

    def make_loss(names: tuple[str, ...], *groups: Any) -> Callable[..., Any]:
        loss = variables.loss(names, *groups)

        def gather(x: jax.Array) -> jax.Array:
            for dim in (MICROBATCHES, PARTS, MEMBERS):
                x = jax.lax.all_gather(x, dim, tiled=True)
            return x

        def gathering_loss(*arguments: Any) -> Any:
            with override_gather(gather):
                return loss(*arguments)

        return gathering_loss

    return task._replace(variables=variables._replace(loss=make_loss))


def _make_dummy_variables(task: Task) -> ModelVariables:
    value: Callable[..., Any] = task.loss_and_aux or task.weighted_loss or task.loss

    def loss(params: Any, variables: Any, batch: Any) -> tuple[Any, Any]:
        examples = {name: x for name, x in batch.items() if name != EXAMPLE_INDICES}
        return value(params, examples), variables

    return ModelVariables(
        # Members' variables are stacked, for which there has to be an array.
        init=lambda key: {"none": jax.numpy.zeros(())},
        loss=lambda names, *groups: loss,
        start_next_step=lambda variables: variables,
        are_statistics={"none": False},
    )
