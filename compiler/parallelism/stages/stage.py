"""The computation of one pipeline stage at one tick of the schedule.

A stage holds one or more chunks of consecutive blocks. Within a tick it may run a chunk
forward (F), run one backward (B), and compute deferred weight gradients (W).
`Stage.run_tick` runs those that the schedule gives it, and `pipeline.py` scans over the
ticks and sends the results between stages.

The "ends" are the layers outside the blocks: the embedding, which runs with the model's
first chunk, and the head and loss, which run with the last. The parameters of any
bottlenecks are also kept with the ends, but every chunk uses and differentiates them.
"""

import functools
from collections.abc import Collection
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.quantized_matmul.packing import zero_packed
from diamond.compiler.parallelism.bottleneck import pad_channels
from diamond.compiler.parallelism.stages.slots import UNUSED, Instruction, SlottedTable
from diamond.compiler.parallelism.stages.split_backward import (
    SplitBackward,
    split_backward,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BlockOutput,
    BlockPlace,
    PipelineParts,
    find_first_block,
    has_equal_strides,
    list_first_rows,
)
from diamond.compiler.parallelism.stages.table import KINDS, Kind, ScheduleTable
from diamond.compiler.parallelism.stages.ticks import (
    EMBED,
    EMBED_BACKWARD,
    HEAD,
    Branches,
    Instructions,
    run_and_select,
)
from diamond.compiler.plan.scopes import name_stages_scope


class StageSums(NamedTuple):
    """The metrics and parameter gradients accumulated over microbatches."""

    metrics: dict[str, Any]
    end_grads: Any
    block_grads: Any


class StageVariables(NamedTuple):
    """Non-parameter state such as batch statistics. Both are None if stateless."""

    ends: Any
    blocks: Any


class ChunkParams(NamedTuple):
    """A chunk's stacked blocks, and the layers of the ends that it reads."""

    blocks: Any
    ends: dict[str, Any]


class StageCarry(NamedTuple):
    """The carry of the scan over ticks. Each buffer has the shape `[slots, ...]`.

    Attributes:
        sums: The metrics and gradients so far.
        inputs: Buffer of chunk inputs received from the previous stage.
        gradients: Buffer of output cotangents received from the next stage.
        residuals: Buffers that B fills for W. Empty unless the backward pass is split.
        variables: The current non-parameter state.
    """

    sums: StageSums
    inputs: jax.Array
    gradients: jax.Array
    residuals: list[jax.Array]
    variables: StageVariables


# What a stage's passes have produced in a tick. F yields an "activation" for the next
# stage, and B a "gradient" for the previous stage and a list of "residuals" for W.
Outbox = dict[str, Any]
PassResult = tuple[StageCarry, Outbox]


