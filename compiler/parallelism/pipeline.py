"""Pipeline parallelism: each device is a stage that holds some of the blocks.

The batch is split into M microbatches that flow through S stages. A stage holds one or
more chunks of consecutive blocks, sends activations to the next stage, and sends
gradients to the previous one. Time advances in ticks, and a schedule
(`stages/schedules.py`) assigns each stage at most one operation per tick:

    F    compute y = chunk(x), keep x, and send y forward
    B    recompute the chunk from x, backpropagate the received dy, send dx backward,
         and accumulate the weight gradient
    W    `zero_bubble` only: compute the weight gradient, which B then omits

    gradient = (1/M) sum over microbatches of g_m

Only chunk inputs are stored until B: M of them with `gpipe`, and at most S with
`one_f_one_b`. Between B and W, `zero_bubble` also stores the inputs and output
gradients of linear layers for at most S microbatches.

The first stage runs the embedding, and the last stage runs the final norm, the head and
the loss. Because all devices execute one SPMD program, the parameters of these two
"ends" and the batch are replicated. The ends' gradients are zero on stages that do not
use them and are summed over the axis, so the two ends may share parameters.

An auxiliary loss, such as the balance loss of a mixture of experts, is a second output
of a chunk and is accumulated and differentiated at B. Batch statistics and dropout
masks are identical at F and B. Only B updates running averages, so each microbatch
counts once, and the stages sum their updates after the last tick.

A user-defined model must have the attributes `embed`, `blocks` (a list) and `head`. The
loss function is split at its single call to the model: the first stage runs the code
before the call, and the last stage the code after it. Compilation checks that the parts
reproduce the unsplit model.

Built-in models may also be sharded over other axes, since all devices of a stage run
the same operation at each tick. ZeRO stage 3 then gathers the parameters once per step,
in fp32.

Cost: a device sends one microbatch of activations to each neighbor at every tick,
needed or not, except that backward sends start with the first gradient and forward
sends stop after the last activation. That makes M + S - 1 sends each way with `gpipe`,
and up to twice as many with other schedules. The ends' gradients are all-reduced once
per step. With `interleaved`, the last stage also sends to the first.

Special cases: the result equals gradient accumulation (`accumulate`) on one device.

References: see `stages/schedules.py`. Like GPipe, we always recompute chunks, which is
optional in the other papers.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.parallelism.stages.slots import UNUSED, StageTick, assign_slots
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    PipelineParts,
    drop_blocks,
)
from diamond.compiler.parallelism.stages.stage import (
    Stage,
    StageCarry,
    StageVariables,
    write_slot,
)
from diamond.compiler.parallelism.stages.ticks import TickRange, split_ticks
from diamond.compiler.plan import MeshAxis, find_strategy_axis
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.dsl import vocabulary


def count_microbatches(axes: Sequence[MeshAxis]) -> int:
    """Returns the number of pipeline microbatches, or 1 without a pipeline."""
    axis = find_strategy_axis(axes, vocabulary.Pipeline)
    if axis is None:
        return 1
    assert isinstance(axis.strategy, vocabulary.Pipeline)
    return axis.strategy.microbatches


def pipeline_value_and_grad(
    axis: MeshAxis, parts: PipelineParts, grad_scale: float = 1.0
) -> Callable[[Any, Any, Any], tuple[Any, Any, Any]]:
    """Builds the pipelined equivalent of `jax.value_and_grad` for a model's loss.

    Args:
        axis: Mesh axis with the `pipeline` strategy.
        parts: The model's embedding, block and loss functions.
        grad_scale: Factor applied to the gradients but not to the returned loss.

    Returns:
        A function `(params, variables, batch) -> (metrics, gradients, variables)` to
        run inside `shard_map`. `params["blocks"]` holds only this stage's blocks.
        `variables` is the replicated non-parameter state of the full model, or None.
    """
    assert isinstance(axis.strategy, vocabulary.Pipeline)
    group = DeviceGroup(axis.name, axis.size, SCOPE + name_strategy_scope(axis))
    table = make_table(axis.strategy, axis.size)
    slots = assign_slots(table)

    def value_and_grad(params: Any, variables: Any, batch: Any) -> tuple[Any, Any, Any]:
        """Runs this device's stage through all ticks of the schedule."""
        dtypes = [leaf.dtype for leaf in jax.tree.leaves(variables)]
        # Random streams are not read back, but running averages would have to be.
        if table.splits_backward and any(dtype != jnp.uint32 for dtype in dtypes):
            raise ValueError(
                f"`schedule = zero_bubble` over `{axis.name}` cannot be combined "
                "with batch statistics: use `one_f_one_b`"
            )
        blocks = params[BLOCKS]
        ends = drop_blocks(params)
        microbatches = {
            name: array.reshape(table.num_microbatches, -1, *array.shape[1:])
            for name, array in batch.items()
        }
        local_vars = _select_local_variables(group, variables, blocks)
        stage = Stage(table, parts, grad_scale, ends, blocks, microbatches, local_vars)

        # Warmup, steady state and cooldown are separate scans, since the first and the
        # last communicate in one direction only.
        carry = stage.init_carry(slots)
        for ticks in split_ticks(slots):
            run_tick = functools.partial(_run_tick, group, stage, ticks)
            carry, _ = jax.lax.scan(run_tick, carry, ticks.rows)

        metrics, end_grads = group.sum((carry.sums.metrics, carry.sums.end_grads))
        if variables is not None:
            variables = _merge_variables(group, variables, local_vars, carry.variables)
        return metrics, {**end_grads, BLOCKS: carry.sums.block_grads}, variables

    return value_and_grad


