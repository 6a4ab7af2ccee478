"""Lowers a plan (the compiler's IR) to JAX functions over global arrays.

This wraps the per-device code of `member_step.py` in `shard_map`, ready for `jax.jit`.
The host knows which *exchanges* (synchronizations between replicas) are due at each
step, so every distinct set gets a separate function and no collective needs a `cond`.

If a tensor axis is delegated to XLA's partitioner (`xla_partition.py`), the step
consists of three `shard_map` calls:

    find_point     looks up stale parameters, if needed    manual over every axis
    differentiate  computes each replica's gradient        automatic over that axis
    update         runs the exchanges and the optimizer    manual over every axis
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec

from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.bound_exchanges import ActiveExchanges
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.ensembles import init_per_member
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
    get_variables_init,
)
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import Batch, Metrics, Params
from diamond.compiler.step.xla_partition import XlaPartition

Step = Callable[[StateArrays, Batch], tuple[StateArrays, Metrics]]


class Lowering(NamedTuple):
    """The uncompiled functions of a training program.

    In an ensemble, parameters and variables have a leading dim of members throughout.

    Attributes:
        init_params: `key -> params`. Separate from `init_state`, so that JAX compiles
            it only once for all programs of a task.
        init_variables: `key -> variables`, the non-parameter state, or None.
        init_state: `(params, variables) -> state` before step 0.
        step: Maps the exchanges that are due to a function
            `(state, batch) -> (state, metrics)`, with one metric value per batch shard.
        start_agreements: Maps the names of newly scheduled exchanges to a function
            `state -> state`, to be run before the first step of their phase.
        consolidate: `(params, variables) -> (params, variables)`, averaged over the
            replicas.
    """

    init_params: Callable[[jax.Array], Params]
    init_variables: Callable[[jax.Array], Variables]
    init_state: Callable[[Params, Variables], StateArrays]
    step: Callable[[DueExchanges], Step]
    start_agreements: Callable[[frozenset[str]], Callable[[StateArrays], StateArrays]]
    consolidate: Callable[[Params, Variables], tuple[Params, Variables]]

    def shapes(self) -> StateArrays:
        """Returns the shapes and dtypes of the state without allocating it."""
        key = jax.eval_shape(lambda: jax.random.key(0))
        params = jax.eval_shape(self.init_params, key)
        variables = jax.eval_shape(self.init_variables, key)
        return jax.eval_shape(self.init_state, params, variables)  # type: ignore[no-any-return]


def lower(context: StepContext) -> Lowering:
    """Builds the initialization, step and consolidation functions for a context."""
    task, model = context.task, context.model
    specs = context.specs
    ensemble = find_ensemble_axis(context.plan.axes)
    # Ensemble members are never averaged, so their leading dim is preserved.
    member_dims = 1 if ensemble else 0

    def init_replicas(params: Params, variables: Variables) -> StateArrays:
        """Builds one device's state from the initial model."""
        params = drop_dims(params, member_dims)
        variables = drop_dims(variables, member_dims)
        local = init_state(params, variables, task, model, context.exchanges)
        return context.add_replica_dims(local)

    def make_step(due: DueExchanges) -> Step:
        """Returns the step function that runs exactly the exchanges in `due`."""
        active = context.select_due(due)
        if context.partition is not None:
            return _make_partitioned_step(context, context.partition, active)

        def body(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Metrics]:
            local = context.drop_replica_dims(arrays)
            local, metrics = member_step(local, batch, task, model, active)
            # Return one value per batch shard, so that logging needs no collective.
            return context.add_replica_dims(local), add_dims(
                metrics, len(specs.metrics)
            )

        def step(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Metrics]:
            # The specs depend on the batch's keys, which are known only at call time.
            in_specs = (specs.state, specs.for_batch(batch))
            run = context.shard_map(body, in_specs, (specs.state, specs.metrics))
            return run(arrays, batch)  # type: ignore[no-any-return]

        return step

    def make_start(names: frozenset[str]) -> Callable[[StateArrays], StateArrays]:
        """Returns the function that activates the named exchanges."""
        starting = [b for b in context.exchanges if b.exchange.name in names]

        def body(arrays: StateArrays) -> StateArrays:
            local = context.drop_replica_dims(arrays)
            return context.add_replica_dims(start_agreements(local, model, starting))

        return context.shard_map(body, (specs.state,), specs.state)

    def consolidate(params: Params, variables: Variables) -> tuple[Params, Variables]:
        """Averages the replicas into one model per ensemble member."""
        dims = tuple(range(member_dims, len(context.replica_dims.params)))
        means = jax.tree.map(lambda leaf: leaf.mean(dims), params)
        return means, consolidate_variables(variables, dims)

    def vectorize_init(init: Callable[[jax.Array], Any]) -> Callable[[jax.Array], Any]:
        return init_per_member(init, ensemble.size) if ensemble else init

    in_specs = specs.one_replica, specs.one_replica_variables
    return Lowering(
        init_params=vectorize_init(task.init),
        init_variables=vectorize_init(get_variables_init(task)),
        init_state=context.shard_map(init_replicas, in_specs, specs.state),
        step=make_step,
        start_agreements=make_start,
        consolidate=consolidate,
    )


