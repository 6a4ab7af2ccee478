"""Pipeline parallelism: each device is a stage that holds some of the blocks.

The batch is split into M microbatches that flow through S stages. A stage holds one or
more chunks of consecutive blocks, sends activations to the next stage, and sends
gradients to the previous one. Time advances in ticks. In each tick, a schedule gives a
stage at most one pass of each of these kinds:

    F    compute y = chunk(x), keep x, and send y forward
    B    recompute the chunk from x, backpropagate the received dy, send dx backward,
         and accumulate the weight gradient
    W    `zero_bubble` only: compute the weight gradient, which B then omits

    gradient = (1/M) sum over microbatches of g_m

The model's last chunk has no F, since its B computes y anyway. A tick lasts as long as
the work of its busiest stage.

Only chunk inputs are stored until B. The *bubble* is the share of the time in which a
stage waits. With v chunks per stage, and stages that are equally expensive, the
schedules compare as follows:

    schedule       stored inputs    bubble
    gpipe          M                (S-1)/(M+S-1)
    one_f_one_b    2S-3 at most     the same
    interleaved    below 2vS        (S-1)/(vM+S-1)
    zero_bubble    2S-3 at most     about a quarter less than `one_f_one_b`

Between B and W, `zero_bubble` also stores the inputs and output gradients of linear
layers for at most S microbatches.

Real stages are not equally expensive, because the last one has the head in place of an
F. `diamondc explain` therefore weighs each tick by its FLOPs, and states the bubble of
every stage.

Stages may differ in their numbers of blocks. By default, the cut is as even as it can
be, so 30 blocks in four stages are 8, 8, 7 and 7. With `blocks`, a last stage with a
large head can be given fewer. A stage computes only its own blocks, but it has memory
for as many as the deepest stage, and replicas also exchange that padding.

The first stage runs the embedding, and the last stage runs the final norm, the head and
the loss. Because all devices execute one SPMD program, the parameters of these two
"ends" and the batch are replicated. The two ends may share parameters.

A user-defined model is cut between its repeated layers, whatever their names. The first
stage runs the code of the model and the loss before them, and the last stage the code
after them. Its stages may differ only if `blocks` lists them.

A model may also be sharded over other axes, since all devices of a stage run the same
passes at each tick. ZeRO stage 3 then gathers the parameters once per step, in fp32.

Under `tensor`, `sequence` or `expert`, XLA's partitioner shards the stages of a
user-defined model. Every stage then computes whatever any stage needs in a tick,
including both ends, so a shorter last stage saves no time.

Cost: a device sends vM + S - 2 microbatches of activations forward, and vM + S - 1 of
gradients backward. The ends' gradients are all-reduced once per step. With
`interleaved`, the last stage and the first also send to each other.

With `compression`, a codec C replaces both y and dx on their way between two stages:

    next chunk's input = C(y)        this chunk's dy = C(the next chunk's dx)

The backward pass thus treats the rounding of y as the identity. A message is what one
device has of one microbatch, and each entry of its last dim is a channel of a token.

    rotated(bits)    2 to 8 bits for a value, which may differ by cut and direction;
                     its own page has the equations
    int8(block)      as between replicas, but no block spans two tokens
    cast(to)         as between replicas, but for types other than bf16 each token is
                     first scaled by a power of two, which takes one more byte

No codec has error feedback here, since each message is about other tokens. Held-out
batches do not take the codec. Their loss is thus that of the model which `export`
writes, and does not depend on how they are batched.

With `diamondc launch --engine actors`, each stage is a program of its own instead. The
arithmetic is the same, but there are no ticks, and only the stages that read an end
hold it.

Special cases: without `compression`, the result equals gradient accumulation
(`accumulate`) on one device.

References: Huang et al., "GPipe: efficient training of giant neural networks using
pipeline parallelism", arXiv 1811.06965, 2018. `stages/schedules.py` cites the other
schedules. Like GPipe, we always recompute chunks, which is optional in the other
papers.

Implementation: The stages exchange their results at the end of a tick. Under
`one_f_one_b`, a tick therefore holds both an F and a B, and a stage does not sit out a
neighbor's long B after a short F of its own.

Under `zero_bubble`, only as many blocks of a stage as the shallowest one has leave
their weight gradients to W.

Under `interleaved`, each stage divides its blocks among its chunks as evenly as it can,
so 7 blocks in two chunks are 4 and 3. A chunk that gets no block passes its input on.

The ends' gradients are zero on stages that do not use them and are summed over the
axis.

An auxiliary loss, such as the balance loss of a mixture of experts, is a second output
of a chunk and is accumulated and differentiated at B. Batch statistics and dropout
masks are identical at F and B. Only B updates running averages, so each microbatch
counts once, and the stages sum their updates after the last tick.

For a user-defined model under `sequence` and `expert`, a device sends only its share of
the activations that `explain` counts. If ZeRO shares that axis, XLA also decides how
often the parameters are gathered.

Where XLA's partitioner shards the stages, some of its collectives wait for the devices
of all stages, so each stage computes whatever any stage needs in a tick, and discards
what is not its own. A tick of `one_f_one_b` then costs an F, a B and both ends, with as
many blocks as the deepest stage has.

A codec rounds a multiple of an array differently, so the scale of dx matters. It is
already divided by M, and by the sizes of the axes with `sequence`, `expert` or an
uncompressed `zero`. The means over `accumulate` and over all other axes come later.
"""