def _run_tick(
    group: DeviceGroup, stage: Stage, ticks: TickRange, carry: StageCarry, row: Any
) -> tuple[StageCarry, None]:
    """Runs this stage's entry in a schedule row, then communicates the results."""
    rank = group.rank
    tick = StageTick(*(field[rank] for field in row))
    branches = stage.make_branches(ticks)
    carry, outbox = jax.lax.switch(tick.kind_index, branches, carry, tick)

    def transfer(x: jax.Array, offset: int, buffer: jax.Array, slot: int) -> Any:
        """Sends `x` to stage `rank + offset`, and stores any arrival in `slot`."""
        # With interleaved chunks, the last stage feeds the first.
        received = group.shift(x, offset, wrap=stage.table.num_chunks > 1)
        return jax.lax.cond(
            slot == UNUSED, lambda: buffer, lambda: write_slot(buffer, received, slot)
        )

    # The permutes must be outside the switch: a permute waits for the devices of all
    # stages, and these take different branches.
    inputs, gradients = carry.inputs, carry.gradients
    if ticks.sends_forward:
        inputs = transfer(outbox.activation, 1, inputs, tick.recv_input_slot)
    if ticks.sends_backward:
        gradients = transfer(outbox.gradient, -1, gradients, tick.recv_gradient_slot)
    return carry._replace(inputs=inputs, gradients=gradients), None


def _select_local_variables(
    group: DeviceGroup, variables: Any, block_params: Any
) -> StageVariables:
    """Extracts the variables of both ends and of this stage's blocks."""
    if variables is None:
        return StageVariables(None, None)
    num_blocks = len(jax.tree.leaves(block_params)[0])
    start = group.rank * num_blocks
    blocks = jax.tree.map(
        lambda leaf: jax.lax.dynamic_slice_in_dim(leaf, start, num_blocks),
        variables.get(BLOCKS, {}),
    )
    return StageVariables(drop_blocks(variables), blocks)


def _merge_variables(
    group: DeviceGroup, variables: Any, before: StageVariables, after: StageVariables
) -> Any:
    """Adds every stage's update, `after - before`, to the replicated `variables`."""

    def add_updates(full: jax.Array, old: jax.Array, new: jax.Array) -> Any:
        if not jnp.issubdtype(full.dtype, jnp.floating):
            return full  # RNG keys and counters do not change within a step.
        delta = new - old
        if delta.shape != full.shape:
            # Zero-pad this stage's blocks to the full stack, so the sum assembles it.
            start = group.rank * len(delta)
            zeros = jnp.zeros_like(full)
            delta = jax.lax.dynamic_update_slice_in_dim(zeros, delta, start, 0)
        return full + group.sum(delta)

    def to_dict(stage_vars: StageVariables) -> Any:
        if BLOCKS not in variables:
            return stage_vars.ends
        return {**stage_vars.ends, BLOCKS: stage_vars.blocks}

    return jax.tree.map(add_updates, variables, to_dict(before), to_dict(after))