def make_partitioned_gradient(
    context: StepContext, partition: XlaPartition, active: ActiveExchanges
) -> Callable[[StateArrays, Batch], tuple[Metrics, Params]]:
    """Builds the gradient computation for a model sharded by XLA's partitioner.

    Returns:
        A function `(state, batch) -> (metrics, gradients)`. The gradients are not yet
        averaged, and have one leading dim per replica axis.
    """
    specs = context.specs
    replica_axes = context.plan.replica_axes
    reads_stale = any(bound.rule.view is not None for bound, _ in active)
    # Replicas that stay identical share one set of parameters in the state. Under a
    # stale rule each may read a different version, which needs a dim for every axis.
    leading_axes = replica_axes if reads_stale else context.replica_dims.params

    def find_point(arrays: StateArrays) -> Params:
        local = context.drop_replica_dims(arrays)
        point = find_gradient_point(local, context.model, active)
        if point is None:  # With `max_staleness = 0`, nothing is stale.
            point = local.params
        return add_dims(point, len(replica_axes))

    def differentiate(params: Params, batch: Batch) -> tuple[Metrics, Params]:
        params = drop_dims(params, len(leading_axes))
        metrics, gradients, _ = context.model.value_and_grad(
            params, variables=None, point=None, batch=batch
        )
        metrics = add_dims(metrics, len(specs.metrics))
        return metrics, add_dims(gradients, len(replica_axes))

    def run(arrays: StateArrays, batch: Batch) -> tuple[Metrics, Params]:
        params = arrays.params
        if reads_stale:
            view = context.shard_map(find_point, (specs.state,), specs.per_replica)
            params = view(arrays)
        metrics, gradients = partition.shard_map(
            differentiate,
            context.mesh,
            (PartitionSpec(*leading_axes), specs.for_batch(batch)),
            (specs.metrics, PartitionSpec(*replica_axes)),
        )(params, batch)
        return metrics, gradients

    return run


def _make_partitioned_step(
    context: StepContext, partition: XlaPartition, active: ActiveExchanges
) -> Step:
    """Builds a step in which only the gradient is left to XLA's partitioner.

    Exchanges stay manual. The partitioner would gather a compressed shard over the
    tensor axis before sending it over a replica axis, which multiplies the traffic.
    """
    specs = context.specs
    differentiate = make_partitioned_gradient(context, partition, active)

    def update(arrays: StateArrays, gradients: Params) -> StateArrays:
        local = context.drop_replica_dims(arrays)
        gradients = drop_dims(gradients, len(context.plan.replica_axes))
        local = apply_gradients(local, gradients, context.task, context.model, active)
        return context.add_replica_dims(local)

    def step(arrays: StateArrays, batch: Batch) -> tuple[StateArrays, Metrics]:
        metrics, gradients = differentiate(arrays, batch)
        run = context.shard_map(update, (specs.state, specs.per_replica), specs.state)
        return run(arrays, gradients), metrics

    return step
