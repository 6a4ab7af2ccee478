"""Builds the optimizer of a run, from `train.optimizer` or from one given in Python.

The optimizer is put together in up to three layers:

1. Each group of parameters gets its own optimizer, or is frozen (`groups.py`).
2. If a pipeline has stacked the model's blocks into single arrays, an optimizer that
   expects separate blocks is applied to each block's row of those arrays, with `vmap`.
3. Each group's updates are multiplied by its `rate`, a factor that the scheme sets.

An optimizer that the user supplies in Python is *opaque*: the scheme does not say what
it does, so the compiler must trace it to find out which parameters it freezes, and
whether it works on shards. Beside the optimizer, `OptimizerTraits` tell the compiler
what is known of it, and how to rebuild it for sharded parameters or other
hyperparameters.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from diamond.compiler.optimizers.build import (
    build_optimizer_for,
    build_schedule,
    check_mask,
    make_mask_fn,
)
from diamond.compiler.parallelism.stages.block_paths import (
    BlockMap,
    group_blocks,
)
from diamond.compiler.parallelism.stages.optimizer_by_blocks import (
    unstack_blocks,
    vmap_over_blocks,
)
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan.roles import (
    ArrayRole,
    Roles,
    format_path,
    make_role_finder,
    name_role,
)
from diamond.compiler.step.eval_params import find_eval_sources, name_optimizer_arrays
from diamond.compiler.step.lookups import select_tables
from diamond.compiler.step.task import Numbers, OptimizerTraits, Task, trace_init
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.legality.timeline import list_optimizing_servers
from diamond.dsl.vocabulary.optax.signatures import is_own_optimizer
from diamond.dsl.vocabulary.optax.traits import JOINS_SHARDS, NOT_ELEMENTWISE
from diamond.dsl.vocabulary.parallelism import Rows
from diamond.dsl.vocabulary.queries.roles import (
    find_rate_schedule,
    has_population,
    has_private_files,
    is_masked,
    iter_strategies,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Call, Group, Train
from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.core.models import FunctionalModule
from diamond.runtime.core.tasks.buffers import hold_buffers
from diamond.runtime.core.tasks.groups import Optimizer, ParamGroups
from diamond.runtime.core.tasks.lookahead import adapt_lookahead, is_lookahead
from diamond.runtime.core.tasks.optimizers import (
    check_transformation,
    check_user_optimizer,
)
from diamond.runtime.core.tasks.roles import describe_roles, note_unknown
from diamond.runtime.core.tasks.varied import vary_task

_RATE_BLOCK = 4096  # The log computes the learning rates of this many steps at once.


def make_optimizer(
    train: Train,
    model: FunctionalModule,
    override: optax.GradientTransformation | None,
    num_stacked: int,
) -> tuple[optax.GradientTransformation, OptimizerTraits]:
    """Returns the optimizer for a model, and its traits.

    `override` is the user's optax optimizer, if any. `num_stacked` is the number of
    blocks that a pipeline has stacked, or 0.
    """
    params, path = trace_init(model.init), model.block_use.path
    groups = ParamGroups(train, model, num_stacked)
    has_groups = bool(train.groups or train.adapt or model.frozen)
    calls = [group.optimizer for group in train.groups if group.optimizer]
    calls += [train.optimizer] if override is None else []
    names = {call.name for call in calls}
    joins_shards = not JOINS_SHARDS.isdisjoint(names)
    is_opaque = override is not None or any(map(is_own_optimizer, names))
    if is_opaque and joins_shards:
        raise ValueError(
            f"`muon` cannot train beside an optimizer from Python{NOT_BUILT}: name "
            "built-in optimizers for all groups and in `train`"
        )
    # A user's optimizer is written for separate blocks, so it is applied to each row of
    # the stacked arrays by itself. The same is done when `adapt` trains LoRA adapters.
    # A `mask` too needs the model's names, which the stack of a `BlockMap` lacks.
    is_renamed = isinstance(path, BlockMap)
    is_by_blocks = num_stacked and (is_opaque or train.adapt or is_renamed)
    is_by_blocks = is_by_blocks and not joins_shards
    # A built-in optimizer takes any part of a model, and one block is quicker to trace.
    num_shown = num_stacked if is_opaque or is_renamed else 1

    def adapt(optimizer: Optimizer) -> Optimizer:
        if not is_lookahead(optimizer):
            return optimizer
        # The fast weights would miss the slow ones when the two are synchronized.
        if any(group.rate != 1 for group in train.groups):
            raise ValueError(
                "a group's `rate` cannot scale the updates of `optax.lookahead`: "
                "remove it, and give the group an optimizer of its own"
            )
        return adapt_lookahead(optimizer)

    def join(
        layout: ParamLayout | None, numbers: Numbers | None, tables: Roles
    ) -> Optimizer:
        find_role = make_role_finder({**model.roles, **tables})

        def build_call(call: Call, numbers: Numbers | None = None) -> Optimizer:
            built = build_optimizer_for(call, train.steps, find_role, layout, numbers)
            if built is None:
                raise ValueError(f"`{call.name}` must return an optax transformation")
            return adapt(built)

        rest = (
            build_call(train.optimizer, numbers)
            if override is None
            else adapt(override)
        )
        return groups.partition(rest, build_call)

    def build(
        layout: ParamLayout | None = None,
        numbers: Any = None,
        tables: Mapping[str, ArrayRole] = {},
    ) -> Optimizer:
        joined = join(layout, numbers, tables)
        joined = vmap_over_blocks(joined, num_shown, path) if is_by_blocks else joined
        return groups.apply_rates(joined, layout) if has_groups else joined

    def has_muon(group: Group) -> bool:
        return not group.frozen and (group.optimizer or train.optimizer).name == "muon"

    flags = jax.tree.leaves_with_path(
        groups.map(has_muon, params) if joins_shards else {}
    )
    of_muon = [format_path(keys) for keys, flag in flags if flag]
    note_unknown(model.roles, of_muon, "`muon` leaves to Adam")

    def describe(tables: Mapping[str, ArrayRole] = {}) -> str:
        roles = describe_roles(model._replace(roles={**model.roles, **tables}), of_muon)
        return f"{groups.describe()}\n\n{roles}".strip()

    if override is not None:
        check_transformation(override)
    optimizer = build()
    for call in calls if is_opaque or train.adapt is None else ():
        check_mask(
            call,
            unstack_blocks(params, num_stacked, path) if is_by_blocks else params,
            make_role_finder(model.roles),
        )
        if is_by_blocks and is_renamed:
            _check_alike(call, unstack_blocks(params, num_stacked, path), model)
    if is_opaque:
        check_user_optimizer(optimizer, params)
    mask_trained = functools.partial(groups.map, lambda group: not group.frozen)
    return optimizer, OptimizerTraits(
        opaque=join(None, None, {}) if is_opaque else None,
        for_shards=build if joins_shards or (num_stacked and train.groups) else None,
        rebuild=build if override is None else None,
        mask_trained=mask_trained if has_groups else None,
        describe=describe,
        is_elementwise=not is_opaque and NOT_ELEMENTWISE.keys().isdisjoint(names),
        needs_whole=not NOT_ELEMENTWISE.keys().isdisjoint(names - JOINS_SHARDS),
        for_settings=lambda x: make_optimizer(x, model, override, num_stacked)[0],
    )


def _check_alike(call: Call, params: Any, model: FunctionalModule) -> None:
    """Raises `ValueError` if an optimizer's `mask` tells the blocks apart."""
    if (mask := dict(call.arguments).get("mask")) is None:
        return
    path, select = (
        model.block_use.path,
        make_mask_fn(str(mask), make_role_finder(model.roles)),
    )
    flags = group_blocks(select(params), path, lambda x, *_: x)
    first, *rest = flags[path].values()
    if any(block != first for block in rest):
        raise ValueError(
            f'`pipeline` applies one update rule to all blocks, but `mask = "{mask}"` '
            f"of `{call.name}` matches only some: treat them alike, or use `zero`"
        )


