"""Adds FLOP and activation-memory estimates to a plan.

The plan (the compiler's intermediate representation) already lists communication and
state sizes. These two estimates are added only on request, for example by
`Program.explain`, because they are slow: lowering the gradient for the FLOP count alone
roughly doubles planning time. Both work on shapes and need no device mesh.
"""

import math
from dataclasses import astuple, replace
from typing import Any

import jax
from jax.extend import core
from jax.sharding import AbstractDevice

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import (
    dce_jaxpr,
    iter_inner_jaxprs,
    make_abstract_mesh,
    run_jaxpr,
)
from diamond.compiler.cost.machine import Machine
from diamond.compiler.exchange.redundancy.coded import repeat_shapes
from diamond.compiler.parallelism.features import INPUTS_KEY
from diamond.compiler.parallelism.rows import make_routes_shape
from diamond.compiler.parallelism.stages.idle_time import find_idle_shares
from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.plan import Plan, Work, iter_strategy_axes
from diamond.compiler.plan.plan import (
    DueExchanges,
    find_due_exchanges,
    list_step_variants,
)
from diamond.compiler.plan.scopes import count_turns
from diamond.compiler.program.estimation.abstract_step import AbstractStep
from diamond.compiler.program.estimation.count_work import count_part_flops, count_work
from diamond.compiler.program.placements import choose_executables
from diamond.compiler.step.accumulation import can_fill_tiles
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.privacy.private import make_secret_shapes
from diamond.compiler.step.task import BatchShapes, Task, resize_batch
from diamond.dsl.vocabulary import Pipeline
from diamond.dsl.vocabulary.hardware import ACCELERATORS, Device, find_accelerator


@pause_collector()
def add_flops(plan: Plan, task: Task, batch_shapes: BatchShapes) -> Plan:
    """Sets `plan.flops` to the cost of the loss and gradient of one batch shard.

    The count is XLA's cost analysis of the unsharded model before optimization, or None
    if the backend provides no analysis. A `scan` counts with all its iterations.

    Args:
        plan: Plan that determines how the batch is sharded.
        task: The model and loss to analyze.
        batch_shapes: Shapes and dtypes of a global batch.
    """
    num_token_shards = math.prod(axis.size for axis in plan.axes if axis.splits_tokens)
    # Gradient coding processes every example `plan.repeats` times.
    local_batch = resize_batch(batch_shapes, plan.num_batch_shards, plan.repeats)
    params = task.abstract_params()
    differentiate = jax.value_and_grad(task.loss, allow_int=True)
    traced = jax.jit(differentiate).trace(params, local_batch)
    cost = traced.lower().cost_analysis()
    if cost is None:
        return replace(plan, flops=None)
    jaxpr = traced.jaxpr
    jaxpr, _ = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))  # as lowering does
    flops = float(cost["flops"]) + _count_repeated_flops(jaxpr, {})
    # Attention spans the full sequence, so divide the result and not the input shape.
    return replace(plan, flops=flops / num_token_shards)


@pause_collector()
def add_work(
    plan: Plan,
    task: Task,
    batch_shapes: BatchShapes,
    *,
    is_on_cpu: bool = True,
    device: AbstractDevice | None = None,
) -> Plan:
    """Sets `plan.work` and `plan.idle_shares`, which the cost model reads.

    The exchanges are ignored. `is_on_cpu` says which code to count where a CPU runs
    other code than an accelerator. `device` is as for `trace_step`.
    """
    step = trace_step(plan, task, batch_shapes, _find_server_exchanges(plan), device)
    return _add_work(plan, step.jaxpr, is_on_cpu)


def add_work_on(
    machine: Machine, plan: Plan, task: Task, batch_shapes: BatchShapes
) -> Plan:
    """Like `add_work`, for the code that this machine's devices would run."""
    is_on_cpu, device = machine.platform == "cpu", describe_device(machine.name)
    return add_work(plan, task, batch_shapes, is_on_cpu=is_on_cpu, device=device)


@pause_collector()
def add_work_and_activations(
    plan: Plan,
    task: Task,
    batch_shapes: BatchShapes,
    *,
    is_on_cpu: bool = True,
    device: AbstractDevice | None = None,
) -> Plan:
    """Like `add_work` and `add_activation_memory`, from one step without exchanges."""
    step = trace_step(plan, task, batch_shapes, _find_server_exchanges(plan), device)
    plan = _add_work(plan, step.jaxpr, is_on_cpu)
    if plan.partitioned_axes:
        return plan
    return _add_temporaries(plan, step, is_on_cpu)


def describe_device(device: Device | None) -> AbstractDevice | None:
    """Returns the `device` to trace for, or None unless it is an accelerator."""
    known = str(device) in (*ACCELERATORS, "gpu") and find_accelerator(str(device))
    return AbstractDevice(known.device_kind, None, known.platform) if known else None


def _find_server_exchanges(plan: Plan) -> DueExchanges:
    """Returns what no step can omit: a server's exchange shards for the optimizer."""
    names = {each.name for each in plan.exchanges if plan.is_sharded_by_server(each)}
    return frozenset(x for x in find_due_exchanges(plan, 0) if x[0] in names)


def _add_work(plan: Plan, jaxpr: core.Jaxpr, is_on_cpu: bool) -> Plan:
    work = count_work(jaxpr, is_on_cpu=is_on_cpu)
    # XLA's partitioner divides the work only later, and is assumed to do so evenly.
    num_parts = math.prod(
        plan.axis(t.axis).size for t in plan.traffic if t.by_partitioner
    )
    shares = Work(*(count / num_parts for count in astuple(work)))
    plan = replace(plan, work=replace(shares, kernels=work.kernels))
    return _add_idle_shares(plan, jaxpr, is_on_cpu)


