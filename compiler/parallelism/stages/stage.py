"""The computation of one pipeline stage at one tick of the schedule.

A stage holds one or more chunks of consecutive blocks. At each tick it idles, runs a
chunk forward (F) or backward (B), or computes deferred weight gradients (W). `Stage`
provides these operations as `lax.switch` branches, and `pipeline.py` scans over the
ticks and sends the results between stages.

The "ends" are the layers outside the blocks: the embedding, which runs with the model's
first chunk, and the head and loss, which run with the last.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.stages.slots import SlottedTable, StageTick
from diamond.compiler.parallelism.stages.split_backward import (
    SplitBackward,
    split_backward,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BlockOutput,
    PipelineParts,
)
from diamond.compiler.parallelism.stages.table import ScheduleTable
from diamond.compiler.parallelism.stages.ticks import BranchScopes, TickRange


class StageSums(NamedTuple):
    """The metrics and parameter gradients accumulated over microbatches."""

    metrics: dict[str, Any]
    end_grads: Any
    block_grads: Any


class StageVariables(NamedTuple):
    """Non-parameter state such as batch statistics. Both are None if stateless."""

    ends: Any
    blocks: Any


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


class Outbox(NamedTuple):
    """The activation for the next stage and the gradient for the previous stage."""

    activation: jax.Array
    gradient: jax.Array


TickResult = tuple[StageCarry, Outbox]


@dataclass(frozen=True)
class Stage:
    """One device's inputs to a pipelined step, and the operations on them.

    Attributes:
        table: The pipeline schedule.
        parts: The model's embedding, block and loss functions.
        grad_scale: Factor applied to all gradients.
        end_params: Parameters outside the blocks, replicated on all stages.
        block_params: This stage's block parameters, stacked on a leading dim.
        microbatches: Batch arrays, reshaped to `[microbatches, examples, ...]`.
        variables: Non-parameter state at the start of the step.
    """

    table: ScheduleTable
    parts: PipelineParts
    grad_scale: float
    end_params: Any
    block_params: Any
    microbatches: dict[str, jax.Array]
    variables: StageVariables

    def init_carry(self, slots: SlottedTable) -> StageCarry:
        """Returns zero sums, and zero buffers with the sizes that `slots` requires."""
        x = self._activation_shape
        residuals = (
            self._split_vjp.residual_shapes if self.table.splits_backward else []
        )
        grads = jax.tree.map(jnp.zeros_like, (self.end_params, self.block_params))
        head_args = self.end_params, self.variables.ends, x, self._read_microbatch(0)
        metrics, _ = jax.eval_shape(self.parts.head_loss, *head_args)
        return StageCarry(
            StageSums(jax.tree.map(jnp.zeros_like, metrics), *grads),
            jnp.zeros((slots.num_inputs, *x.shape), x.dtype),
            jnp.zeros((slots.num_gradients, *x.shape), x.dtype),
            [jnp.zeros((slots.num_residuals, *r.shape), r.dtype) for r in residuals],
            self.variables,
        )

    def make_branches(self, ticks: TickRange) -> list[Callable[..., TickResult]]:
        """Returns a branch `(carry, tick) -> (carry, outbox)` per kind in `ticks`."""
        backward = (
            self._input_backward if self.table.splits_backward else self._backward
        )
        # The order matches `slots.KINDS`.
        ops = (self._idle, self._forward, backward, self._weight_backward)
        last_position = self.table.num_stages * self.table.num_chunks - 1
        branches = []
        for index, kind in enumerate(ticks.kinds):
            # Every device compiles every branch. The scopes record how often each stage
            # takes a branch, so that the collectives inside it can be counted.
            scopes = BranchScopes(ticks.rows, index, last_position)
            branches.append(scopes.on_every_chunk(functools.partial(ops[kind], scopes)))
        return branches

    @functools.cached_property
    def _activation_shape(self) -> jax.ShapeDtypeStruct:
        """The shape and dtype of the activations passed between stages."""
        args = self.end_params, self.variables.ends, self._read_microbatch(0)
        shape: jax.ShapeDtypeStruct = jax.eval_shape(self.parts.embed, *args)[0]
        return shape

    @functools.cached_property
    def _split_vjp(self) -> SplitBackward:
        """The B and W functions of a chunk."""
        return split_backward(
            lambda params, x, own, index: self._apply_chunk(params, own, x, index)[0],
            self.block_params,
            self._activation_shape,
            self.variables.blocks,
            jax.ShapeDtypeStruct((), jnp.int32),
        )

    def _idle(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick
    ) -> TickResult:
        return carry, self._make_empty_outbox()

    def _forward(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick
    ) -> TickResult:
        """Runs F: computes a chunk's output for the next stage."""

        def compute_output() -> jax.Array:
            params = self._read_chunk(self.block_params, tick)
            variables = self._read_chunk(carry.variables.blocks, tick)
            x = self._read_input(scopes, carry, tick)
            # Discard the auxiliary loss and variable updates. B recomputes both, and
            # each microbatch must count once.
            (y, _), _ = self._apply_chunk(params, variables, x, tick.microbatch_index)
            return y

        # The last chunk has no successor, so it runs during B only.
        outbox = self._make_empty_outbox()
        y = jax.lax.cond(
            tick.position == scopes.last_position,
            lambda: outbox.activation,
            scopes.before_last_chunk(compute_output),
        )
        return carry, outbox._replace(activation=y)

    def _backward(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick
    ) -> TickResult:
        """Runs B: recomputes a chunk and backpropagates through it."""
        x = self._read_input(scopes, carry, tick)
        params = self._read_chunk(self.block_params, tick)
        variables = self._read_chunk(carry.variables.blocks, tick)

        def apply_chunk(params: Any, x: jax.Array) -> tuple[BlockOutput, Any]:
            return self._apply_chunk(params, variables, x, tick.microbatch_index)

        output, vjp_fn, new_vars = jax.vjp(apply_chunk, params, x, has_aux=True)
        block_vars = _write_chunk(carry.variables.blocks, new_vars, tick)
        sums, end_vars, d_output = self._backprop_loss(scopes, carry, tick, output)
        chunk_grads, dx = vjp_fn(d_output)
        sums = _add_chunk_gradients(sums, chunk_grads, tick)
        carry = carry._replace(
            sums=sums, variables=StageVariables(end_vars, block_vars)
        )
        return self._backprop_input(scopes, carry, tick, dx)

    def _input_backward(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick
    ) -> TickResult:
        """Runs a split B: computes only dx, which the previous stage waits for."""
        x = self._read_input(scopes, carry, tick)
        params = self._read_chunk(self.block_params, tick)
        variables, index = carry.variables, jnp.int32(tick.microbatch_index)
        output, input_vjp = self._split_vjp.forward(params, x, variables.blocks, index)
        sums, _, d_output = self._backprop_loss(scopes, carry, tick, output)
        dx, residuals = input_vjp(d_output)
        pairs = zip(carry.residuals, residuals, strict=True)
        residuals = [write_slot(buffer, r, tick.residual_slot) for buffer, r in pairs]
        carry = carry._replace(sums=sums, residuals=residuals)
        return self._backprop_input(scopes, carry, tick, dx)

    def _weight_backward(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick
    ) -> TickResult:
        """Runs W: computes the weight gradients that B deferred."""
        residuals = [_read_slot(b, tick.residual_slot) for b in carry.residuals]
        params = self._read_chunk(self.block_params, tick)
        chunk_grads = self._split_vjp.weight_vjp(params, residuals)
        sums = _add_chunk_gradients(carry.sums, chunk_grads, tick)
        return carry._replace(sums=sums), self._make_empty_outbox()

    def _backprop_loss(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick, out: BlockOutput
    ) -> tuple[StageSums, Any, BlockOutput]:
        """Accumulates a chunk's loss terms and obtains the cotangent of its output.

        The last chunk differentiates the head and the loss. Other chunks read the
        cotangent that the next stage sent.

        Returns:
            The updated sums, the ends' updated variables, and the cotangent of `out`.
        """
        sums = carry.sums
        end_vars = carry.variables.ends
        microbatch = self._read_microbatch(tick.microbatch_index)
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
            grads = jax.tree.map(jnp.add, sums.end_grads, grads)
            metrics = jax.tree.map(lambda s, x: s + x * fraction, sums.metrics, metrics)
            return sums._replace(metrics=metrics, end_grads=grads), new_vars, dy

        def read_cotangent() -> tuple[StageSums, Any, jax.Array]:
            return sums, end_vars, _read_slot(carry.gradients, tick.gradient_slot)

        is_last = tick.position == scopes.last_position
        new_sums, new_vars, dy = jax.lax.cond(
            is_last, scopes.on_last_chunk(backprop_head), read_cotangent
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

    def _backprop_input(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick, dx: jax.Array
    ) -> TickResult:
        """Passes `dx` to the previous stage, or the first chunk's to the embedding."""
        microbatch = self._read_microbatch(tick.microbatch_index)

        def embed(end_params: Any) -> tuple[jax.Array, Any]:
            return self.parts.embed(end_params, carry.variables.ends, microbatch)

        def backprop_embedding() -> tuple[StageSums, Any]:
            _, vjp_fn, new_vars = jax.vjp(embed, self.end_params, has_aux=True)
            end_grads = jax.tree.map(jnp.add, carry.sums.end_grads, *vjp_fn(dx))
            return carry.sums._replace(end_grads=end_grads), new_vars

        sums, end_vars = jax.lax.cond(
            tick.position == 0,
            scopes.on_first_chunk(backprop_embedding),
            lambda: (carry.sums, carry.variables.ends),
        )
        variables = carry.variables._replace(ends=end_vars)
        outbox = self._make_empty_outbox()._replace(gradient=dx)
        return carry._replace(sums=sums, variables=variables), outbox

    def _read_input(
        self, scopes: BranchScopes, carry: StageCarry, tick: StageTick
    ) -> jax.Array:
        """Returns the buffered chunk input, or the embedding for the first chunk."""

        @scopes.on_first_chunk
        def embed() -> jax.Array:
            microbatch = self._read_microbatch(tick.microbatch_index)
            x, _ = self.parts.embed(self.end_params, carry.variables.ends, microbatch)
            return x

        read = functools.partial(_read_slot, carry.inputs, tick.input_slot)
        x: jax.Array = jax.lax.cond(tick.position == 0, embed, read)
        return x

    def _apply_chunk(
        self, params: Any, variables: Any, x: jax.Array, microbatch_index: int
    ) -> tuple[BlockOutput, Any]:
        """Applies stacked blocks, returning `((y, summed aux loss), new variables)`."""
        batch = self._read_microbatch(microbatch_index)
        aux_losses, new_vars = [], []
        num_blocks = len(jax.tree.leaves(params)[0])
        for index in range(num_blocks):
            block, block_vars = jax.tree.map(itemgetter(index), (params, variables))
            (x, aux_loss), block_vars = self.parts.block(block, block_vars, x, batch)
            aux_losses.append(aux_loss)
            new_vars.append(block_vars)
        # `tree.map` passes None through for blocks without an auxiliary loss.
        aux_loss = jax.tree.map(lambda *losses: sum(losses), *aux_losses)
        return (x, aux_loss), jax.tree.map(lambda *leaves: jnp.stack(leaves), *new_vars)

    def _read_chunk(self, stacked: Any, tick: StageTick) -> Any:
        """Slices the current chunk from a pytree stacked over this stage's blocks."""

        def take(leaf: jax.Array) -> jax.Array:
            chunk_size = len(leaf) // self.table.num_chunks
            return jax.lax.dynamic_slice_in_dim(
                leaf, tick.chunk_index * chunk_size, chunk_size
            )

        return stacked if self.table.num_chunks == 1 else jax.tree.map(take, stacked)

    def _read_microbatch(self, index: int) -> dict[str, jax.Array]:
        return {name: array[index] for name, array in self.microbatches.items()}

    def _make_empty_outbox(self) -> Outbox:
        # All branches of a switch must return the same shapes, even with no message.
        x = self._activation_shape
        zeros = jnp.zeros(x.shape, x.dtype)
        return Outbox(zeros, zeros)


def _add_chunk_gradients(sums: StageSums, grads: Any, tick: StageTick) -> StageSums:
    """Adds a chunk's gradients to its slice of the stacked block gradients."""

    def add(total: jax.Array, grad: jax.Array) -> jax.Array:
        start = tick.chunk_index * len(grad)
        current = jax.lax.dynamic_slice_in_dim(total, start, len(grad))
        return jax.lax.dynamic_update_slice_in_dim(total, current + grad, start, 0)

    return sums._replace(block_grads=jax.tree.map(add, sums.block_grads, grads))


def _write_chunk(stacked: Any, chunk: Any, tick: StageTick) -> Any:
    """Replaces the current chunk's slice of a stacked pytree."""

    def write(leaf: jax.Array, x: jax.Array) -> jax.Array:
        return jax.lax.dynamic_update_slice_in_dim(
            leaf, x, tick.chunk_index * len(x), 0
        )

    return jax.tree.map(write, stacked, chunk)


def _read_slot(buffer: jax.Array, slot: int) -> jax.Array:
    x: jax.Array = jax.lax.dynamic_index_in_dim(buffer, slot, keepdims=False)
    return x


def write_slot(buffer: jax.Array, x: jax.Array, slot: int) -> jax.Array:
    """Returns `buffer` with `x` stored at the (possibly traced) index `slot`."""
    updated: jax.Array = jax.lax.dynamic_update_index_in_dim(buffer, x, slot, 0)
    return updated
