"""Attention whose memory is linear in the number of tokens.

One loop visits the pairs of a query block and a key block, and skips those that lie in
the future or outside the window. Masks are computed from positions, one pair at a time.
The backward pass visits the same pairs, and needs only the inputs, the output and one
log-sum-exp per token and head. Neither loop communicates.

The loop is a `scan` over pairs rather than two nested loops with moving bounds, so that
its trip count is known to `explain`.

Reference: Rabe, Staats, "Self-attention does not need O(n^2) memory", arXiv 2112.05682,
2021; see also `online_softmax.py`.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp

from diamond.compiler.kernels.attention.online_softmax import (
    HIDDEN_SCORE,
    KeyValue,
    QueryResiduals,
    SoftmaxSums,
    attend_block,
    attend_block_vjp,
    make_query_residuals,
    merge_sums,
    scale_by_head_dim,
)
from diamond.compiler.kernels.remat_names import ATTENTION_OUTPUT
from diamond.compiler.kernels.token_blocks import (
    choose_block_size,
    is_long,
    make_zero_after,
    pad_to_blocks,
    read_block,
    write_block,
)

# The document ids of the queries and of the keys, `[examples, tokens]`, or two Nones.
Documents = tuple[Any, Any]
NO_DOCUMENTS = None, None
_RESIDUAL_TOKEN_DIMS = (1, 2, 1, 2)  # for the fields of `QueryResiduals`


class _Tiling(NamedTuple):
    """The blocks of a square matrix of scores, and which of them are visible."""

    num_tokens: int
    block_size: int
    is_causal: bool
    window: int | None

    def fold[T](self, visit: Callable[[T, jax.Array, jax.Array], T], initial: T) -> T:
        """Applies `visit(state, query block, key block)` to each visible pair."""
        num_blocks = math.ceil(self.num_tokens / self.block_size)
        rows = np.arange(num_blocks, dtype=np.int32)
        firsts = np.zeros_like(rows)
        if self.window is not None:
            # The first query of a block reaches back the farthest.
            reach = min(num_blocks, math.ceil((self.window - 1) / self.block_size))
            firsts = np.maximum(rows - reach, 0)
        lasts = rows if self.is_causal else np.full_like(rows, num_blocks - 1)

        def step(carry: tuple[T, Any, Any], _: None) -> tuple[tuple[T, Any, Any], None]:
            state, row, offset = carry
            column = jnp.asarray(firsts)[row] + offset
            ends_row = column == jnp.asarray(lasts)[row]
            state = visit(state, row, column)
            return (state, row + ends_row, jnp.where(ends_row, 0, offset + 1)), None

        start = initial, np.int32(0), np.int32(0)
        num_pairs = int(np.sum(lasts - firsts + 1))
        (state, _, _), _ = jax.lax.scan(step, start, length=num_pairs)
        return state

    def make_mask(
        self, row: jax.Array, column: jax.Array, documents: Documents
    ) -> jax.Array:
        """Returns which keys of block `column` the queries of block `row` see."""
        offsets = jnp.arange(self.block_size, dtype=jnp.int32)
        queries = row * self.block_size + offsets[:, None]
        keys = column * self.block_size + offsets
        # Causality also hides the padding from all real queries.
        is_visible = keys <= queries if self.is_causal else keys < self.num_tokens
        if self.window is not None and self.window < self.num_tokens:
            is_visible &= keys > queries - self.window
        if documents[0] is not None:
            query_ids = read_block(documents[0], row, self.block_size, 1)
            key_ids = read_block(documents[1], column, self.block_size, 1)
            is_visible &= query_ids[:, None, :, None] == key_ids[:, None, None, :]
        return is_visible


def _make_tiling(q: jax.Array, is_causal: bool, window: int | None = None) -> _Tiling:
    return _Tiling(q.shape[1], choose_block_size(q.shape[1]), is_causal, window)


@partial(custom_vjp, nondiff_argnums=(4, 6))
def blockwise_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
    sinks: jax.Array | None = None,
    cap: float | None = None,
) -> jax.Array:
    """Computes causal `softmax(q k / sqrt(head_dim)) v` on one device.

    Args:
        q: Queries, `[examples, tokens, heads, head_dim]`.
        k: Keys, `[examples, tokens, kv_heads, head_dim]`. `kv_heads` divides `heads`.
        v: Values, with the same shape as `k`.
        document_ids: Optional ids, `[examples, tokens]`, to mask attention
            between documents.
        window: If set, each token attends to at most this many tokens, itself included.
        sinks: Optional scores, `[heads]`, of one more key, whose value is zero.
        cap: If set, each real key's score s becomes `cap * tanh(s / cap)`.

    Returns:
        An array shaped like `q`, in the dtype of `v`. Sums use at least fp32.

    Example:
        >>> q, v = jnp.zeros((1, 3, 1, 1)), jnp.arange(3.0).reshape(1, 3, 1, 1)
        >>> blockwise_attention(q, q, v, None, 2).ravel().tolist()
        [0.0, 0.5, 1.5]
    """
    return _forward(q, k, v, document_ids, window, sinks, cap)[0]


def _forward(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
    sinks: jax.Array | None,
    cap: float | None,
) -> tuple[jax.Array, tuple[Any, ...]]:
    results = attend_in_blocks(q, k, v, document_ids, window, sinks, cap)
    # The names let a remat policy save both instead of running the loop again.
    out, lse = checkpoint_name(results, ATTENTION_OUTPUT)
    return out, ((q, k, v, document_ids, out, lse), sinks)


def _backward(
    window: int | None, cap: float | None, saved: tuple[Any, ...], d_out: jax.Array
) -> tuple[jax.Array | None, ...]:
    residuals, sinks = saved
    # The log-sum-exp includes the sinks, so the other gradients need no more of them.
    gradients = attend_in_blocks_vjp(window, residuals, d_out, cap)
    if sinks is None:
        return *gradients, None
    q, *_, out, lse = residuals
    delta = make_query_residuals(q, out, lse, d_out).delta
    weights = jnp.exp(sinks.astype(lse.dtype)[:, None] - lse)
    return *gradients, -jnp.sum(weights * delta, axis=(0, 2)).astype(sinks.dtype)


blockwise_attention.defvjp(_forward, _backward)


def attend_in_blocks(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
    sinks: jax.Array | None = None,
    cap: float | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Returns the output, and the scores' log-sum-exp, `[examples, heads, tokens]`."""
    tiling = _make_tiling(q, True, window)
    sums = _attend_tiles(tiling, scale_by_head_dim(q), k, v, (document_ids,) * 2, cap)
    if sinks is not None:
        scores = sinks.astype(sums.max_score.dtype)[:, None]
        zero = jnp.zeros((), scores.dtype)
        sums = merge_sums(
            sums, SoftmaxSums(scores, denominator=zero + 1, numerator=zero)
        )
    results: tuple[jax.Array, jax.Array] = sums.normalize(v.dtype)
    return results