import functools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.backend.labels import label
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.stages.messages import (
    StageCodec,
    decode_message,
    encode_message,
)
from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.parallelism.stages.slots import assign_slots
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    PipelineParts,
    drop_blocks,
    lift_blocks,
    lower_stack,
)
from diamond.compiler.parallelism.stages.stage import (
    Outbox,
    Stage,
    StageCarry,
    StageVariables,
    write_slot,
)
from diamond.compiler.parallelism.stages.ticks import Instructions, split_ticks
from diamond.compiler.plan import MeshAxis, iter_strategy_axes
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.queries.stages import has_token_bits, select_cut


def count_microbatches(axes: Sequence[MeshAxis]) -> int:
    """Returns the number of pipeline microbatches, or 1 without a pipeline."""
    pipelines = iter_strategy_axes(axes, vocabulary.Pipeline)
    return next((pipeline.microbatches for _, pipeline in pipelines), 1)


def make_stage_group(axis: MeshAxis) -> DeviceGroup:
    """Returns the devices along the axis of a pipeline, one for each stage."""
    return DeviceGroup(axis.name, axis.size, SCOPE + name_strategy_scope(axis))


def pipeline_value_and_grad(
    axis: MeshAxis,
    chunk_blocks: tuple[int, ...],
    parts: PipelineParts,
    grad_scale: float = 1.0,
    *,
    is_partitioned: bool = False,
) -> Callable[[Any, Any, Any], tuple[Any, Any, Any]]:
    """Builds the pipelined equivalent of `jax.value_and_grad` for a model's loss.

    Args:
        axis: Mesh axis with the `pipeline` strategy.
        chunk_blocks: The number of blocks of each chunk, in the order of the model.
        parts: The model's embedding, block and loss functions.
        grad_scale: Factor applied to the gradients but not to the returned loss.
        is_partitioned: Whether XLA's partitioner shards the stages. They then run in
            lockstep, and the caller must sum the ends' gradients over the stages.

    Returns:
        A function `(params, variables, batch) -> (metrics, gradients, variables)` to
        run inside `shard_map`. `params["blocks"]` holds only this stage's blocks.
        `variables` is the replicated non-parameter state of the full model, or None.
    """
    assert isinstance(axis.strategy, vocabulary.Pipeline)
    group = make_stage_group(axis)
    table = make_table(axis.strategy, axis.size)
    slots = assign_slots(table)
    compression = axis.strategy.compression
    codec = None if isinstance(compression, vocabulary.NoCompression) else compression

    def value_and_grad(params: Any, variables: Any, batch: Any) -> tuple[Any, Any, Any]:
        """Runs this device's stage through all ticks of the schedule."""
        dtypes = [leaf.dtype for leaf in jax.tree.leaves(variables)]
        # Random streams are not read back, but running averages would have to be.
        if table.splits_backward and any(dtype != jnp.uint32 for dtype in dtypes):
            raise ValueError(
                f"`schedule = zero_bubble` over `{axis.name}` cannot be combined "
                "with batch statistics: use `one_f_one_b`"
            )
        params, variables = (lift_blocks(x, parts.path) for x in (params, variables))
        blocks = params[BLOCKS]
        ends = drop_blocks(params)
        microbatches = {
            name: array.reshape(table.num_microbatches, -1, *array.shape[1:])
            for name, array in batch.items()
        }
        local_vars = _select_local_variables(group, variables, blocks)
        stage = Stage(
            table,
            chunk_blocks,
            parts,
            grad_scale,
            ends,
            blocks,
            microbatches,
            local_vars,
            is_lockstep=is_partitioned,
        )

        # Warmup, steady state and cooldown are separate scans, since the first and the
        # last communicate in one direction only.
        carry = stage.init_carry(slots)
        for ticks in split_ticks(slots):
            run_tick = functools.partial(_run_tick, group, codec, stage, ticks)
            with label("loop", "tick"):
                carry, _ = jax.lax.scan(run_tick, carry, ticks)

        with label("holds", "loss"):
            metrics, end_grads = group.sum(carry.sums.metrics), carry.sums.end_grads
        if not is_partitioned:
            with label("holds", "grads"):
                end_grads = group.sum(end_grads)
        if variables is not None:
            variables = _merge_variables(group, variables, local_vars, carry.variables)
        gradients = {**end_grads, BLOCKS: carry.sums.block_grads}
        return metrics, *(lower_stack(x, parts.path) for x in (gradients, variables))

    return value_and_grad


