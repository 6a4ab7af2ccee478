"""Runs cuDNN's flash attention on an NVIDIA GPU, also for rows of packed documents.

cuDNN takes documents as *segments*, each given by its offset in the batch and by its
length. A call has a fixed number of slots for them, and that number must stay small:
the backward pass takes a workspace for every slot, as large as a whole row needs. XLA
asks cuDNN to bound it, which cuDNN ignores on Ampere, Ada and the RTX 50 series. A row
may nevertheless hold as many documents as tokens. So the program counts the segments of
each batch, and calls the kernel as many times as it takes to cover them. Such a call is
a *pass*, and it leaves the tokens of the other passes undefined.

Padding looks like a long run of documents of one token. A token that is alone in its
document attends only to itself, so its output is its value. Consecutive tokens of this
kind therefore share one segment, whose output is then replaced.

B is the number of examples, T that of tokens in each, and N that of query heads.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.custom_batching import custom_vmap
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.compat import call_cudnn_attention
from diamond.compiler.kernels.attention.blockwise import (
    attend_in_blocks,
    attend_in_blocks_vjp,
)
from diamond.compiler.kernels.remat_names import ATTENTION_OUTPUT
from diamond.compiler.kernels.token_blocks import TILE_TOKENS, pad_to_blocks

# The offsets of segments count values, as 32-bit integers.
MAX_PACKED_VALUES = 2**31 - 1
_MAX_SLOTS_PER_ROW = 16
_TOKENS_PER_SLOT = 256
_MAX_WORKSPACE_BYTES = 2**31

Arrays = tuple[jax.Array, ...]


def cudnn_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
) -> jax.Array:
    """Like `blockwise_attention`, on an NVIDIA GPU."""
    num_tokens = q.shape[1]
    # cuDNN's backward pass refuses odd lengths. Causality hides the padding.
    q, k, v = (pad_to_blocks(x, TILE_TOKENS, 1) for x in (q, k, v))
    if document_ids is None:
        return _attend(q, k, v, None, window)[:, :num_tokens]
    ids = jnp.broadcast_to(document_ids, (len(q), num_tokens))
    ids = jnp.pad(ids, ((0, 0), (0, q.shape[1] - num_tokens)), mode="edge")
    is_alone = _find_lone_tokens(ids) & _are_contiguous(ids)[:, None]
    own_values = jnp.repeat(v, q.shape[2] // v.shape[2], axis=2)
    out = _attend(q, k, v, ids, window)
    return jnp.where(is_alone[..., None, None], own_values, out)[:, :num_tokens]


def count_slots(num_tokens: int, num_values: int, is_grouped: bool) -> int:
    """Returns a pass's slots per row, for queries with `num_values` in the batch.

    All rows share their slots. XLA takes a single slot per row for no packing at all.

    Example:
        >>> count_slots(8192, 8192 * 4096, False), count_slots(8192, 8192 * 4096, True)
        (16, 8)
    """
    # A slot has the queries' gradient in fp32. If heads share their keys, it also has
    # the gradients of the keys and the values in bf16, for each head of the queries.
    slot_bytes = (8 if is_grouped else 4) * num_values
    affordable = _MAX_WORKSPACE_BYTES // slot_bytes
    return max(2, min(_MAX_SLOTS_PER_ROW, num_tokens // _TOKENS_PER_SLOT, affordable))


def _find_first_tokens(ids: jax.Array) -> jax.Array:
    """Marks the tokens whose id differs from the one before, `bool[B, T]`."""
    return jnp.pad(ids[:, 1:] != ids[:, :-1], ((0, 0), (1, 0)), constant_values=True)


def _find_lone_tokens(ids: jax.Array) -> jax.Array:
    """Marks the tokens whose id differs from both of its neighbours, `bool[B, T]`."""
    is_first = _find_first_tokens(ids)
    # The roll brings a row's first token, which is always marked, to its end.
    return is_first & jnp.roll(is_first, -1, axis=1)


def _are_contiguous(ids: jax.Array) -> jax.Array:
    """Returns for each row whether all tokens of a document are adjacent, `bool[B]`."""
    num_distinct = _find_first_tokens(jnp.sort(ids, axis=1)).sum(axis=1)
    return _find_first_tokens(ids).sum(axis=1) == num_distinct


def _number_segments(ids: jax.Array) -> jax.Array:
    """Numbers the segments through the whole batch, and returns `int32[B * T]`."""
    is_alone = _find_lone_tokens(ids)
    follows_lone_token = jnp.pad(is_alone[:, :-1], ((0, 0), (1, 0)))
    starts_segment = _find_first_tokens(ids) & ~(is_alone & follows_lone_token)
    return jnp.cumsum(starts_segment.ravel(), dtype=jnp.int32) - 1


class _Pass(NamedTuple):
    """The segments of one call of the kernel.

    Attributes:
        slots: The slot of each token, `[B * T]`. It is out of range for the tokens of
            other passes.
        starts: The index of each slot's first token in the batch, followed by at least
            one more. An unused slot starts at the end of the batch.
        lengths: The number of tokens in each slot.
    """

    slots: jax.Array
    starts: jax.Array
    lengths: jax.Array

    def run(self, window: int | None, q: jax.Array, k: jax.Array, *rest: Any) -> Arrays:
        """Computes what `_run_kernel` does, for the tokens of this pass."""
        # The keys need offsets of their own if they have fewer heads than the queries.
        offsets = (self.starts * (x.shape[2] * x.shape[3]) for x in (q, k))
        segments = tuple(x.reshape(len(q), -1) for x in (self.lengths, *offsets))
        if len(rest) > 1:
            v, out, lse, d_out = rest
            saved = out, self._spread_over_slots(lse), d_out
            return call_cudnn_attention((q, k, v, *saved), segments, window)
        out, sums = call_cudnn_attention((q, k, *rest), segments, window)
        slots = jnp.clip(self.slots, 0, len(sums) - 1)
        positions = jnp.arange(len(slots), dtype=jnp.int32) - self.starts[slots]
        lse = sums[slots, :, jnp.clip(positions, 0, q.shape[1] - 1)]
        return out, lse.reshape(q.shape[:3])

    def _spread_over_slots(self, lse: jax.Array) -> jax.Array:
        """Maps `[B, T, N]` to `[slots, N, T]`, in which each segment has its own row.

        That is cuDNN's layout, which would be too large to keep for every block.
        """
        positions = jnp.arange(lse.shape[1], dtype=jnp.int32)
        tokens = self.starts[: len(self.lengths), None] + positions
        by_token = lse.reshape(-1, lse.shape[2])
        return jnp.take(by_token, tokens, axis=0, mode="clip").swapaxes(1, 2)


def _run_packed(window: int | None, ids: jax.Array, *arrays: jax.Array) -> Arrays:
    """Like `_run_kernel`, with as many passes as the documents need."""
    q, k = arrays[:2]
    if q.size > MAX_PACKED_VALUES:
        raise ValueError(
            f"cuDNN cannot find documents among the {q.size:,} values of a device's "
            "queries: split the batch with `accumulate`"
        )
    num_slots = len(q) * count_slots(q.shape[1], q.size, is_grouped=k.size < q.size)
    numbers = _number_segments(ids)
    num_passes = numbers[-1] // num_slots + 1

    def run_pass(index: Any) -> Arrays:
        slots = numbers - index * num_slots
        # JAX's interface has one more offset than slots for every row.
        indices = jnp.arange(num_slots + len(q), dtype=jnp.int32)
        starts = jnp.sum(slots < indices[:, None], axis=1, dtype=jnp.int32)
        return _Pass(slots, starts, jnp.diff(starts)[:num_slots]).run(window, *arrays)

    def add_pass(index: jax.Array, results: Arrays) -> Arrays:
        is_new = (numbers // num_slots == index).reshape(ids.shape)
        return tuple(
            jnp.where(jnp.expand_dims(is_new, tuple(range(2, old.ndim))), new, old)
            for new, old in zip(run_pass(index), results, strict=True)
        )

    def run_in_blocks() -> Arrays:
        q, k, v, *saved = arrays
        if not saved:
            out, lse = attend_in_blocks(q, k, v, ids, window)
            return out, lse.swapaxes(1, 2)
        out, lse, d_out = saved
        residuals = q, k, v, ids, out, lse.swapaxes(1, 2)
        return attend_in_blocks_vjp(window, residuals, d_out)[:3]

    branches = (
        lambda: run_pass(0),
        lambda: jax.lax.fori_loop(jnp.int32(1), num_passes, add_pass, run_pass(0)),
        run_in_blocks,
    )
    # A user's ids may interleave documents, which segments cannot describe.
    branch = jnp.where(_are_contiguous(ids).all(), jnp.minimum(num_passes - 1, 1), 2)
    results: Arrays = jax.lax.switch(branch, branches)
    return results


def _run_kernel(window: int | None, ids: Any, *arrays: jax.Array) -> Arrays:
    """Maps `(q, k, v)` to `(out, lse)`, or with `(out, lse, d_out)` to the gradients.

    `lse` is the log-sum-exp of each query's scores, `[B, T, N]`.
    """
    if ids is not None:
        return _run_packed(window, ids, *arrays)
    if len(arrays) == 3:
        out, lse = call_cudnn_attention(arrays, None, window)
        return out, lse.swapaxes(1, 2)
    *inputs, lse, d_out = arrays
    return call_cudnn_attention((*inputs, lse.swapaxes(1, 2), d_out), None, window)


def _map_as_examples(function: Callable[..., Arrays]) -> Callable[..., Arrays]:
    """Makes `vmap` merge its dim with that of the examples, as the kernel has no other.

    Differential privacy maps the model over examples in this way.
    """
    mapped = custom_vmap(function)

    @mapped.def_vmap
    def merge_dims(size: int, are_mapped: Any, *arrays: Any) -> Any:
        def merge(x: jax.Array, is_mapped: bool) -> jax.Array:
            x = x if is_mapped else jnp.broadcast_to(x, (size, *x.shape))
            return x.reshape(-1, *x.shape[2:])

        results = mapped(*jax.tree.map(merge, list(arrays), list(are_mapped)))
        results = tuple(x.reshape(size, -1, *x.shape[1:]) for x in results)
        return results, (True,) * len(results)

    return mapped


@partial(jax.jit, static_argnums=0)  # All layers share one trace.
def _run_cudnn(window: int | None, ids: Any, *arrays: jax.Array) -> Arrays:
    return _map_as_examples(partial(_run_kernel, window))(ids, *arrays)


@partial(custom_vjp, nondiff_argnums=(4,))
def _attend(
    q: jax.Array, k: jax.Array, v: jax.Array, ids: Any, window: int | None
) -> jax.Array:
    return _forward(q, k, v, ids, window)[0]


def _forward(
    q: jax.Array, k: jax.Array, v: jax.Array, ids: Any, window: int | None
) -> tuple[jax.Array, tuple[Any, ...]]:
    # The names let a remat policy save both instead of running the kernel again.
    out, lse = checkpoint_name(_run_cudnn(window, ids, q, k, v), ATTENTION_OUTPUT)
    return out, (ids, q, k, v, out, lse)


def _backward(window: int | None, residuals: Any, d_out: jax.Array) -> tuple[Any, ...]:
    return (*_run_cudnn(window, *residuals, d_out), None)


_attend.defvjp(_forward, _backward)
