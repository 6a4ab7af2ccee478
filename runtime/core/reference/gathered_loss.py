"""Supports contrastive losses, which call `gather_batch`, in the reference engine.

Such a loss compares the outputs f_i of member (model replica) i with the concatenated
outputs f of all members that stay identical to it:

    L_i = loss(f_i, f)
    g_i = d(sum_j L_j) / dx_i

The mean of the g_i is the gradient of the mean loss. `model_variables` already
differentiates members jointly under `vmap` to share batch statistics, so this module
reuses that path and implements `gather_batch` as an all-gather over the vmapped axes.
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

# Names of the vmapped axes. The batch is split by member, then into one part per
# device, then into microbatches.
MEMBERS, PARTS, MICROBATCHES = "members", "parts", "microbatches"


def gather_over_members(task: Task) -> Task:
    """Binds `gather_batch` in a task's training loss to the vmapped axes.

    Args:
        task: The model and loss as pure functions.

    Returns:
        `task` itself if its loss gathers nothing. Otherwise, a task whose
        `variables.loss` must run under `vmap`s with the three axis names above.
    """
    if not task.gathers_batch:
        return task
    variables = task.variables or _make_dummy_variables(task)

    def make_loss(statistics_axes: tuple[str, ...], *args: Any) -> Callable[..., Any]:
        """Like `ModelVariables.loss`, but with `gather_batch` bound while tracing."""
        bind = override_gather(_gather_examples, 1, (MICROBATCHES, PARTS, MEMBERS))
        return bind(variables.loss(statistics_axes, *args))

    return task._replace(variables=variables._replace(loss=make_loss))


def _gather_examples(x: jax.Array) -> jax.Array:
    # Gather the finest split first to restore the order of the global batch.
    for axis_name in (MICROBATCHES, PARTS, MEMBERS):
        x = jax.lax.all_gather(x, axis_name, tiled=True)
    return x


def _make_dummy_variables(task: Task) -> ModelVariables:
    """Wraps a stateless model so that the engine differentiates its members jointly."""
    stateless_loss = task.training_loss

    def loss(params: Any, variables: Any, batch: Any) -> tuple[Any, Any]:
        # The engine adds example indices for dropout, which this loss does not expect.
        examples = {name: x for name, x in batch.items() if name != EXAMPLE_INDICES}
        return stateless_loss(params, examples), variables

    return ModelVariables(
        # A single placeholder array, which the loss passes through unchanged.
        init=lambda key: {"none": jax.numpy.zeros(())},
        loss=lambda statistics_axes, *args: loss,
        start_next_step=lambda variables: variables,
        are_statistics={"none": False},
    )