def expose_optimizer(task: Task, scheme: Scheme, *, cuts_blocks: bool = False) -> Task:
    """Adapts a task's optimizer to the settings that need to look into it.

    There are three such settings. The optimizer `muon` updates most matrices by its own
    rule, but embeddings with Adam. If the strategy `rows` shards embedding tables over
    devices, `muon` must be told that these are embeddings. If the number of steps
    between exchanges adapts to the learning rate, the compiler needs the rate's
    schedule. In population-based training, all members run one compiled program but
    need their own hyperparameters, so these become part of the optimizer's state.

    Evaluations also look into an optimizer that keeps the model in its state, and the
    scheme's own optimizer leaves the model's buffers alone.
    """
    rate = find_rate_schedule(scheme)
    task = hold_buffers(task, scheme)
    traits = task.optimizer_traits
    for _, rows in iter_strategies(scheme, Rows):
        # A guess by their rank would have given the tables to Muon.
        if traits.for_shards and traits.rebuild:
            paths = select_tables(task.tables, rows)
            tables = {path: name_role(path, ("vocab", "embed"), 2) for path in paths}
            build = functools.partial(traits.rebuild, tables=tables)
            describe = functools.partial(traits.describe, tables)
            traits = traits._replace(for_shards=build, rebuild=build, describe=describe)
            task = task._replace(optimizer=build(), optimizer_traits=traits)
    if rate and traits.rebuild:
        schedule = build_schedule(rate, scheme.train.steps)
        task = task._replace(optimizer_traits=traits._replace(learning_rate=schedule))
    if has_population(scheme):
        task = vary_task(task, scheme.train.optimizer, (x.path for x in scheme.vary))
    return _expose_eval_params(task, scheme, cuts_blocks) if traits.opaque else task


