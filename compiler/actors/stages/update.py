"""What the devices of a stage compute after the last backward pass of a step.

These are the phases of `step/member_step.py`, cut in two. Between `make_reduce` and
`make_update`, the stages add up the norms of their gradients. `program.py` compiles
both, and `estimates.py` traces them for `explain`. `make_mean` and `make_arrival`
complete an exchange that the update has deferred, as `delayed.py` explains.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.actors.stages.delayed import (
    ExchangeStates,
    ExchangeValues,
    defer,
    select_deferred,
    select_sending,
    split_unchanged,
)
from diamond.compiler.actors.stages.passes import StagePasses
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.bound_exchanges import BoundExchange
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

    It takes `Sums.gradients` and the state's arrays. It returns the `ExchangeStates`
    that it may have changed, the gradients, and their squared norm.
    """
    plan, model, num_axes = context.plan, passes.model, len(context.plan.axes)
    active = select_exchanges(context.select_due(due), "gradients")
    own = frozenset((bound.exchange.name, pattern) for bound, pattern in active)

    def select_changed(arrays: StateArrays) -> ExchangeStates:
        changed, _ = split_unchanged(context, own, arrays)
        return ExchangeStates(changed.rules, changed.mixers)

    def body(summed: list[Any], arrays: StateArrays) -> Any:
        local = context.drop_replica_dims(arrays)
        leaves = context.frozen.fill_gradients(
            drop_dims(summed, num_axes), passes.summed
        )
        gradients = jax.tree.unflatten(jax.tree.structure(local.params), leaves)
        if passes.scatters_late and model.zero:
            gradients = model.zero.reduce_scatter(gradients)
        gradients = model.sum_over_tokens(gradients, plan.tensors)
        gradients, mixers = model.reduce_compressed(gradients, local.mixers)
        local, leaves = exchange_gradients(
            local._replace(mixers=mixers), jax.tree.leaves(gradients), model, active
        )
        # The zeros of a frozen parameter would be as many as its values.
        read = context.frozen.drop_gradients(leaves)
        squares = [jnp.float32(0) if x is None else jnp.sum(x * x) for x in read]
        norm = compute_global_norm(squares, find_param_sharding_axes(plan))
        results = read, norm * norm
        arrays = context.add_replica_dims(local)
        return select_changed(arrays), *add_dims(results, num_axes)

    each, specs = context.specs.per_device, context.specs.state
    return DeviceFunction(body, (each, specs), (select_changed(specs), each, each))


def split_state(
    context: StepContext, due: DueExchanges, arrays: StateArrays
) -> tuple[StateArrays, Any, ExchangeStates]:
    """Returns what an update overwrites, the frozen arrays, and all else it reads."""
    arrays, base = context.frozen.split_state(arrays)
    changed, unchanged = split_unchanged(context, due, arrays)
    return changed, base, unchanged


def make_update(
    context: StepContext, clip: float | None, due: DueExchanges
) -> DeviceFunction:
    """Returns the function that clips the gradients, and applies them.

    It takes the three parts of `split_state`, the gradients, and the sum of all stages'
    squared norms. It returns the new value of the first part, the metrics of the norm
    that `make_reduce` cannot know, and the parameters that deferred exchanges send.
    """
    plan, frozen = context.plan, context.frozen
    # A drift correction joins the gradient only here, and counts towards its norm.
    corrects_drift = any(exchange.corrects_drift for exchange in plan.exchanges)
    task = context.task._replace(measures_norm=corrects_drift)
    deferred = {bound.exchange.name for bound, _ in select_deferred(context, due)}

    def body(
        arrays: StateArrays, base: Any, unchanged: ExchangeStates, *operands: Any
    ) -> Any:
        arrays = unchanged.put_into(arrays)
        local = context.drop_replica_dims(frozen.join_state(arrays, base))
        gradients, square = drop_dims(operands, len(plan.axes))
        leaves = frozen.fill_gradients(gradients, plan.local_tensors)
        norm = jnp.sqrt(square)
        if clip is not None:
            leaves = [jnp.where(norm < clip, x, x / norm * clip) for x in leaves]
        if task.variables is not None:
            variables = task.variables.start_next_step(local.variables)
            local = local._replace(variables=variables)
        sent: ExchangeValues = {}
        active = [
            (defer(bound, sent) if bound.exchange.name in deferred else bound, pattern)
            for bound, pattern in context.select_due(due)
        ]
        local, norms = update_and_exchange(
            local, leaves, task, context.model, active, norm
        )
        arrays, *_ = split_state(context, due, context.add_replica_dims(local))
        return arrays, *add_dims((norms, sent), len(plan.axes))

    specs = split_state(context, due, context.specs.state)
    each = context.specs.per_device
    return DeviceFunction(body, (*specs, each, each), (specs[0], each, each))


def make_mean(context: StepContext, due: DueExchanges) -> DeviceFunction:
    """Returns the function that averages what an update has left to be sent.

    It takes the result of `select_sending`, and the update's last result. It returns
    the means, and the new states of their mixers.
    """
    deferred = select_deferred(context, due)
    specs = select_sending(context, due, context.specs.state)
    each = context.specs.per_device

    def body(states: ExchangeStates, sent: ExchangeValues) -> Any:
        means, mixers = {}, {}
        for bound, pattern in deferred:
            name, rule, mixer = bound.exchange.name, bound.rule_key, bound.mixer_key
            params = drop_dims(sent[name], len(each))
            rule_state = drop_dims(states.rules[rule], len(specs.rules[rule]))
            state = drop_dims(states.mixers[mixer], len(specs.mixers[mixer]))
            with bound.named_scope():
                # No delayed rule reads the parameters from before the update.
                values = bound.rule.contribute(params, params, rule_state)
                means[name], state = bound.mixer.mean(values, state, pattern)
            mixers[mixer] = add_dims(state, len(specs.mixers[mixer]))
        return add_dims(means, len(each)), mixers

    mixer_specs = {b.mixer_key: specs.mixers[b.mixer_key] for b, _ in deferred}
    return DeviceFunction(body, (specs, each), (each, mixer_specs))


def make_arrival(context: StepContext, bound: BoundExchange) -> DeviceFunction:
    """Returns `(rule state, sent parameters, mean) -> rule state` for one exchange."""
    spec, each = context.specs.state.rules[bound.rule_key], context.specs.per_device

    def body(state: Any, *operands: Any) -> Any:
        params, mean = drop_dims(operands, len(each))
        state = drop_dims(state, len(spec))
        _, state = bound.rule.apply_mean(params, mean, params, state)
        return add_dims(state, len(spec))

    return DeviceFunction(body, (spec, each, each), spec)
