"""What the devices of a stage compute after the last backward pass of a step.

These are the phases of `step/member_step.py`, cut in two. Between `make_reduce` and
`make_update`, the stages add up the norms of their gradients. `program.py` compiles
both, and `estimates.py` traces them for `explain`.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.islands.stages.passes import StagePasses
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.clipping import compute_global_norm, find_param_sharding_axes
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.member_step import (
    exchange_gradients,
    select_exchanges,
    update_and_exchange,
)
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims


class DeviceFunction(NamedTuple):
    """The arguments of a `shard_map`. The results may overwrite the first input."""

    body: Callable[..., Any]
    in_specs: Any
    out_specs: Any


def make_reduce(
    context: StepContext, passes: StagePasses, due: DueExchanges
) -> DeviceFunction:
    """Returns the function that turns the summed gradients into those of the step.

    It takes `Sums.gradients` and the state's arrays. It returns the new states of the
    rules and the mixers, the gradients, and their squared norm.
    """
    plan, model, num_axes = context.plan, passes.model, len(context.plan.axes)

    def body(summed: list[Any], arrays: StateArrays) -> Any:
        local = context.drop_replica_dims(arrays)
        leaves = context.frozen.fill_gradients(
            drop_dims(summed, num_axes), passes.summed
        )
        gradients = jax.tree.unflatten(jax.tree.structure(local.params), leaves)
        if passes.scatters_late and model.zero:
            gradients = model.zero.reduce_scatter(gradients)
        gradients = model.groups.sum_gradients(gradients, plan.tensors)
        gradients, mixers = model.reduce_compressed(gradients, local.mixers)
        active = select_exchanges(context.select_due(due), "gradients")
        local, leaves = exchange_gradients(
            local._replace(mixers=mixers), jax.tree.leaves(gradients), model, active
        )
        # The zeros of a frozen parameter would be as many as its values.
        read = context.frozen.drop_gradients(leaves)
        squares = [jnp.float32(0) if x is None else jnp.sum(x * x) for x in read]
        norm = compute_global_norm(squares, find_param_sharding_axes(plan))
        results = read, norm * norm
        arrays = context.add_replica_dims(local)
        return arrays.rules, arrays.mixers, *add_dims(results, num_axes)

    each, specs = context.specs.per_device, context.specs.state
    return DeviceFunction(body, (each, specs), (specs.rules, specs.mixers, each, each))


def make_update(
    context: StepContext, clip: float | None, due: DueExchanges
) -> DeviceFunction:
    """Returns the function that clips the gradients, and applies them.

    It takes the two parts of `FrozenLeaves.split_state`, the gradients, and the sum of
    all stages' squared norms. It returns the new value of the first part, and the
    metrics of the gradient's norm that `make_reduce` cannot know.
    """
    plan, frozen = context.plan, context.frozen
    # A drift correction joins the gradient only here, and counts towards its norm.
    corrects_drift = any(exchange.corrects_drift for exchange in plan.exchanges)
    task = context.task._replace(measures_norm=corrects_drift)

    def body(arrays: StateArrays, base: Any, *operands: Any) -> Any:
        local = context.drop_replica_dims(frozen.join_state(arrays, base))
        gradients, square = drop_dims(operands, len(plan.axes))
        leaves = frozen.fill_gradients(gradients, plan.local_tensors)
        norm = jnp.sqrt(square)
        if clip is not None:
            leaves = [jnp.where(norm < clip, x, x / norm * clip) for x in leaves]
        if task.variables is not None:
            variables = task.variables.start_next_step(local.variables)
            local = local._replace(variables=variables)
        active = context.select_due(due)
        local, norms = update_and_exchange(
            local, leaves, task, context.model, active, norm
        )
        arrays = frozen.omit(context.add_replica_dims(local))
        return arrays, add_dims(norms, len(plan.axes))

    specs, base_specs = frozen.split_state(context.specs.state)
    each = context.specs.per_device
    return DeviceFunction(body, (specs, base_specs, each, each), (specs, each))
