"""Builds the function that evaluates one batch, in the way that a step computes.

The function runs inside a `shard_map` over the whole mesh, where an accelerator's fused
kernels apply. Each device takes its examples in the microbatches of a training step.
ZeRO gathers the parameters block by block, the built-in layers compute on their shards,
and a pipeline passes activations from stage to stage. An evaluation thus costs the
forward pass of a step, and needs no more memory.

XLA's partitioner shards the few evaluations that `is_measured_by_device` excludes. They
too take one microbatch at a time, unless a metric belongs to a whole batch. It also
shards each stage of a user's model, as in a step.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec

from diamond.compiler.kernels.precision import cast_floats
from diamond.compiler.parallelism.bottleneck import pad_channels
from diamond.compiler.parallelism.ensemble import find_ensemble_axis, find_member_axis
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.model_axes import UNSHARDED, find_model_axes
from diamond.compiler.parallelism.pipeline import count_microbatches, make_stage_group
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    drop_blocks,
    find_first_block,
    has_equal_strides,
    lift_blocks,
    list_first_rows,
    lower_stack,
)
from diamond.compiler.parallelism.stages.ticks import run_and_select
from diamond.compiler.parallelism.zero_gather import ZeroGather
from diamond.compiler.plan import MeshAxis, find_strategy_axis
from diamond.compiler.step.accumulation import split_microbatches
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.ensembles import MeasureFn, make_measure
from diamond.compiler.step.model_variables import get_variables_init, join_trees
from diamond.compiler.step.offload.sections import Sections
from diamond.compiler.step.state import add_dims, drop_dims
from diamond.compiler.step.task import (
    Batch,
    Metrics,
    Params,
    Task,
    make_zeros,
    measure_shards,
    trace_init,
)
from diamond.compiler.step.xla_partition import keep_axes
from diamond.dsl.vocabulary import Pipeline

Tree = Any


def is_measured_by_device(context: StepContext) -> bool:
    """Returns whether each device can evaluate its own examples with its own shards."""
    plan, task, model = context.plan, context.task, context.model
    # Rows of a table may be on any device, and a value of a whole batch needs them all.
    if plan.tables or task.measures_batches:
        return False
    if context.partition and not model.pipeline:
        return False
    # Experts' capacity is that of a whole example, of which a device has some tokens.
    if model.groups.sequence and task.routed_loss:
        return False
    is_whole = not (model.groups != UNSHARDED or model.pipeline or model.gathers_blocks)
    return is_whole or task.measures_like_loss


def make_mesh_measure(context: StepContext, is_on_cpu: bool = False) -> MeasureFn:
    """Returns `(consolidated model, global batch) -> metrics of each example`."""
    plan = context.plan
    # One device that holds all shards of a replica has its whole arrays.
    is_joined = context.mesh.size == 1 and not context.model.pipeline
    is_whole = not plan.shard_axes or (
        is_joined and context.folding and not (context.padding.shapes or plan.tables)
    )
    is_plain = is_whole and _count_step_parts(context) == 1
    if is_on_cpu and is_plain and not context.task.measures_batches:
        # A CPU has no kernels to gain, and the partitioner has only examples to divide.
        # Programs of one task then share this function, and so its executable.
        return make_measure(plan.axes, context.task)
    if not is_measured_by_device(context):
        return partial(_measure_partitioned, context)

    def measure(model: Params, batch: Batch) -> Metrics:
        count = count_parts(context, batch)
        if context.partition:
            return _measure_partitioned_stages(context, count, model, batch)
        in_specs = find_model_specs(context), context.specs.for_evaluation(batch)
        body = partial(_measure_on_device, context, count)
        mapped = context.shard_map(body, in_specs, context.specs.eval_batch)
        metrics: Metrics = mapped(model, batch)
        return metrics

    return measure


def trace_model(task: Task) -> Params:
    """Returns the shapes of one model's parameters and variables, in one tree."""
    return join_trees(task.abstract_params(), trace_init(get_variables_init(task)))