def attend_in_blocks_vjp(
    window: int | None,
    residuals: tuple[Any, ...],
    d_out: jax.Array,
    cap: float | None = None,
) -> tuple[jax.Array, jax.Array, jax.Array, None]:
    """Returns the gradients, given the inputs and results of `attend_in_blocks`."""
    q, k, v, document_ids, out, lse = residuals
    queries = make_query_residuals(q, out, lse, d_out)
    tiling = _make_tiling(q, True, window)
    dq, (dk, dv) = _attend_tiles_vjp(tiling, queries, k, v, (document_ids,) * 2, cap)
    dq = scale_by_head_dim(dq)
    return dq.astype(q.dtype), dk.astype(k.dtype), dv.astype(v.dtype), None


def attend_chunk(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    documents: Documents = NO_DOCUMENTS,
    *,
    is_causal: bool = False,
) -> SoftmaxSums:
    """Like `attend_block`, for equally many queries and keys, however many they are.

    `is_causal` masks future tokens, for a chunk that attends to itself.
    """
    if not is_long(q.shape[1]):
        return attend_block(q, k, v, _make_chunk_mask(q, documents, is_causal))
    sums: SoftmaxSums = _attend_tiles(_make_tiling(q, is_causal), q, k, v, documents)
    return sums


def attend_chunk_vjp(
    residuals: QueryResiduals,
    k: jax.Array,
    v: jax.Array,
    documents: Documents = NO_DOCUMENTS,
    *,
    is_causal: bool = False,
) -> tuple[jax.Array, KeyValue]:
    """Returns one chunk pair's contribution to the gradients, `(dq, (dk, dv))`."""
    q = residuals.q
    if not is_long(q.shape[1]):
        is_visible = _make_chunk_mask(q, documents, is_causal)
        return attend_block_vjp(residuals, k, v, is_visible)
    dq, dkv = _attend_tiles_vjp(_make_tiling(q, is_causal), residuals, k, v, documents)
    return dq, dkv