def _add_idle_shares(plan: Plan, jaxpr: core.Jaxpr, is_on_cpu: bool) -> Plan:
    """Sets `plan.idle_shares` from the FLOPs of a pipeline's passes, if it has any."""
    for axis, pipeline in iter_strategy_axes(plan.axes, Pipeline):
        if plan.partitioned_axes:
            # In lockstep no stage waits, and the work includes what it discards.
            return replace(plan, idle_shares=(0.0,) * axis.size)
        table = make_table(pipeline, axis.size)
        flops = count_part_flops(jaxpr, is_on_cpu=is_on_cpu)
        shares = find_idle_shares(table, flops, plan.stage_blocks)
        plan = replace(plan, idle_shares=shares)
    return plan


def trace_step(
    plan: Plan,
    task: Task,
    batch_shapes: BatchShapes,
    due: DueExchanges,
    device: AbstractDevice | None = None,
) -> AbstractStep:
    """Returns a step without dead code, with the kernels that `device` would get.

    By default, that is this machine's kind of device.
    """
    context = make_context(plan, task, make_abstract_mesh(plan.mesh_shape, device))
    return trace_step_in(context, batch_shapes, due)


def trace_step_in(
    context: StepContext, batch_shapes: BatchShapes, due: DueExchanges
) -> AbstractStep:
    """Like `trace_step`, for the mesh of a context."""
    plan = context.plan
    batch = dict(repeat_shapes(plan.axes, batch_shapes))
    batch |= make_routes_shape(plan, plan.axis_sizes) | make_secret_shapes(plan, batch)
    return choose_executables(plan).trace_abstract_step(context, due, batch)


def _count_repeated_flops(jaxpr: core.Jaxpr, cache: dict[core.Jaxpr, float]) -> float:
    """Returns the FLOPs that XLA's analysis omits by counting each loop body once.

    Args:
        jaxpr: A computation without dead code.
        cache: XLA's count for the bodies seen so far, which equal layers share.
    """
    total = 0.0
    for equation in jaxpr.eqns:
        name, bodies = equation.primitive.name, list(iter_inner_jaxprs(equation))
        if name == "shard_map":  # Its loops cannot be lowered without its mesh.
            continue
        inner = [_count_repeated_flops(body, cache) for body in bodies]
        if (turns := count_turns(equation)) != 1:
            total += float(turns - 1) * sum(map(_count_body_flops, bodies))
        if name != "scan":
            total += max(inner) if name == "cond" else sum(inner)
            continue
        [body], length = bodies, equation.params["length"]
        if body not in cache:
            cache[body] = _count_body_flops(body)
        # An unrolled loop has several copies of its body, and more for the remainder.
        unroll = equation.params["unroll"] or max(length, 1)
        num_copies = min(length, unroll + length % unroll)
        total += (length - num_copies) * cache[body] + length * inner[0]
    return total


def _count_body_flops(body: core.Jaxpr) -> float:
    shapes = [var.aval for var in (*body.constvars, *body.invars)]
    lowered = jax.jit(lambda *args: run_jaxpr(body, args)).lower(*shapes)
    cost: Any = lowered.cost_analysis()
    return float(cost.get("flops", 0))  # A body that only moves data has no entry.


@pause_collector()
def add_activation_memory(
    plan: Plan,
    task: Task,
    batch_shapes: BatchShapes,
    *,
    is_on_cpu: bool = True,
    device: AbstractDevice | None = None,
    counts_work: bool = False,
) -> Plan:
    """Appends the peak per-device bytes of temporaries to `plan.memory`.

    Activations that `remat = offload` stores on the host get a separate entry. If XLA's
    partitioner shards the model, the jaxpr does not show the local shapes and the plan
    is returned unchanged. The arguments are the same as for `add_flops`, and
    `is_on_cpu` says which of XLA's compilers to model. The traced step also gives a
    pipeline's `plan.idle_shares`, which saves `explain` a second trace.
    `device` is as for `trace_step`. With `counts_work`, it also sets `plan.work` if
    `add_work` would trace the very same step.
    """
    if plan.partitioned_axes:
        return plan
    # Take the step with the most exchanges as the worst case.
    due = max(list_step_variants(plan), key=len)
    # Several devices may be in several processes, which take no tiles. The estimate
    # assumes that, since it then errs on the high side. A changed task has to be traced
    # anew, so it stays as it is if its batch is too small for tiles anyway.
    if task.prefers_tiles and plan.num_devices > 1:
        num_tokens = plan.repeats * math.prod(batch_shapes[INPUTS_KEY].shape)
        if can_fill_tiles(num_tokens // plan.num_batch_shards):
            task, counts_work = task._replace(prefers_tiles=False), False
    step = trace_step(plan, task, batch_shapes, due, device)
    is_same = counts_work and due == _find_server_exchanges(plan)
    plan = (_add_work if is_same else _add_idle_shares)(plan, step.jaxpr, is_on_cpu)
    return _add_temporaries(plan, step, is_on_cpu)


def _add_temporaries(plan: Plan, step: AbstractStep, is_on_cpu: bool) -> Plan:
    items = step.estimate_temporaries(plan, is_on_cpu)
    return replace(plan, memory=(*plan.memory, *items))