def find_model_specs(context: StepContext) -> Params:
    """Returns how an evaluation shards the parameters and the model's variables."""
    stages = find_strategy_axis(context.plan.axes, Pipeline)
    params = context.specs.consolidated
    leading = context.specs.consolidated_variables

    def find_spec(path: Any, _: Any) -> PartitionSpec:
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        is_block = name.startswith(f"{context.task.block_use.path}/")
        is_staged = [stages.name] if stages and is_block else []
        return PartitionSpec(*leading, *is_staged)

    variables = trace_init(get_variables_init(context.task))
    return join_trees(params, jax.tree.map_with_path(find_spec, variables))


def _count_step_parts(context: StepContext) -> int:
    """Returns how many of a step's microbatches make up a device's examples."""
    plan = context.plan
    # The members of an ensemble divide a batch in training, but each evaluates it all.
    ensemble = find_ensemble_axis(plan.axes)
    num_members = ensemble.size if ensemble else 1
    return plan.accumulate * count_microbatches(plan.axes) * num_members


def count_parts(context: StepContext, batch: Batch) -> int:
    """Returns the fewest equal microbatches that are no larger than those of a step."""
    if context.task.measures_batches:
        return 1
    axes = jax.tree.leaves(tuple(context.specs.eval_batch))
    num_shards = math.prod(context.mesh_shape[name] for name in axes)
    num_rows = len(next(iter(batch.values()))) // num_shards
    counts = range(_count_step_parts(context), num_rows)
    return next((count for count in counts if num_rows % count == 0), num_rows)


def map_microbatches(function: Callable[..., Tree], count: int, *rows: Tree) -> Tree:
    """Applies `function` to `count` parts of `rows` in turn, and joins the results.

    A part has every `count`-th row. If the rows are sharded, each device thus has a
    share of each part.
    """
    if count == 1:
        return function(*rows)
    parts = jax.tree.map(
        lambda x: x.reshape(-1, count, *x.shape[1:]).swapaxes(0, 1), rows
    )
    results = jax.lax.map(lambda part: function(*part), parts)
    return jax.tree.map(lambda x: x.swapaxes(0, 1).reshape(-1, *x.shape[2:]), results)


def _measure_in_turn(
    measure: MeasureFn, count: int, model: Params, batch: Batch
) -> Metrics:
    def measure_part(part: Batch) -> Metrics:
        # The barrier makes the model depend on the microbatch. XLA would otherwise
        # gather and round all parameters before the loop, and keep them throughout.
        return measure(*jax.lax.optimization_barrier((model, part)))

    if count == 1:
        return measure(model, batch)
    metrics: Metrics = map_microbatches(measure_part, count, batch)
    return metrics


def _measure_partitioned(context: StepContext, model: Params, batch: Batch) -> Metrics:
    """Evaluates the model as if on one device, and says only how to divide a batch."""
    measure = make_measure(context.plan.axes, context.task)
    tokens = find_model_axes(context.plan.axes).sequence

    def measure_spread(model: Params, part: Batch) -> Metrics:
        specs = context.specs.for_evaluation(part)
        for name, x in part.items():
            if tokens and x.ndim > 1 and x.shape[1] % tokens.size == 0:
                specs[name] = PartitionSpec(specs[name][0], tokens.axis)
        # Unlike an argument's sharding, a constraint can divide any number of rows.
        shardings = context.make_shardings(specs)
        return measure(model, jax.lax.with_sharding_constraint(dict(part), shardings))

    model = context.padding.to_true(model)
    return _measure_in_turn(measure_spread, count_parts(context, batch), model, batch)


def _measure_partitioned_stages(
    context: StepContext, count: int, model: Params, batch: Batch
) -> Metrics:
    """Evaluates in a pipeline whose stages XLA's partitioner shards."""
    plan, partition, specs = context.plan, context.partition, find_model_specs(context)
    stages = find_strategy_axis(plan.axes, Pipeline)
    assert partition is not None
    assert stages is not None
    num_leading = 1 if find_member_axis(plan.axes) else 0

    def gather(model: Params) -> Params:
        return add_dims(_gather(context, drop_dims(model, num_leading))[0], num_leading)

    def measure(model: Params, batch: Batch) -> Metrics:
        model = drop_dims(model, num_leading)
        params = _select(model, context.specs.one_replica)
        model = join_trees(model, partition.resize(plan, params, is_padded=False))
        of_part, task = make_device_measure(context), context.task
        return _measure_in_stages(
            of_part, stages, task, count, model, batch, cond=run_and_select
        )

    if zero_axes := {axis.name for axis in partition.manual if axis.zero}:
        gathered = keep_axes(specs, frozenset(context.mesh.axis_names) - zero_axes)
        model, specs = context.shard_map(gather, (specs,), gathered)(model), gathered
    in_specs = specs, context.specs.for_evaluation(batch)
    run = partition.shard_map(
        measure, context.mesh, in_specs, context.specs.eval_batch, context.folding
    )
    metrics: Metrics = run(model, batch)
    return metrics