@dataclass(frozen=True)
class Stage:
    """One device's inputs to a pipelined step, and the operations on them.

    Attributes:
        table: The pipeline schedule.
        chunk_blocks: The number of blocks of each chunk, in the order of the model.
        parts: The model's embedding, block and loss functions.
        grad_scale: Factor applied to all gradients.
        end_params: Parameters outside the blocks, replicated on all stages.
        block_params: This stage's block parameters, stacked on a leading dim.
        microbatches: Batch arrays, reshaped to `[microbatches, examples, ...]`.
        variables: Non-parameter state at the start of the step.
        is_lockstep: Whether all stages must take the same branches, as in `ticks.py`.
    """

    table: ScheduleTable
    chunk_blocks: tuple[int, ...]
    parts: PipelineParts
    grad_scale: float
    end_params: Any
    block_params: Any
    microbatches: dict[str, jax.Array]
    variables: StageVariables
    is_lockstep: bool = False

    def init_carry(self, slots: SlottedTable) -> StageCarry:
        """Returns zero sums, and zero buffers with the sizes that `slots` requires."""
        x, sent = self._activation_shape, self._message_shape
        residuals = self._residual_shapes
        grads = jax.tree.map(jnp.zeros_like, (self.end_params, self.block_params))
        metrics, _ = jax.eval_shape(
            self.parts.head_loss,
            self.end_params,
            self.variables.ends,
            x,
            self._read_microbatch(0),
        )
        return StageCarry(
            StageSums(jax.tree.map(jnp.zeros_like, metrics), *grads),
            jnp.zeros((slots.num_inputs, *sent.shape), sent.dtype),
            jnp.zeros((slots.num_gradients, *sent.shape), sent.dtype),
            [jnp.zeros((slots.num_residuals, *r.shape), r.dtype) for r in residuals],
            self.variables,
        )

    def run_tick(
        self,
        ticks: Instructions,
        carry: StageCarry,
        row: Instructions,
        tick: Instructions,
    ) -> PassResult:
        """Runs this stage's passes of one tick.

        The passes only read the buffers in `carry`, and the caller stores their results
        afterwards. XLA would copy a whole buffer that a conditional branch writes to.

        Args:
            ticks: The instructions of all stages for the whole enclosing scan.
            carry: The state after the previous tick.
            row: The instructions of all stages for this tick.
            tick: This stage's entry of `row`.
        """
        backward = (
            self._input_backward if self.table.splits_backward else self._backward
        )
        passes = {"F": self._forward, "B": backward, "W": self._weight_backward}
        shared = row if self.is_lockstep else tick

        def run_pass(kind: Kind, carry: StageCarry) -> PassResult:
            # Every device compiles every pass. The scopes record how often each stage
            # runs it, so that its collectives and its cost can be counted.
            branches = Branches(
                ticks[kind].position,
                self.table.last_position,
                tick[kind].position,
                shared[kind].position,
            )
            result: PassResult = branches.on_every_chunk(
                kind,
                functools.partial(passes[kind], branches, carry, tick[kind]),
                lambda: (carry, self._make_empty_outbox([kind])),
            )
            return result

        def run_passes() -> PassResult:
            new_carry, outbox = carry, Outbox()
            for kind in sorted(tick, key=KINDS.index):
                new_carry, results = run_pass(kind, new_carry)
                outbox |= results
            return new_carry, outbox

        if len(tick) == 1:
            return run_passes()
        # The outer conditional makes the passes one operation for XLA, which could
        # otherwise send F's result before it starts B. That would hold up the last
        # stage, which has a head to compute instead of an F, until the others are done
        # with theirs.
        is_busy = jnp.stack([each.position != UNUSED for each in shared.values()]).any()
        result: PassResult = jax.lax.cond(
            is_busy, run_passes, lambda: (carry, self._make_empty_outbox(tick))
        )
        return result

    @functools.cached_property
    def _activation_shape(self) -> jax.ShapeDtypeStruct:
        """The shape and dtype of the activations passed between blocks."""
        shape: jax.ShapeDtypeStruct = jax.eval_shape(
            self.parts.embed,
            self.end_params,
            self.variables.ends,
            self._read_microbatch(0),
        )[0]
        return shape

    @functools.cached_property
    def _message_shape(self) -> jax.ShapeDtypeStruct:
        """The shape and dtype of the activations passed between stages."""
        shape: jax.ShapeDtypeStruct = jax.eval_shape(self._trim, self._activation_shape)
        return shape

    @functools.cached_property
    def _shared_block(self) -> Any:
        """`parts.block`, whose trace and derivative all rows and passes share."""
        if self.table.splits_backward:  # JAX 0.12 would hide B and W in one call.
            return self.parts.block
        # A function of its own keeps JAX from reusing the trace in another step.
        return jax.jit(functools.partial(self.parts.block), inline=True)

    @property
    def _bottleneck_params(self) -> dict[str, Any]:
        """The layers of the ends that the model's bottlenecks read, if it has any."""
        names = self.parts.bottlenecks.layers if self.parts.bottlenecks else ()
        return {name: self.end_params[name] for name in names}

    @property
    def _residual_shapes(self) -> list[jax.ShapeDtypeStruct]:
        """The arrays that B saves for W. There are none unless B is split."""
        return self._split_vjp.residual_shapes if self.table.splits_backward else []

    @functools.cached_property
    def _split_vjp(self) -> SplitBackward:
        """The B and W functions of a chunk."""
        return split_backward(
            lambda params, x, own, work: self._apply_chunk(params, own, x, work)[0],
            ChunkParams(self.block_params, self._bottleneck_params),
            self._activation_shape,
            self.variables.blocks,
            Instruction._make(jnp.int32(0) for _ in Instruction._fields),
        )

    def _forward(
        self, branches: Branches, carry: StageCarry, work: Instruction
    ) -> PassResult:
        """Runs F: computes a chunk's output for the next stage."""
        params = self._read_params(work)
        variables = self._read_chunk(carry.variables.blocks, work)
        x = self._read_input(branches, carry, work)
        # The auxiliary loss and the variables' updates are discarded. B recomputes
        # both, and each microbatch must count once.
        (y, _), _ = self._apply_chunk(params, variables, x, work)
        return carry, {"activation": self._trim(y)}

    def _backward(
        self, branches: Branches, carry: StageCarry, work: Instruction
    ) -> PassResult:
        """Runs B: recomputes a chunk and backpropagates through it."""
        x = self._read_input(branches, carry, work)
        params = self._read_params(work)
        variables = self._read_chunk(carry.variables.blocks, work)

        def apply_chunk(params: Any, x: jax.Array) -> tuple[BlockOutput, Any]:
            return self._apply_chunk(params, variables, x, work)

        output, vjp_fn, new_vars = jax.vjp(apply_chunk, params, x, has_aux=True)
        block_vars = self._write_chunk(carry.variables.blocks, new_vars, work)
        sums, end_vars, d_output = self._backprop_loss(branches, carry, work, output)
        chunk_grads, dx = zero_packed(vjp_fn(d_output))
        sums = self._add_chunk_gradients(sums, chunk_grads, work)
        carry = carry._replace(
            sums=sums, variables=StageVariables(end_vars, block_vars)
        )
        carry = self._backprop_embedding(branches, carry, work, dx)
        return carry, {"gradient": self._trim(dx), "residuals": []}

    def _input_backward(
        self, branches: Branches, carry: StageCarry, work: Instruction
    ) -> PassResult:
        """Runs a split B: computes only dx, which the previous stage waits for."""
        x = self._read_input(branches, carry, work)
        params = self._read_params(work)
        variables, indices = carry.variables.blocks, jax.tree.map(jnp.int32, work)
        output, input_vjp = self._split_vjp.forward(params, x, variables, indices)
        sums, _, d_output = self._backprop_loss(branches, carry, work, output)
        dx, residuals = input_vjp(d_output)
        carry = self._backprop_embedding(branches, carry._replace(sums=sums), work, dx)
        return carry, {"gradient": self._trim(dx), "residuals": residuals}

    def _weight_backward(
        self, branches: Branches, carry: StageCarry, work: Instruction
    ) -> PassResult:
        """Runs W: computes the weight gradients that B deferred."""
        residuals = [_read_slot(b, work.residual_slot) for b in carry.residuals]
        params = self._read_params(work)
        chunk_grads = self._split_vjp.weight_vjp(params, residuals)
        sums = self._add_chunk_gradients(carry.sums, chunk_grads, work)
        return carry._replace(sums=sums), {}

    def _backprop_loss(
        self,
        branches: Branches,
        carry: StageCarry,
        work: Instruction,
        out: BlockOutput,
    ) -> tuple[StageSums, Any, BlockOutput]:
        """Accumulates a chunk's loss terms and obtains the cotangent of its output.

        The last chunk differentiates the head and the loss. Other chunks read the
        cotangent that the next stage sent.

        Returns:
            The updated sums, the ends' updated variables, and the cotangent of `out`.
        """
        sums = carry.sums
        end_vars = carry.variables.ends
        microbatch = self._read_microbatch(work.microbatch_index)
        fraction = 1 / self.table.num_microbatches  # Losses are averaged, not summed.
        y, aux_loss = out

        def head(end_params: Any, y: jax.Array) -> tuple[jax.Array, Any]:
            result = self.parts.head_loss(end_params, end_vars, y, microbatch)
            return result[0]["loss"], result

        def backprop_head() -> tuple[StageSums, Any, jax.Array]:
            loss, vjp_fn, result = jax.vjp(head, self.end_params, y, has_aux=True)
            metrics, new_vars = result
            # Scaling the seed cotangent scales the gradients of all stages.
            grads, dy = vjp_fn(jnp.full_like(loss, fraction * self.grad_scale))
            grads = jax.tree.map(jnp.add, sums.end_grads, zero_packed(grads))
            metrics = jax.tree.map(lambda s, x: s + x * fraction, sums.metrics, metrics)
            return sums._replace(metrics=metrics, end_grads=grads), new_vars, dy

        def read_cotangent() -> tuple[StageSums, Any, jax.Array]:
            return sums, end_vars, self._receive(carry.gradients, work.gradient_slot)

        new_sums, new_vars, dy = branches.on_last_chunk(
            HEAD, backprop_head, read_cotangent
        )
        if aux_loss is None:
            return new_sums, new_vars, (dy, None)
        loss = new_sums.metrics["loss"]
        metrics = {
            **new_sums.metrics,
            "loss": loss + (aux_loss * fraction).astype(loss.dtype),
        }
        d_aux_loss = jnp.full_like(aux_loss, fraction * self.grad_scale)
        return new_sums._replace(metrics=metrics), new_vars, (dy, d_aux_loss)

    def _backprop_embedding(
        self, branches: Branches, carry: StageCarry, work: Instruction, dx: jax.Array
    ) -> StageCarry:
        """Adds the embedding's gradient if `dx` is that of the model's first chunk."""
        microbatch = self._read_microbatch(work.microbatch_index)

        def embed(end_params: Any) -> tuple[jax.Array, Any]:
            return self.parts.embed(end_params, carry.variables.ends, microbatch)

        def backprop_embedding() -> tuple[StageSums, Any]:
            _, vjp_fn, new_vars = jax.vjp(embed, self.end_params, has_aux=True)
            [grads] = zero_packed(vjp_fn(dx))
            end_grads = jax.tree.map(jnp.add, carry.sums.end_grads, grads)
            return carry.sums._replace(end_grads=end_grads), new_vars

        sums, end_vars = branches.on_first_chunk(
            EMBED_BACKWARD,
            backprop_embedding,
            lambda: (carry.sums, carry.variables.ends),
        )
        variables = carry.variables._replace(ends=end_vars)
        return carry._replace(sums=sums, variables=variables)

    def _read_input(
        self, branches: Branches, carry: StageCarry, work: Instruction
    ) -> jax.Array:
        """Returns the buffered chunk input, or the embedding for the first chunk."""

        def embed() -> jax.Array:
            microbatch = self._read_microbatch(work.microbatch_index)
            x, _ = self.parts.embed(self.end_params, carry.variables.ends, microbatch)
            return x

        read = functools.partial(self._receive, carry.inputs, work.input_slot)
        x: jax.Array = branches.on_first_chunk(EMBED, embed, read)
        return x

    def _trim(self, x: jax.Array) -> jax.Array:
        """Returns the part of a chunk's output, or input cotangent, that is sent."""
        bottlenecks = self.parts.bottlenecks
        return x[..., : bottlenecks.width] if bottlenecks else x

    def _receive(self, buffer: jax.Array, slot: Any) -> jax.Array:
        """Reads what a neighbor has sent, and restores the zeros that `_trim` cut."""
        x, shape = _read_slot(buffer, slot), self._activation_shape.shape
        return x if x.shape == shape else pad_channels(x, shape[-1])

    def _apply_chunk(
        self, params: ChunkParams, variables: Any, x: jax.Array, work: Instruction
    ) -> tuple[BlockOutput, Any]:
        """Applies stacked blocks, returning `((y, summed aux loss), new variables)`."""
        batch = self._read_microbatch(work.microbatch_index)
        aux_losses: list[jax.Array | None] = []
        new_vars = []
        num_rows = len(jax.tree.leaves(params.blocks)[0])
        necks, ends = self.parts.bottlenecks, {**self.end_params, **params.ends}
        first = find_first_block(self.chunk_blocks, work.position)
        if necks:
            starts = range(0, num_rows, necks.every)
            segments = [jnp.int32(first + start) // necks.every for start in starts]

        def apply_block(row: int, block: Any, own: Any, x: Any, origin: Any) -> Any:
            """Applies a block, together with any bottleneck before or after it."""
            if necks and row % necks.every == 0:
                segment = segments[row // necks.every]
                x, origin = necks.enter_segment(ends, segment, x, batch)
            place = BlockPlace(first + row, self.variables.ends)
            (x, aux_loss), own = self._shared_block(block, own, x, batch, place)
            if necks and (row + 1) % necks.every == 0:
                segment = segments[row // necks.every]
                x = necks.leave_segment(ends, segment, x, origin, batch)
            return aux_loss, own, x, origin

        def skip(block: Any, *unchanged: Any) -> Any:
            # The first row's auxiliary loss shows the type. In a chunk without blocks,
            # even that row is skipped.
            apply_first = functools.partial(apply_block, 0)
            like, *_ = aux_losses or jax.eval_shape(apply_first, block, *unchanged)
            return jax.tree.map(jnp.zeros_like, like), *unchanged

        # A chunk that skips even its first row must return an origin like the others.
        origin = (
            necks.make_first_origin(x) if necks and 0 in self.chunk_blocks else None
        )
        for row in range(num_rows):
            block, own = jax.tree.map(itemgetter(row), (params.blocks, variables))
            run = functools.partial(apply_block, row)
            if not all(has_block := [row < count for count in self.chunk_blocks]):
                is_block = jnp.array(has_block)[work.position]
                if self.is_lockstep:
                    run = functools.partial(run_and_select, is_block, run, skip)
                else:
                    labelled = jax.named_scope(name_stages_scope(has_block))(run)
                    run = functools.partial(jax.lax.cond, is_block, labelled, skip)
            aux_loss, own, x, origin = run(block, own, x, origin)
            aux_losses.append(aux_loss)
            new_vars.append(own)
        # `tree.map` passes None through for blocks without an auxiliary loss.
        aux_loss = jax.tree.map(lambda *losses: sum(losses), *aux_losses)
        return (x, aux_loss), jax.tree.map(lambda *leaves: jnp.stack(leaves), *new_vars)

    def _read_params(self, work: Instruction) -> ChunkParams:
        """Returns the parameters by which the current chunk is differentiated."""
        blocks = self._read_chunk(self.block_params, work)
        return ChunkParams(blocks, self._bottleneck_params)

    def _read_chunk(self, stacked: Any, work: Instruction) -> Any:
        """Slices the current chunk from a pytree stacked over this stage's blocks."""

        def take(leaf: jax.Array) -> jax.Array:
            start = self._find_first_row(work)
            return jax.lax.dynamic_slice_in_dim(leaf, start, max(self.chunk_blocks))

        return stacked if self.table.num_chunks == 1 else jax.tree.map(take, stacked)

    def _write_chunk(self, stacked: Any, chunk: Any, work: Instruction) -> Any:
        """Replaces the current chunk's slice of a stacked pytree."""

        def write(leaf: jax.Array, x: jax.Array) -> jax.Array:
            start = self._find_first_row(work)
            return jax.lax.dynamic_update_slice_in_dim(leaf, x, start, 0)

        return jax.tree.map(write, stacked, chunk)

    def _add_chunk_gradients(
        self, sums: StageSums, grads: Any, work: Instruction
    ) -> StageSums:
        """Adds a chunk's gradients to its slice of the stacked block gradients.

        Those of the bottlenecks are added to the ends' gradients.
        """

        def add(total: jax.Array, grad: jax.Array) -> jax.Array:
            start = self._find_first_row(work)
            current = jax.lax.dynamic_slice_in_dim(total, start, len(grad))
            return jax.lax.dynamic_update_slice_in_dim(total, current + grad, start, 0)

        ends = {name: sums.end_grads[name] for name in grads.ends}
        return sums._replace(
            end_grads={**sums.end_grads, **jax.tree.map(jnp.add, ends, grads.ends)},
            block_grads=jax.tree.map(add, sums.block_grads, grads.blocks),
        )

    def _find_first_row(self, work: Instruction) -> Any:
        """Returns where the current chunk's slice starts among this stage's rows.

        The slice of a shallow chunk may reach into the next chunk. The pass skips those
        rows, so their gradients are zeros and their variables stay as they were.
        """
        counts, num_chunks = self.chunk_blocks, self.table.num_chunks
        if has_equal_strides(counts, num_chunks):
            return work.chunk_index * max(counts)
        return jnp.array(list_first_rows(counts, num_chunks))[work.position]

    def _read_microbatch(self, index: Any) -> dict[str, jax.Array]:
        return {name: array[index] for name, array in self.microbatches.items()}

    def _make_empty_outbox(self, kinds: Collection[Kind]) -> Outbox:
        """Returns zeros in place of the results of passes that a stage does not run."""
        # Both branches of a conditional must return the same shapes.
        x = self._message_shape
        shapes: Outbox = {"activation": x} if "F" in kinds else {}
        if "B" in kinds:
            shapes |= {"gradient": x, "residuals": self._residual_shapes}
        zeros: Outbox = jax.tree.map(lambda s: jnp.zeros(s.shape, s.dtype), shapes)
        return zeros


def _read_slot(buffer: jax.Array, slot: Any) -> jax.Array:
    x: jax.Array = jax.lax.dynamic_index_in_dim(buffer, slot, keepdims=False)
    return x


def write_slot(buffer: jax.Array, x: jax.Array, slot: Any) -> jax.Array:
    """Returns `buffer` with `x` stored at the (possibly traced) index `slot`.

    If `slot` is `UNUSED`, the buffer keeps its contents.
    """
    # Writing back the old value lets XLA update in place, which a `cond` would prevent.
    x = jnp.where(slot == UNUSED, _read_slot(buffer, slot), x)
    updated: jax.Array = jax.lax.dynamic_update_index_in_dim(buffer, x, slot, 0)
    return updated
