"""Implements `causal_attention`, which gives a graph the built-in model's attention.

PyTorch's own operator takes a mask with an entry for each pair of tokens. This one
takes the ends of documents and a window, so it can use a fused kernel or work in
blocks. `imported/attention_masks.py` puts it into a graph.
"""

from functools import partial

import jax.numpy as jnp
from jax import Array, lax

from diamond.compiler.backend.compat.forward_mode import add_forward_mode
from diamond.compiler.kernels.attention.table import attend_with_extras
from diamond.runtime.core.models.attention import causal_attention
from diamond.runtime.extensions.external_models.graphs.operators.table import row

CAUSAL_ATTENTION = "causal_attention.default"
# A trace has this operator instead, whose `mask` is yet to be examined. It has no row.
MASKED_ATTENTION = "masked_attention.default"


@row(CAUSAL_ATTENTION)
def _attend_causally(
    query: Array,
    key: Array,
    value: Array,
    ends: Array,
    windows: list[int],
    window: Array | int,
    sinks: Array | None,
    cap: float | None,
) -> Array:
    """Computes `softmax(q k / sqrt(head_dim)) v` over each token's document so far.

    Args:
        query: `[batch, tokens, heads, head_dim]`, which is also the result's shape.
        key: `[batch, tokens, kv_heads, head_dim]`.
        value: The same shape.
        ends: `[batch, tokens]`, true at the last token of each document.
        windows: The values that `window` may have. Each gets code of its own.
        window: The most tokens that one attends to. As an array, it lets blocks that
            differ only in their windows remain one function.
        sinks: Optional scores, `[heads]`, of one more key, whose value is zero.
        cap: If set, each real key's score s becomes `cap * tanh(s / cap)`.
    """
    # A stored graph is not trusted, and a dim of size 1 would broadcast in silence.
    batch, length, heads, width = query.shape
    if not key.shape == value.shape == (batch, length, key.shape[2], width):
        raise ValueError(
            "`key` and `value` may differ from `query` only in their heads"
        )
    if ends.shape != (batch, length) or (sinks is not None and sinks.shape != (heads,)):
        raise ValueError("`ends` must be `[batch, tokens]`, and `sinks` `[heads]`")
    if not all(type(size) is int and size > 0 for size in windows):
        raise ValueError("`windows` must be positive integers")
    ends = ends.astype(jnp.int32)
    documents = ends.cumsum(1, dtype=jnp.int32) - ends

    def attend(size: int) -> Array:
        limit = size if size < length else None
        run = add_forward_mode(partial(_attend_in_window, window=limit, cap=cap))
        output: Array = run((query, key, value, sinks), documents)
        return output

    if isinstance(window, int):
        return attend(windows[windows.index(window)])
    branch = jnp.argmax(jnp.asarray(windows) == window)
    output: Array = lax.switch(branch, [partial(attend, size) for size in windows])
    return output


def _attend_in_window(
    inputs: tuple[Array, Array, Array, Array | None],
    documents: Array,
    *,
    window: int | None,
    cap: float | None,
) -> Array:
    query, key, value, sinks = inputs
    if sinks is None and cap is None:
        return causal_attention(query, key, value, documents, window)
    return attend_with_extras(
        query, key, value, documents, window, sinks=sinks, cap=cap
    )
