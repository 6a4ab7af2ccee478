"""Pipeline parallelism: each device is a stage that holds some of the blocks.

Each stage works on one microbatch at a time. Activations are sent to the next stage,
and gradients to the previous one. A table (`stages/schedules.py`) says what each stage
does at each tick:

    F    y = chunk(x); x is kept, y is sent on B    the chunk is computed again from x,
    and differentiated with the gradient by y that
         has arrived; the gradient by x is sent back, that by the weights is added up
    W    with `zero_bubble` B stops at the gradient by x, and W does the rest

    gradient = sum over microbatches of g_m (1/M), as of the whole share at once

Only the inputs of chunks are kept until B: those of M microbatches with `gpipe`, of at
most S with `one_f_one_b` over S stages. With `zero_bubble` the arrays that W needs are
kept from B on: inputs of linear maps and gradients by their outputs, of at most S
microbatches.

The first stage has the embedding, and the last one the final norm, the head and the
loss. But all devices run one program, so each keeps a copy of these parameters and of
the batch. Their gradients are zero where a stage does not use them, and are summed over
the axis.

What blocks add to the loss, as mixtures of experts do, is a second output of a chunk.
The stage accumulates it at B, and differentiates both outputs together.

If layers use batch statistics or random numbers, a chunk computes the same ones at F
and at B. Only B keeps the running averages, so that each microbatch counts once. After
the last tick, the stages sum their changes.

A user's model is split by the names of its parts: `embed`, a list `blocks`, and `head`.
Its loss is split at its one call of the model: the first stage runs the code before it,
and the last one the code after it. Both ends may share parameters, since every device
has them. When the model is compiled, the parts are checked against the model's own
call.

The built-in models may be sharded over other axes too: all devices of a stage do the
same work at a tick, so that they can communicate in it. Stage 3 of `zero` gathers the
parameters once per step, in fp32, and not at each tick.

Cost: with V values of activations in a microbatch, a device sends V to each neighbour
at every tick, needed or not. Only the ticks before the first gradient send nothing
back, and those after the last activation nothing forward: M + S - 1 times each way with
`gpipe`, up to twice as often with the others. Once per step it sums the gradients of
both ends. With `interleaved`, the last stage also sends to the first.

Special cases: the result equals that of `accumulate` on one device.

References: as in the files of the schedules. We always recompute chunks, as GPipe does;
in the other papers this is optional.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.precision import move_as_bits
from diamond.compiler.parallelism.stages.schedules import make_axis_table
from diamond.compiler.parallelism.stages.slots import UNUSED, StageTick, assign_slots
from diamond.compiler.parallelism.stages.split_backward import split_backward
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, PipelineParts
from diamond.compiler.parallelism.stages.stage import (
    Carry,
    Stage,
    Variables,
    write_slot,
)
from diamond.compiler.parallelism.stages.table import ScheduleTable
from diamond.compiler.parallelism.stages.ticks import TickRange, split_ticks
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import SCOPE, strategy_scope

T = TypeVar("T")
Step = Callable[[Any, Any, Any], tuple[jax.Array, Any, Any]]


class Pipeline(NamedTuple):
    """The stages along one axis, inside `shard_map`.

    Attributes:
        axis: Name of the axis.
        table: The schedule.
        scope: Name that its collectives carry in compiled programs.
    """

    axis: str
    table: ScheduleTable
    scope: str

    def send(self, x: jax.Array, by: int) -> jax.Array:
        """Sends to the stage `by` positions on, around the ring with several chunks."""
        stages = self.table.stages
        pairs = [(stage, stage + by) for stage in range(stages)]
        if self.table.chunks == 1:
            pairs = [(a, b) for a, b in pairs if 0 <= b < stages]
        pairs = [(a, b % stages) for a, b in pairs]
        with jax.named_scope(self.scope):
            return move_as_bits(lambda x: jax.lax.ppermute(x, self.axis, pairs), x)

    def sum_stages(self, tree: T) -> T:
        """Sums over all stages."""
        with jax.named_scope(self.scope):
            summed: T = jax.tree.map(lambda x: jax.lax.psum(x, self.axis), tree)
            return summed

    def take_own_variables(self, variables: Any, blocks: Any) -> Variables:
        """Returns the variables of both ends and of this stage's blocks.

        Args:
            variables: Those of the whole model, equal on all devices, or None.
            blocks: Parameters of this stage's blocks.
        """
        if variables is None:
            return Variables(None, None)
        num_blocks = len(jax.tree.leaves(blocks)[0])
        first = jax.lax.axis_index(self.axis) * num_blocks
        own_blocks = jax.tree.map(
            lambda leaf: jax.lax.dynamic_slice_in_dim(leaf, first, num_blocks),
            variables.get(BLOCKS, {}),
        )
        ends = {name: part for name, part in variables.items() if name != BLOCKS}
        return Variables(ends, own_blocks)

    def join_variables(
        self, variables: Any, before: Variables, after: Variables
    ) -> Any:
        """Returns the variables of the whole model, with the changes of all stages."""
        if variables is None:
            return None

        def add_changes(whole: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
            if not jnp.issubdtype(whole.dtype, jnp.floating):
                return whole  # keys of random streams, which no stage changes
            change = new - old
            if change.shape != whole.shape:
                first = jax.lax.axis_index(self.axis) * len(change)
                change = jax.lax.dynamic_update_slice_in_dim(
                    jnp.zeros_like(whole), change, first, 0
                )
            return whole + self.sum_stages(change)

        old, new = (
            each.ends | ({BLOCKS: each.blocks} if BLOCKS in variables else {})
            for each in (before, after)
        )
        return jax.tree.map(add_changes, variables, old, new)


def pipeline_value_and_grad(
    axis: MeshAxis, stack: PipelineParts, share: float = 1.0
) -> Step:
    """Returns a function (parameters, variables, batch) -> (loss, gradient, variables).

    The loss is a mean, and the gradient is multiplied by `share`.

    Args:
        axis: The stages.
        stack: The model in parts.
        share: Factor of all gradients.
    """
    pipeline = Pipeline(axis.name, make_axis_table(axis), SCOPE + strategy_scope(axis))
    table, rows = pipeline.table, assign_slots(pipeline.table)

    def step(params: Any, variables: Any, batch: Any) -> tuple[jax.Array, Any, Any]:
        if variables is not None and table.is_split:
            raise ValueError(
                f"`schedule = zero_bubble` over `{pipeline.axis}` cannot be combined "
                "with dropout or batch statistics: use `one_f_one_b`"
            )
        blocks = params[BLOCKS]
        ends = {name: part for name, part in params.items() if name != BLOCKS}
        microbatches = {
            name: array.reshape(table.microbatches, -1, *array.shape[1:])
            for name, array in batch.items()
        }
        own = pipeline.take_own_variables(variables, blocks)
        stage = Stage(table, stack, share, ends, blocks, microbatches, own)
        if table.is_split:
            split = split_backward(
                stage.apply_stateless_chunk, blocks, stage.activation_shape()
            )
            stage = stage._replace(split_backward=split)
        carry = stage.init_carry(rows)
        for ticks in split_ticks(rows):
            carry, _ = jax.lax.scan(_tick(pipeline, stage, ticks), carry, ticks.rows)
        loss, ends = pipeline.sum_stages((carry.sums.loss, carry.sums.ends))
        variables = pipeline.join_variables(variables, own, carry.variables)
        return loss, {**ends, BLOCKS: carry.sums.blocks}, variables

    return step


def _tick(
    pipeline: Pipeline, stage: Stage, span: TickRange
) -> Callable[[Carry, StageTick], tuple[Carry, None]]:
    """Returns the function of one tick: a stage's work, and then all messages."""
    branches = stage.make_branches(span)

    def run(carry: Carry, rows: Any) -> tuple[Carry, None]:
        own_stage = jax.lax.axis_index(pipeline.axis)
        row = StageTick(*(field[own_stage] for field in rows))
        carry, sent = jax.lax.switch(row.kind, branches, carry, row)
        # Messages are outside the branches, since a permute of XLA waits for the
        # devices of all stages, which take different branches.
        inputs, gradients = carry.buffers.inputs, carry.buffers.gradients
        if span.forward:
            arrived = pipeline.send(sent.forward, 1)
            inputs = _write_arrival(inputs, arrived, row.arriving_input)
        if span.backward:
            arrived = pipeline.send(sent.backward, -1)
            gradients = _write_arrival(gradients, arrived, row.arriving_gradient)
        buffers = carry.buffers._replace(inputs=inputs, gradients=gradients)
        return carry._replace(buffers=buffers), None

    return run


def _write_arrival(buffer: jax.Array, x: jax.Array, slot: Any) -> jax.Array:
    """Writes a received array to its slot, if this stage uses it."""
    return jax.lax.cond(  # type: ignore[no-any-return]
        slot == UNUSED, lambda: buffer, lambda: write_slot(buffer, x, slot)
    )
