"""Lowering: a plan and a task -> the functions that run on every device.

Which exchanges happen at a step is known before tracing, so a rule with a period makes
two programs, and no collective stands inside a `cond`.

If XLA's partitioner cuts the layers of a model (`xla_partition.py`), a step is three
functions in one program, which differ in the axes that are manual:

    find_point     where rules view the parameters         manual over every axis
    differentiate  the gradient of each copy's own loss    manual over all but one
    update         exchanges and updates of shards         manual over every axis
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec

from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.bound_exchanges import ActiveExchanges
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.ensembles import draw_members
from diamond.compiler.step.member_step import (
    apply_gradients,
    find_gradient_point,
    init_state,
    member_step,
    start_agreements,
)
from diamond.compiler.step.model_variables import (
    Variables,
    consolidate_variables,
    init_variables,
)
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import Batch, Params
from diamond.compiler.step.xla_partition import XlaPartition

Step = Callable[[StateArrays, Batch], tuple[StateArrays, Any]]


class Lowering(NamedTuple):
    """The functions of a program, over global arrays, ready for `jax.jit`.

    Attributes:
        init_params: Key -> the initial parameters; in an ensemble, those of each
            member. It is a function of its own since JAX then compiles it once for all
            programs of a task.
        init_variables: Key -> the model's other variables, likewise.
        init_state: Initial parameters and variables -> arrays of the state before
            step 0.
        step: Exchanges that are due, with their patterns -> a function (arrays, batch)
            ->
            (arrays, one loss a share of the batch).
        start_agreements: Names of exchanges whose agreements begin -> a function of
            arrays, run before their first step.
        consolidate: Parameters and variables -> the mean of the copies; in an ensemble,
            of each member.
    """

    init_params: Callable[[jax.Array], Params]
    init_variables: Callable[[jax.Array], Variables]
    init_state: Callable[[Params, Variables], StateArrays]
    step: Callable[[DueExchanges], Step]
    start_agreements: Callable[[frozenset[str]], Callable[[StateArrays], StateArrays]]
    consolidate: Callable[[Params, Variables], tuple[Params, Variables]]

    def shapes(self) -> StateArrays:
        """Returns shapes and element types of a state's arrays."""
        key = jax.eval_shape(lambda: jax.random.key(0))
        params = jax.eval_shape(self.init_params, key)
        variables = jax.eval_shape(self.init_variables, key)
        return jax.eval_shape(self.init_state, params, variables)  # type: ignore[no-any-return]


def lower(context: StepContext) -> Lowering:
    """Returns the functions that carry a plan out on a mesh."""
    plan, task, model = context.plan, context.task, context.model
    specs = context.specs
    ensemble = find_ensemble_axis(plan.axes)
    # The members of an ensemble are never averaged: their dim stays.
    member_dims = 1 if ensemble else 0

    def init_copies(params: Params, variables: Variables) -> StateArrays:
        params = drop_dims(params, member_dims)
        variables = drop_dims(variables, member_dims)
        local = init_state(params, variables, task, model, context.exchanges)
        return context.add_replica_dims(local)

    def make_step(due: DueExchanges) -> Step:
        active = context.select_due(due)
        if context.partition is not None:
            return _make_partitioned_step(context, context.partition, active)

        def body(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Any]:
            local = context.drop_replica_dims(arrays)
            local, loss = member_step(local, batch, task, model, active)
            losses = add_dims(loss, len(specs.losses))
            return context.add_replica_dims(local), losses

        def step(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Any]:
            in_specs = (specs.state, specs.for_batch(batch))
            run = context.shard_map(body, in_specs, (specs.state, specs.losses))
            return run(arrays, batch)  # type: ignore[no-any-return]

        return step

    def start(names: frozenset[str]) -> Callable[[StateArrays], StateArrays]:
        starting = [b for b in context.exchanges if b.exchange.name in names]

        def body(arrays: StateArrays) -> StateArrays:
            local = context.drop_replica_dims(arrays)
            return context.add_replica_dims(start_agreements(local, model, starting))

        return context.shard_map(body, (specs.state,), specs.state)

    def consolidate(params: Params, variables: Variables) -> tuple[Params, Variables]:
        dims = tuple(range(member_dims, len(context.replica_dims.params)))
        means = jax.tree.map(lambda leaf: leaf.mean(dims), params)
        return means, consolidate_variables(variables, dims)

    def for_members(init: Callable[[jax.Array], Any]) -> Callable[[jax.Array], Any]:
        return draw_members(init, ensemble.size) if ensemble else init

    in_specs = specs.one_replica, specs.one_replica_variables
    return Lowering(
        for_members(task.init),
        for_members(init_variables(task)),
        context.shard_map(init_copies, in_specs, specs.state),
        make_step,
        start,
        consolidate,
    )


def make_partitioned_gradient(
    context: StepContext, partition: XlaPartition, active: ActiveExchanges
) -> Callable[[StateArrays, Batch], tuple[Any, Params]]:
    """Returns (arrays, batch) -> (losses, gradients), cut by XLA's partitioner."""
    specs, model, copies = context.specs, context.model, context.plan.replica_axes
    has_views = any(bound.rule.view is not None for bound, _ in active)
    # The copies of a tight axis have equal parameters, which have no dim for it. But
    # each copy may view them at another age.
    leading = copies if has_views else context.replica_dims.params

    def find_point(arrays: StateArrays) -> Params:
        local = context.drop_replica_dims(arrays)
        return add_dims(find_gradient_point(local, model, active), len(copies))

    def differentiate(params: Params, batch: Batch) -> tuple[Any, Params]:
        params = drop_dims(params, len(leading))
        loss, gradients, _ = model.value_and_grad(params, None, None, batch)
        return add_dims(loss, len(specs.losses)), add_dims(gradients, len(copies))

    def run(arrays: StateArrays, batch: Batch) -> tuple[Any, Params]:
        params = arrays.params
        if has_views:
            params = context.shard_map(find_point, (specs.state,), specs.per_replica)(
                arrays
            )
        losses, gradients = partition.shard_map(
            differentiate,
            context.mesh,
            (PartitionSpec(*leading), specs.for_batch(batch)),
            (specs.losses, PartitionSpec(*copies)),
        )(params, batch)
        return losses, gradients

    return run


def _make_partitioned_step(
    context: StepContext, partition: XlaPartition, active: ActiveExchanges
) -> Step:
    """Returns a step whose loss XLA's partitioner cuts.

    The exchanges are not left to the partitioner: it would gather a compressed shard
    over its own axis before it crosses another one, which multiplies the bytes.
    """
    specs = context.specs
    differentiate = make_partitioned_gradient(context, partition, active)

    def update(arrays: StateArrays, gradients: Params) -> StateArrays:
        local = context.drop_replica_dims(arrays)
        gradients = drop_dims(gradients, len(context.plan.replica_axes))
        local = apply_gradients(local, gradients, context.task, context.model, active)
        return context.add_replica_dims(local)

    def step(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Any]:
        losses, gradients = differentiate(arrays, batch)
        run = context.shard_map(update, (specs.state, specs.per_replica), specs.state)
        return run(arrays, gradients), losses

    return step
