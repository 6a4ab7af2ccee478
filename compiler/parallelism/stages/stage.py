"""The work of one pipeline stage at one tick; `pipeline.py` sends its results."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.stages.slots import SlottedTable, StageTick
from diamond.compiler.parallelism.stages.split_backward import SplitBackward
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BlockOutput,
    PipelineParts,
)
from diamond.compiler.parallelism.stages.table import ScheduleTable
from diamond.compiler.parallelism.stages.ticks import Branch, TickRange


class StageSums(NamedTuple):
    """Sums over microbatches: the loss, and gradients of the ends and of the blocks."""

    loss: jax.Array
    ends: Any
    blocks: Any


class Buffers(NamedTuple):
    """Arrays that a stage keeps between ticks, each `[slots, ...]`.

    Attributes:
        inputs: Inputs of its chunks.
        gradients: Gradients with respect to the outputs of its chunks.
        kept: Arrays that W needs from B.
    """

    inputs: jax.Array
    gradients: jax.Array
    kept: list[jax.Array]


class Variables(NamedTuple):
    """The model's variables beside its parameters; None where it has none.

    Backward passes hand them on, so that a microbatch changes them once.
    """

    ends: Any
    blocks: Any


class Carry(NamedTuple):
    """The state that the loop over ticks carries."""

    sums: StageSums
    buffers: Buffers
    variables: Variables


class Sent(NamedTuple):
    """What a stage sends: an activation forward, and a gradient backward."""

    forward: jax.Array
    backward: jax.Array


Worker = Callable[[Carry, StageTick], tuple[Carry, Sent]]


class Stage(NamedTuple):
    """One device's part of a pipeline during one step.

    Attributes:
        table: The schedule.
        stack: The model in parts.
        share: Factor of all gradients.
        ends: Parameters without the blocks.
        blocks: Parameters of this device's blocks.
        microbatches: The batch, `[microbatches, examples, ...]`.
        variables: Other variables of both.
        split_backward: The backward pass of a chunk, if it is split.
    """

    table: ScheduleTable
    stack: PipelineParts
    share: float
    ends: Any
    blocks: Any
    microbatches: dict[str, jax.Array]
    variables: Variables
    split_backward: SplitBackward | None = None

    def init_carry(self, rows: SlottedTable) -> Carry:
        """Returns buffers and sums of zeros."""
        activation = self.activation_shape()
        kept_shapes = self.split_backward.kept if self.split_backward else []
        zeros = jax.tree.map(jnp.zeros_like, (self.ends, self.blocks))
        loss, _ = jax.eval_shape(
            self.stack.head_loss,
            self.ends,
            self.variables.ends,
            activation,
            self._microbatch(0),
        )
        buffers = Buffers(
            _empty_buffer(rows.inputs, activation),
            _empty_buffer(rows.gradients, activation),
            [_empty_buffer(rows.kept, shape) for shape in kept_shapes],
        )
        return Carry(
            StageSums(jnp.zeros((), loss.dtype), *zeros), buffers, self.variables
        )

    def make_branches(self, span: TickRange) -> list[Worker]:
        """Returns the function for each kind of work in a loop of ticks."""
        workers = (self._wait, self._forward, self._backward, self._weights)
        branches = [Branch(span, kind, self._last_position) for kind in span.kinds]
        return [
            branch.anywhere(functools.partial(workers[branch.kind], branch))
            for branch in branches
        ]

    # All devices compile all branches, with the collectives in them. `branch.first` and
    # the like encode in their names how often each stage takes them, so that the plan
    # and the certificate can count them.

    def _wait(self, branch: Branch, carry: Carry, row: StageTick) -> tuple[Carry, Sent]:
        return carry, self._no_messages()

    def _forward(
        self, branch: Branch, carry: Carry, row: StageTick
    ) -> tuple[Carry, Sent]:
        """Computes a chunk, except the last: only its backward pass needs it."""

        def compute() -> jax.Array:
            (y, _), _ = self._apply_chunk(
                self._chunk(self.blocks, row),
                self._chunk(carry.variables.blocks, row),
                self._input(branch, carry, row),
                row,
            )
            return y

        nothing = self._no_messages()
        output = jax.lax.cond(
            row.position == self._last_position,
            lambda: nothing.forward,
            branch.before_last(compute),
        )
        return carry, nothing._replace(forward=output)

    def _backward(
        self, branch: Branch, carry: Carry, row: StageTick
    ) -> tuple[Carry, Sent]:
        """Recomputes a chunk, and computes its gradients.

        If the backward pass is split, W computes the gradient of the weights.
        """
        x, params = self._input(branch, carry, row), self._chunk(self.blocks, row)
        buffers, variables = carry.buffers, carry.variables
        if self.split_backward is None:
            chunk_variables = self._chunk(variables.blocks, row)
            output, pull, chunk_variables = jax.vjp(
                lambda params, x: self._apply_chunk(params, chunk_variables, x, row),
                params,
                x,
                has_aux=True,
            )
            variables = variables._replace(
                blocks=_write_chunk(variables.blocks, chunk_variables, row)
            )
            sums, ends, by_output = self._add_loss(branch, carry, row, output)
            blocks, by_input = pull(by_output)
            sums = self._add_block_gradients(sums, row, blocks)
        else:
            output, finish = self.split_backward.run(params, x)
            sums, ends, by_output = self._add_loss(branch, carry, row, output)
            by_input, kept = finish(by_output)
            pairs = zip(buffers.kept, kept, strict=True)
            slots = [write_slot(buffer, array, row.kept) for buffer, array in pairs]
            buffers = buffers._replace(kept=slots)
        sums, ends = self._add_embedding_gradients(branch, sums, ends, row, by_input)
        carry = Carry(sums, buffers, variables._replace(ends=ends))
        return carry, self._no_messages()._replace(backward=by_input)

    def _weights(
        self, branch: Branch, carry: Carry, row: StageTick
    ) -> tuple[Carry, Sent]:
        saved = [_read_slot(buffer, row.kept) for buffer in carry.buffers.kept]
        assert self.split_backward is not None
        blocks = self.split_backward.weights(self._chunk(self.blocks, row), saved)
        sums = self._add_block_gradients(carry.sums, row, blocks)
        return carry._replace(sums=sums), self._no_messages()

    def _add_loss(
        self, branch: Branch, carry: Carry, row: StageTick, output: BlockOutput
    ) -> tuple[StageSums, Any, BlockOutput]:
        """Adds to the loss; returns variables and the gradients of a chunk's outputs.

        The variables are those outside the blocks. The last chunk gets the gradient of
        its activation from the loss, others from the buffer.
        """
        sums, microbatch = carry.sums, self._microbatch(row.microbatch)
        variables = carry.variables.ends
        mean = 1 / self.table.microbatches
        y, aux_loss = output

        def take_loss() -> tuple[StageSums, Any, jax.Array]:
            loss, pull, left = jax.vjp(
                lambda p, y: self.stack.head_loss(p, variables, y, microbatch),
                self.ends,
                y,
                has_aux=True,
            )
            ends, by_output = pull(jnp.full_like(loss, mean * self.share))
            total = jax.tree.map(jnp.add, sums.ends, ends)
            new_sums = sums._replace(loss=sums.loss + loss * mean, ends=total)
            return new_sums, left, by_output

        def read_gradient() -> tuple[StageSums, Any, jax.Array]:
            return sums, variables, _read_slot(carry.buffers.gradients, row.gradient)

        is_last = row.position == self._last_position
        sums, variables, by_output = jax.lax.cond(
            is_last, branch.last(take_loss), read_gradient
        )
        if aux_loss is None:
            return sums, variables, (by_output, None)
        loss = sums.loss + (aux_loss * mean).astype(sums.loss.dtype)
        by_aux_loss = jnp.full_like(aux_loss, mean * self.share)
        return sums._replace(loss=loss), variables, (by_output, by_aux_loss)

    def _add_embedding_gradients(
        self,
        branch: Branch,
        sums: StageSums,
        variables: Any,
        row: StageTick,
        by_input: jax.Array,
    ) -> tuple[StageSums, Any]:
        """Adds the embedding's gradient, if the chunk is the first one."""
        microbatch = self._microbatch(row.microbatch)

        def add_gradients() -> tuple[StageSums, Any]:
            _, pull, left = jax.vjp(
                lambda p: self.stack.embed(p, variables, microbatch),
                self.ends,
                has_aux=True,
            )
            total = jax.tree.map(jnp.add, sums.ends, *pull(by_input))
            return sums._replace(ends=total), left

        is_first = row.position == 0
        return jax.lax.cond(  # type: ignore[no-any-return]
            is_first, branch.first(add_gradients), lambda: (sums, variables)
        )

    def _add_block_gradients(
        self, sums: StageSums, row: StageTick, blocks: Any
    ) -> StageSums:
        """Adds the gradient of a chunk to the rows of its blocks."""

        def add(total: jax.Array, gradient: jax.Array) -> jax.Array:
            start = row.chunk * len(gradient)
            current = jax.lax.dynamic_slice_in_dim(total, start, len(gradient))
            return jax.lax.dynamic_update_slice_in_dim(
                total, current + gradient, start, 0
            )

        return sums._replace(blocks=jax.tree.map(add, sums.blocks, blocks))

    def _input(self, branch: Branch, carry: Carry, row: StageTick) -> jax.Array:
        def embed() -> jax.Array:
            microbatch = self._microbatch(row.microbatch)
            return self.stack.embed(self.ends, carry.variables.ends, microbatch)[0]

        def read() -> jax.Array:
            return _read_slot(carry.buffers.inputs, row.input)

        is_first = row.position == 0
        return jax.lax.cond(is_first, branch.first(embed), read)  # type: ignore[no-any-return]

    def apply_stateless_chunk(self, blocks: Any, x: jax.Array) -> BlockOutput:
        """Applies blocks without variables, as `_apply_chunk` does."""
        return self._apply_chunk(blocks, None, x, None)[0]

    def _apply_chunk(
        self, blocks: Any, variables: Any, x: jax.Array, row: StageTick | None
    ) -> tuple[BlockOutput, Any]:
        """Applies blocks one after another; also returns their sum of loss terms."""
        microbatch = None
        if variables is not None:
            assert row is not None
            microbatch = self._microbatch(row.microbatch)
        aux_losses, left = [], []
        for index in range(len(jax.tree.leaves(blocks)[0])):
            block, own = jax.tree.map(
                lambda leaf, p=index: leaf[p], (blocks, variables)
            )
            (x, aux_loss), own = self.stack.block(block, own, x, microbatch)
            aux_losses.append(aux_loss)
            left.append(own)
        aux_loss = jax.tree.map(lambda *losses: sum(losses), *aux_losses)
        return (x, aux_loss), jax.tree.map(lambda *leaves: jnp.stack(leaves), *left)

    def _chunk(self, stacked: Any, row: StageTick) -> Any:
        """Returns a chunk's part of what is stacked for all blocks of the device."""
        chunks = self.table.chunks
        if chunks == 1:
            return stacked
        return jax.tree.map(
            lambda leaf: jax.lax.dynamic_slice_in_dim(
                leaf, row.chunk * (len(leaf) // chunks), len(leaf) // chunks
            ),
            stacked,
        )

    def _microbatch(self, microbatch: Any) -> dict[str, jax.Array]:
        return {name: array[microbatch] for name, array in self.microbatches.items()}

    def activation_shape(self) -> jax.ShapeDtypeStruct:
        """Returns the shape of a microbatch's activations."""
        shape: jax.ShapeDtypeStruct
        shape, _ = jax.eval_shape(
            self.stack.embed, self.ends, self.variables.ends, self._microbatch(0)
        )
        return shape

    def _no_messages(self) -> Sent:
        shape = self.activation_shape()
        zeros = jnp.zeros(shape.shape, shape.dtype)
        return Sent(zeros, zeros)

    @property
    def _last_position(self) -> int:
        """Position of the last chunk."""
        return self.table.stages * self.table.chunks - 1


def _write_chunk(stacked: Any, chunk: Any, row: StageTick) -> Any:
    """Writes a chunk's rows."""
    return jax.tree.map(
        lambda leaf, rows: jax.lax.dynamic_update_slice_in_dim(
            leaf, rows, row.chunk * len(rows), 0
        ),
        stacked,
        chunk,
    )


def _empty_buffer(slots: int, shape: Any) -> jax.Array:
    return jnp.zeros((slots, *shape.shape), shape.dtype)


def _read_slot(buffer: jax.Array, slot: Any) -> jax.Array:
    read: jax.Array = jax.lax.dynamic_index_in_dim(buffer, slot, keepdims=False)
    return read


def write_slot(buffer: jax.Array, x: jax.Array, slot: Any) -> jax.Array:
    """Writes one slot of a buffer."""
    written: jax.Array = jax.lax.dynamic_update_index_in_dim(buffer, x, slot, 0)
    return written