def make_device_measure(context: StepContext) -> MeasureFn:
    """Returns the metrics of a microbatch, given what ZeRO has gathered of a model."""
    measure = make_measure(context.plan.axes, context.task, is_by_device=True)

    def measure_with_groups(model: Params, batch: Batch) -> Metrics:
        with measure_shards(context.model.groups):
            return measure(model, batch)

    return measure_with_groups


def _measure_on_device(
    context: StepContext, count: int, model: Params, batch: Batch
) -> Metrics:
    """Returns the metrics of this device's examples. Must run inside `shard_map`."""
    axes, measure = context.plan.axes, make_device_measure(context)
    model = drop_dims(model, 1 if find_member_axis(axes) else 0)
    if stages := find_strategy_axis(axes, Pipeline):
        # A stage uses its parameters at every tick, so ZeRO gathers them once.
        model, _ = _gather(context, model)
        return _measure_in_stages(measure, stages, context.task, count, model, batch)

    def measure_gathered(shards: Params, part: Batch) -> Metrics:
        model, loop = _gather(context, shards)
        with configure_loop(loop):
            return measure(model, part)

    ordered = context.model.order_gathers(measure_gathered)
    return _measure_in_turn(ordered, count, model, batch)


def _select(tree: Tree, like: Tree) -> Tree:
    """Returns the part of a tree that has the structure of `like`."""
    is_branch = isinstance(like, dict)
    return {n: _select(tree[n], x) for n, x in like.items()} if is_branch else tree


def _gather(context: StepContext, model: Params) -> tuple[Params, LoopSettings]:
    """Gathers the parameters under ZeRO stage 3, or lets the blocks' loop do so."""
    replica, task = context.model, context.task
    if replica.zero is None or replica.zero.stage < 3:
        return model, LoopSettings()

    precision = "fp32" if task.measures_unrounded else replica.precision
    # No gradient competes for the memory, so the head is not gathered late.
    gather = ZeroGather(
        replica.zero,
        precision,
        replica.gathers_blocks,
        replica.tensors,
        (),
        task.block_use.path,
    )
    params, loop = gather(_select(model, context.specs.one_replica))
    if loop.make_feed is None:
        return join_trees(model, params), loop
    feed = loop.make_feed([])

    def make_feed(held: Any) -> Any:
        # The loss rounds the model's parameters, and a metric's outputs may not.
        dtype = jnp.result_type(*jax.tree.leaves(held))
        return feed._replace(load=lambda *row: cast_floats(feed.load(*row), dtype))

    return join_trees(model, params), loop._replace(make_feed=make_feed)