def _make_chunk_mask(q: jax.Array, documents: Documents, is_causal: bool) -> Any:
    is_past = np.tril(np.ones((q.shape[1], q.shape[1]), bool)) if is_causal else None
    if documents[0] is None:
        return is_past
    same_document = documents[0][:, None, :, None] == documents[1][:, None, None, :]
    return same_document & is_past if is_causal else same_document


@partial(jax.jit, static_argnames=("tiling", "cap"))  # All layers share one trace.
def _attend_tiles(
    tiling: _Tiling,
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    documents: Documents,
    cap: float | None = None,
) -> SoftmaxSums:
    """Merges `attend_block` over the visible pairs of blocks."""
    size = tiling.block_size
    q, k, v, documents = jax.tree.map(
        lambda x: pad_to_blocks(x, size, 1), (q, k, v, documents)
    )

    def visit(sums: SoftmaxSums, row: jax.Array, column: jax.Array) -> SoftmaxSums:
        keys, values = (read_block(x, column, size, 1) for x in (k, v))
        is_visible = tiling.make_mask(row, column, documents)
        new = attend_block(read_block(q, row, size, 1), keys, values, is_visible, cap)
        old = SoftmaxSums(*(read_block(x, row, size, 2) for x in sums))
        pairs = zip(sums, merge_sums(old, new), strict=True)
        return SoftmaxSums(*(write_block(x, block, row, 2) for x, block in pairs))

    zero, q = make_zero_after(q)
    shape = q.swapaxes(1, 2).shape
    zeros = jnp.full(shape[:-1], zero)
    empty = SoftmaxSums(zeros + HIDDEN_SCORE, zeros, jnp.full(shape, zero))
    sums = tiling.fold(visit, empty)
    return SoftmaxSums(*(x[:, :, : tiling.num_tokens] for x in sums))


@partial(jax.jit, static_argnames=("tiling", "cap"))
def _attend_tiles_vjp(
    tiling: _Tiling,
    residuals: QueryResiduals,
    k: jax.Array,
    v: jax.Array,
    documents: Documents,
    cap: float | None = None,
) -> tuple[jax.Array, KeyValue]:
    """Sums `attend_block_vjp` over the visible pairs of blocks."""
    size = tiling.block_size
    k, v, documents = jax.tree.map(
        lambda x: pad_to_blocks(x, size, 1), (k, v, documents)
    )
    zero, residuals = make_zero_after(residuals)
    # A padded query has a zero cotangent, and so adds nothing to any gradient.
    padded = [
        (pad_to_blocks(x, size, dim), dim)
        for x, dim in zip(residuals, _RESIDUAL_TOKEN_DIMS, strict=True)
    ]

    def add(total: jax.Array, block: jax.Array, index: jax.Array) -> jax.Array:
        return write_block(total, read_block(total, index, size, 1) + block, index, 1)

    def visit(
        totals: list[jax.Array], row: jax.Array, column: jax.Array
    ) -> list[jax.Array]:
        queries = QueryResiduals(*(read_block(x, row, size, dim) for x, dim in padded))
        keys, values = (read_block(x, column, size, 1) for x in (k, v))
        is_visible = tiling.make_mask(row, column, documents)
        dq, (dk, dv) = attend_block_vjp(queries, keys, values, is_visible, cap)
        return list(map(add, totals, (dq, dk, dv), (row, column, column)))

    q, _ = padded[0]
    totals = tiling.fold(visit, [jnp.full(x.shape, zero) for x in (q, k, v)])
    dq, dk, dv = (x[:, : tiling.num_tokens] for x in totals)
    return dq, KeyValue(dk, dv)