def _expose_eval_params(task: Task, scheme: Scheme, is_cut: bool) -> Task:
    """Marks an optimizer that keeps the model apart, or notes why it is not read."""
    state = jax.eval_shape(task.optimizer.init, task.abstract_params())
    if not find_eval_sources(name_optimizer_arrays(state)):
        return task
    may_differ = any(axis.is_loose for axis in make_mesh_axes(scheme))
    is_offloaded = scheme.train.offload != "none"
    obstacles = {
        "`average`": scheme.train.average is not None,
        # These keep the optimizer's state in another layout or memory.
        "`parameter_server`": bool(list_optimizing_servers(scheme)),
        "`offload` or stages on their own hosts": is_cut or is_offloaded,
        "`rows`": any(iter_strategies(scheme, Rows)),
        # An evaluation would send what only a site's own data has shaped.
        "local steps on private data": may_differ
        and (
            has_private_files(scheme) or scheme.policy is not None or is_masked(scheme)
        ),
    }
    if obstacle := next((name for name, holds in obstacles.items() if holds), None):
        note_hazard("training_point", describe_unread_model(obstacle))
        return task
    traits = task.optimizer_traits._replace(has_eval_params=True)
    return task._replace(optimizer_traits=traits)


def describe_unread_model(obstacle: str) -> str:
    """Says that an optimizer's weights for evaluation go unused."""
    return (
        "a schedule-free optimizer, `lookahead`, or one with `eval_params`, keeps the "
        f"model apart from the weights that it trains, but under {obstacle}, "
        "evaluations and the result use the latter, whose loss may be higher: choose "
        "an optimizer with a schedule, such as `adamw`"
    )


def make_rate_reader(scheme: Scheme, task: Task) -> Callable[[int], float] | None:
    """Returns a function from a zero-based step to the rate of `train.optimizer`.

    The result is None if the step does not decide the rate. That is so for an optimizer
    from Python, and for a population.
    """
    if task.optimizer_traits.rebuild is None or has_population(scheme):
        return None
    rate = dict(scheme.train.optimizer.arguments).get("learning_rate")
    if isinstance(rate, int | float):
        return lambda step: float(rate)
    if not isinstance(rate, Call):
        return None
    schedule = jax.jit(jax.vmap(build_schedule(rate, scheme.train.steps)))

    # A computation on a device waits for the steps in flight, so it is done rarely.
    @functools.lru_cache(maxsize=1)
    def read_block(start: int) -> np.ndarray:
        return np.asarray(schedule(np.arange(start, start + _RATE_BLOCK, dtype="i4")))

    return lambda step: float(read_block(step - step % _RATE_BLOCK)[step % _RATE_BLOCK])
