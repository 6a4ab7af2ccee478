"""Makes the optimizer of a task, from the scheme's or from one given in Python."""

from typing import Any

import optax

from diamond.compiler.parallelism.stages.optimizer_by_blocks import (
    unstack_blocks,
    vmap_over_blocks,
)
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.step.task import Numbers, OptimizerTraits, Task, trace_init
from diamond.dsl.vocabulary.optax.signatures import is_own_optimizer
from diamond.dsl.vocabulary.optax.traits import JOINS_SHARDS
from diamond.dsl.vocabulary.roles import (
    find_adaptive_period,
    find_rate_schedule,
    has_population,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models import FunctionalModule
from diamond.runtime.models.adapters import mask_adapters, restrict_to_adapters
from diamond.runtime.tasks.muon.matrices import describe_muon
from diamond.runtime.tasks.optimizers import (
    build_optimizer_for,
    build_schedule,
    check_mask,
    check_user_optimizer,
)
from diamond.runtime.tasks.varied import vary_task


def make_optimizer(
    train: Train,
    model: FunctionalModule,
    override: optax.GradientTransformation | None,
    num_stacked: int,
) -> tuple[optax.GradientTransformation, OptimizerTraits]:
    """Returns a task's `optimizer` and `optimizer_traits`."""
    params = trace_init(model.init)
    if override is not None:
        opaque = restrict_to_adapters(override) if train.adapt else override
        # A user's optimizer is written for separate blocks, not for stacked ones.
        optimizer = vmap_over_blocks(opaque, num_stacked) if num_stacked else opaque
        check_user_optimizer(optimizer, params)
        return optimizer, OptimizerTraits(opaque)
    call = train.optimizer
    if is_own_optimizer(call.name):
        check_mask(call, unstack_blocks(params) if num_stacked else params)

        def wrap(numbers: Numbers) -> tuple[Any, OptimizerTraits]:
            own = build_optimizer_for(call, train.steps, model.dims, None, numbers)
            if own is None:
                raise ValueError(f"`{call.name}` must return an optax transformation")
            return make_optimizer(train, model, own, num_stacked)

        optimizer, traits = wrap({})
        return optimizer, traits._replace(rebuild=lambda _, numbers: wrap(numbers)[0])
    joins_shards = call.name in JOINS_SHARDS

    def build(
        layout: ParamLayout | None = None, numbers: Numbers | None = None
    ) -> optax.GradientTransformation:
        named = build_optimizer_for(call, train.steps, model.dims, layout, numbers)
        if train.adapt is None:
            return named
        named = restrict_to_adapters(named)
        is_by_blocks = num_stacked and not joins_shards
        return vmap_over_blocks(named, num_stacked) if is_by_blocks else named

    if train.adapt is None:
        check_mask(call, params)
    return build(), OptimizerTraits(
        for_shards=build if joins_shards else None,
        rebuild=build,
        mask_trained=mask_adapters if train.adapt else None,
        describe=lambda: describe_muon(model.dims, params) if joins_shards else "",
    )


def expose_optimizer(task: Task, scheme: Scheme) -> Task:
    """Lets an adaptive period read the rate, and a population set the numbers."""
    rate = find_adaptive_period(scheme) and find_rate_schedule(scheme)
    traits = task.optimizer_traits
    if rate and traits.rebuild:
        schedule = build_schedule(rate, scheme.train.steps)
        task = task._replace(optimizer_traits=traits._replace(learning_rate=schedule))
    if has_population(scheme):
        task = vary_task(task, scheme.train.optimizer, (x.path for x in scheme.vary))
    return task