def _run_tick(
    group: DeviceGroup,
    codec: StageCodec | None,
    stage: Stage,
    ticks: Instructions,
    carry: StageCarry,
    row: Any,
) -> tuple[StageCarry, None]:
    """Runs this stage's entry in a schedule row, then communicates the results."""
    rank = group.rank
    tick = jax.tree.map(lambda field: field[rank], row)
    carry, outbox = stage.run_tick(ticks, carry, row, tick)
    if "residuals" in outbox:
        pairs = zip(carry.residuals, outbox["residuals"], strict=True)
        slot = tick["B"].residual_slot
        carry = carry._replace(residuals=[write_slot(*pair, slot) for pair in pairs])
    # With interleaved chunks, the last stage feeds the first.
    wrap = stage.table.num_chunks > 1
    return _send_to_neighbors(group, codec, carry, outbox, tick, wrap=wrap), None


def _send_to_neighbors(
    group: DeviceGroup,
    codec: StageCodec | None,
    carry: StageCarry,
    outbox: Outbox,
    tick: Instructions,
    *,
    wrap: bool,
) -> StageCarry:
    """Sends activations forward and gradients backward, and stores what arrives.

    Nothing else crosses the boundary between two stages during the ticks. The permutes
    must be outside the passes' conditionals, because a permute waits for the devices of
    all stages, and these take different branches.
    """

    def send(x: jax.Array, offset: int, activations: jax.Array | None = None) -> Any:
        if codec is None:
            return group.shift(x, offset, wrap=wrap)
        is_gradient = offset < 0
        received = None
        # Messages of different sizes need a permute each.
        routes = _route_cuts(codec, group.size, is_gradient=is_gradient, wrap=wrap)
        for own, pairs in routes.items():
            with label("does", "encode"):
                message = encode_message(
                    own, x, is_gradient=is_gradient, activations=activations
                )
            message = group.permute(message, pairs)
            with label("does", "decode"):
                decoded = decode_message(own, message, x, is_gradient=is_gradient)
            if received is None:
                received = decoded
            else:
                targets = jnp.array([target for _, target in pairs], jnp.int32)
                received = jnp.where(jnp.any(targets == group.rank), decoded, received)
        return received

    inputs, gradients = carry.inputs, carry.gradients
    if "activation" in outbox:
        received = send(outbox["activation"], 1)
        inputs = write_slot(inputs, received, tick["F"].receive_slot)
    if "gradient" in outbox:
        # What has just arrived may have taken this slot in `inputs`.
        x = carry.inputs[tick["B"].input_slot] if has_token_bits(codec) else None
        with label("holds", "dx"):
            received = send(outbox["gradient"], -1, activations=x)
        gradients = write_slot(gradients, received, tick["B"].receive_slot)
    return carry._replace(inputs=inputs, gradients=gradients)


def _route_cuts(
    codec: StageCodec, num_stages: int, *, is_gradient: bool, wrap: bool
) -> dict[StageCodec, list[tuple[int, int]]]:
    """Returns the distinct codecs of one direction, with their pairs of ranks."""
    routes: dict[StageCodec, list[tuple[int, int]]] = {}
    for cut in range(num_stages if wrap else num_stages - 1):
        own = select_cut(codec, cut)
        if isinstance(own, vocabulary.Rotated) and own.gradient_bits:
            # Cuts share a permute if they differ only in the other direction.
            backward = vocabulary.Rotated(gradient_bits=own.gradient_bits)
            own = backward if is_gradient else replace(own, gradient_bits=None)
        after = (cut + 1) % num_stages
        routes.setdefault(own, []).append((after, cut) if is_gradient else (cut, after))
    return routes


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
        with label("holds", "variables"):
            return full + group.sum(delta)

    def to_dict(stage_vars: StageVariables) -> Any:
        if BLOCKS not in variables:
            return stage_vars.ends
        return {**stage_vars.ends, BLOCKS: stage_vars.blocks}

    return jax.tree.map(add_updates, variables, to_dict(before), to_dict(after))
