"""Causal attention as it is defined, with one matrix of scores for each head.

Einsum letters are b: examples, q/k: query/key tokens, h: key heads and d: head_dim. The
ellipsis stands for the query heads per key head, a dim that only grouped-query
attention has.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.kernels.attention.online_softmax import split_heads
from diamond.compiler.kernels.precision import fp32_einsum


def whole_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
) -> jax.Array:
    """Like `blockwise_attention`, with all scores in memory at once.

    A CPU cuts the queries into blocks, and computes a block's scores only for the keys
    that are neither in its future nor outside its window.
    """
    _, num_tokens, _, head_dim = q.shape
    # Move heads before tokens once, so all products and gradients share one layout.
    q, k, v = (jnp.swapaxes(x, 1, 2) for x in (q / math.sqrt(head_dim), k, v))
    if q.shape[1] != k.shape[1]:  # A group dim of size 1 would only slow XLA down.
        q = split_heads(q, num_kv_heads=k.shape[1], dim=1)
    is_past = np.tril(np.ones((num_tokens, num_tokens), bool))
    if window is not None:
        is_past &= ~np.tril(is_past, -window)

    def attend(q: jax.Array, queries: slice, keys: slice) -> jax.Array:
        scores = fp32_einsum("bh...qd,bhkd->bh...qk", q, k[:, :, keys])
        is_visible: Any = is_past[queries, keys]
        if document_ids is not None:
            is_same = document_ids[:, queries, None] == document_ids[:, None, keys]
            # Broadcast over the head dim and, if present, the group dim.
            is_visible &= jnp.expand_dims(is_same, tuple(range(1, scores.ndim - 2)))
        scores = jnp.where(is_visible, scores, -jnp.inf)
        max_score = jax.lax.stop_gradient(jnp.max(scores, axis=-1, keepdims=True))
        weights = jnp.exp(scores - max_score)
        values = v[:, :, keys]
        output = fp32_einsum("bh...qk,bhkd->bh...qd", weights.astype(v.dtype), values)
        # Normalize after the product: there are usually fewer outputs than weights.
        return (output / jnp.sum(weights, axis=-1, keepdims=True)).astype(v.dtype)

    if (num_blocks := count_query_blocks(num_tokens, q.size)) > 1:
        outputs, start = [], 0
        for block in jnp.array_split(q, num_blocks, axis=-2):
            end = start + block.shape[-2]
            first_key = max(start + 1 - (window or num_tokens), 0)
            outputs.append(attend(block, slice(start, end), slice(first_key, end)))
            start = end
        output = jnp.concatenate(outputs, axis=-2)
    else:
        output = attend(q, slice(None), slice(None))
    return jnp.swapaxes(output.reshape(len(q), -1, num_tokens, head_dim), 1, 2)


def count_query_blocks(num_tokens: int, num_values: int) -> int:
    """Returns into how many blocks it pays to cut queries of `num_values` values.

    Two blocks skip 1/4 of the scores, and four skip 3/8. But each block takes as long
    to compile as the whole, which attention of a millisecond or two never wins back.
    """
    if num_tokens < 128 or num_tokens * num_values < 2**24 or not is_traced_for_cpu():
        return 1
    return 2 if num_tokens < 512 else 4