def _measure_in_stages(
    measure: MeasureFn,
    axis: MeshAxis,
    task: Task,
    count: int,
    model: Params,
    batch: Batch,
    cond: Callable[..., Tree] = jax.lax.cond,
) -> Metrics:
    """Passes `count` microbatches forward through the stages of a pipeline.

    Each stage does at tick t + 1 what the one before it did at tick t. The first takes
    as many microbatches as there are stages through its first chunk of blocks, then the
    same ones through its next chunk as they return from the last stage, and so on.
    `cond` makes every choice in which the stages differ.
    """
    assert isinstance(axis.strategy, Pipeline)
    group = make_stage_group(axis)
    num_stages, num_chunks = axis.size, axis.strategy.chunks
    model = lift_blocks(model, task.block_use.path)
    ends, parts = drop_blocks(model), split_microbatches(batch, count)
    chunk_blocks, width = task.stage_blocks, task.bottleneck_width
    num_rows = num_stages * len(jax.tree.leaves(model[BLOCKS])[0])
    # Chunks of unequal depth stay together, and are found by their first rows.
    num_slices = num_chunks if has_equal_strides(chunk_blocks, num_chunks) else 1
    first_rows = list_first_rows(chunk_blocks, num_chunks)
    chunks = jax.tree.map(
        lambda x: x.reshape(num_slices, -1, *x.shape[1:]), model[BLOCKS]
    )

    def measure_stack(layers: Params, part: Batch) -> Metrics:
        # The task takes a stack of all blocks, of which `Sections` calls only one.
        stack = jax.tree.map(
            lambda x: jnp.broadcast_to(x, (num_rows, *x.shape)), layers[BLOCKS]["0"]
        )
        return measure(
            lower_stack({**layers, BLOCKS: stack}, task.block_use.path), part
        )

    one_block = {BLOCKS: jax.tree.map(lambda x: x[0, 0], chunks)}
    sections = Sections(measure_stack, ends | one_block, 1)
    embed, head = (jax.jit(f, inline=True) for f in (sections.embed, sections.head))
    example = {name: x[0] for name, x in parts.items()}
    blank = make_zeros(jax.eval_shape(embed, ends, None, example))
    no_metrics = make_zeros(jax.eval_shape(head, ends, blank, example))

    def run_tick(x: Tree, tick: jax.Array) -> tuple[Tree, Metrics]:
        # An idle stage computes on the nearest microbatch, and its result is not read.
        turn, offset = jnp.divmod(jnp.maximum(tick - group.rank, 0), num_stages)
        wave, chunk = jnp.divmod(turn, num_chunks)
        index = jnp.minimum(wave * num_stages + offset, count - 1)
        part = {name: rows[index] for name, rows in parts.items()}
        is_first = (group.rank == 0) & (chunk == 0)
        is_last = (group.rank == num_stages - 1) & (chunk == num_chunks - 1)

        def find_position() -> jax.Array:
            position: jax.Array = chunk * num_stages + group.rank
            return position

        def run_block(x: Tree, row: jax.Array) -> tuple[Tree, None]:
            place: tuple[Any, Any] = chunk, row
            if num_slices < num_chunks:
                place = 0, jnp.array(first_rows)[find_position()] + row
            block = jax.tree.map(lambda stack: stack[place], chunks)
            block_index = find_first_block(chunk_blocks, find_position()) + row
            return sections.block(ends | {BLOCKS: block}, x, part, block_index), None

        def run_if_own(x: Tree, row: jax.Array) -> Any:
            counts = jnp.array(chunk_blocks)
            is_own = row < counts[find_position() if num_chunks > 1 else group.rank]
            return cond(is_own, run_block, lambda x, _: (x, None), x, row)

        x = cond(is_first, lambda: embed(ends, None, part), lambda: x)
        rows = jnp.arange(max(chunk_blocks))
        is_uneven = len(set(chunk_blocks)) > 1
        x, _ = jax.lax.scan(run_if_own if is_uneven else run_block, x, rows)
        metrics = cond(is_last, lambda: head(ends, x, part), lambda: no_metrics)
        # Without the barrier, XLA's GPU compiler (JAX 0.10.2) fails on a loop that ends
        # with the bitcast by which `shift` restores bf16.
        return jax.lax.optimization_barrier(_send(group, x, width)), metrics

    waves, offsets = np.divmod(np.arange(count), num_stages)
    last_ticks = (waves + 1) * num_chunks * num_stages + offsets - 1
    _, by_tick = jax.lax.scan(run_tick, blank, jnp.arange(last_ticks[-1] + 1))
    # The other stages have zeros, so the sum gives them the last stage's results.
    metrics: Metrics = jax.tree.map(
        lambda x: group.sum(x[last_ticks]).astype(x.dtype).reshape(-1, *x.shape[2:]),
        by_tick,
    )
    return metrics


def _send(group: DeviceGroup, x: list[jax.Array], width: int | None) -> Tree:
    """Sends a chunk's results to the next stage, less the padding of a bottleneck."""
    if width is None:
        return group.shift(x)
    # The activations have more dims than the routing statistics of a mixture.
    rank = max(leaf.ndim for leaf in x)
    sent = group.shift([a[..., :width] if a.ndim == rank else a for a in x])
    return [pad_channels(a, b.shape[-1]) for a, b in zip(sent, x, strict=True)]
