"""Causal ring attention for sequences that are sharded across devices.

A sequence is split into 2N chunks, and device i of N holds an early chunk i and a late
chunk 2N-1-i. Keys and values travel around the ring in N-1 hops. Under the causal mask,
device i uses the keys of another device j as follows:

    always     late queries attend to early keys
    if j < i   early queries attend to early keys
    if j > i   late queries attend to late keys

Every hop therefore costs two unmasked chunk products on every device. Only the local
keys need a mask. Chunks are combined with an online softmax, whose result is o / l:

    s = q k       m' = max(m, max s)
    l <- l e^(m-m') + sum e^(s-m')     o <- o e^(m-m') + e^(s-m') v

The backward pass saves q, k, v, the output and L = log l + m. It circulates keys and
values again, along with their gradients, and sums over chunks:

    p = e^(s-L)     dv = p do     ds = p (do v - o do)     dq = ds k     dk = ds q

Grouped-query attention is supported without repeating keys in memory. Einsum letters
are b: examples, q/k: query/key tokens, h: key heads, g: query heads per key head, and
d: head_dim.

References:
    Liu, Zaharia, Abbeel, "Ring attention with blockwise transformers for near-infinite
    context", arXiv 2310.01889, 2023.
    Brandon et al., "Striped attention: faster ring attention for causal transformers",
    arXiv 2311.09431, 2023.
    Milakov, Gimelshein, "Online normalizer calculation for softmax", arXiv 1805.02867,
    2018.
    Dao et al., "FlashAttention: fast and memory-efficient exact attention with
    IO-awareness", arXiv 2205.14135, 2022.
    Ainslie et al., "GQA: training generalized multi-query transformer models from
    multi-head checkpoints", arXiv 2305.13245, 2023.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.remat import COLLECTIVE_OUTPUT

Pair = tuple[jax.Array, jax.Array]


class SoftmaxSums(NamedTuple):
    """Online softmax accumulators for one chunk of queries.

    Attributes:
        max_score: Running maximum m, `[examples, heads, tokens]`.
        denominator: Sum l of `exp(score - m)`, with the same shape.
        numerator: Unnormalized output o, `[examples, heads, tokens, head_dim]`.
    """

    max_score: jax.Array
    denominator: jax.Array
    numerator: jax.Array


class QueryResiduals(NamedTuple):
    """Inputs of the backward pass for one chunk of queries.

    Attributes:
        q: Scaled queries, `[examples, tokens, heads, head_dim]`.
        lse: Log-sum-exp L of the scores over all keys, `[examples, heads, tokens]`.
        d_out: Cotangent of the attention output, shaped like `q`.
        delta: `sum(out * d_out)` over `head_dim`, shaped like `lse`.
    """

    q: jax.Array
    lse: jax.Array
    d_out: jax.Array
    delta: jax.Array


def split_heads(x: jax.Array, kv_heads: int, dim: int) -> jax.Array:
    """Reshapes the query-head dim `dim` to `[kv_heads, heads / kv_heads]`."""
    return x.reshape(*x.shape[:dim], kv_heads, -1, *x.shape[dim + 1 :])


def attend_chunk(
    q: jax.Array, k: jax.Array, v: jax.Array, *, is_causal: bool = False
) -> SoftmaxSums:
    """Computes unnormalized attention of a query chunk over a key chunk.

    Args:
        q: Queries divided by `sqrt(head_dim)`, `[examples, tokens, heads, head_dim]`.
        k: Keys, `[examples, tokens, kv_heads, head_dim]`.
        v: Values, with the same shape as `k`.
        is_causal: Whether to mask future tokens, for a chunk that attends to itself.
    """
    scores = _compute_scores(q, k, is_causal)
    max_score = jnp.max(scores, axis=-1)
    weights = jnp.exp(scores - max_score[..., None])
    grouped = _split_groups(weights.astype(v.dtype), v, 1)
    numerator = _einsum(
        "bhgqk,bkhd->bhgqd", grouped, v, max_score.dtype, grouped.ndim > 4
    )
    numerator = numerator.reshape(*max_score.shape, v.shape[3])
    return SoftmaxSums(max_score, jnp.sum(weights, axis=-1), numerator)


def merge_sums(first: SoftmaxSums, second: SoftmaxSums) -> SoftmaxSums:
    """Combines partial sums of the same tokens over two sets of keys."""
    max_score = jnp.maximum(first.max_score, second.max_score)
    # Rescale both sides to the common maximum. The factors are at most 1.
    a, b = jnp.exp(first.max_score - max_score), jnp.exp(second.max_score - max_score)
    numerator = first.numerator * a[..., None] + second.numerator * b[..., None]
    return SoftmaxSums(
        max_score, first.denominator * a + second.denominator * b, numerator
    )


def attend_chunk_vjp(
    residuals: QueryResiduals, k: jax.Array, v: jax.Array, *, is_causal: bool = False
) -> tuple[jax.Array, Pair]:
    """Returns one chunk pair's contribution to the gradients, `(dq, (dk, dv))`."""
    q, lse, d_out, delta = residuals
    # The saved log-sum-exp covers all keys, so these weights are already normalized.
    weights = jnp.exp(_compute_scores(q, k, is_causal) - lse[..., None])
    weights, delta = _split_groups(weights, k, 1), _split_groups(delta, k, 1)
    queries, d_out = _split_groups(q, k, 2), _split_groups(d_out, k, 2)
    is_grouped = queries.ndim > q.ndim
    einsum = functools.partial(_einsum, dtype=lse.dtype, is_grouped=is_grouped)
    dv = einsum("bhgqk,bqhgd->bkhd", weights.astype(d_out.dtype), d_out)
    d_weights = einsum("bqhgd,bkhd->bhgqk", d_out, v)
    d_scores = (weights * (d_weights - delta[..., None])).astype(q.dtype)
    dq = einsum("bhgqk,bkhd->bqhgd", d_scores, k)
    dk = einsum("bhgqk,bqhgd->bkhd", d_scores, queries)
    return dq.reshape(q.shape), (dk, dv)


def _compute_scores(q: jax.Array, k: jax.Array, is_causal: bool) -> jax.Array:
    dtype = jnp.promote_types(q.dtype, jnp.float32)
    examples, tokens, heads, _ = q.shape
    grouped = _split_groups(q, k, 2)
    scores = _einsum("bqhgd,bkhd->bhgqk", grouped, k, dtype, grouped.ndim > 4)
    scores = scores.reshape(examples, heads, tokens, -1)
    if not is_causal:
        return scores
    return jnp.where(np.tril(np.ones((tokens, tokens), bool)), scores, -jnp.inf)


def _split_groups(x: jax.Array, keys: jax.Array, dim: int) -> jax.Array:
    """Applies `split_heads` only if query heads share key heads.

    A group dim of size 1 causes copies on XLA's CPU backend, and 50% more memory use.
    """
    kv_heads = keys.shape[2]
    return x if x.shape[dim] == kv_heads else split_heads(x, kv_heads, dim)


def _einsum(
    subscripts: str, a: jax.Array, b: jax.Array, dtype: Any, is_grouped: bool
) -> jax.Array:
    """Computes an einsum in `dtype`, omitting subscript `g` for ungrouped heads."""
    subscripts = subscripts if is_grouped else subscripts.replace("g", "")
    return jnp.einsum(subscripts, a, b, preferred_element_type=dtype)


class _Gradients(NamedTuple):
    """Gradients of the local scaled queries and of one device's (keys, values)."""

    dq_early: jax.Array
    dq_late: jax.Array
    dkv_early: Pair
    dkv_late: Pair


@functools.partial(custom_vjp, nondiff_argnums=(3,))
def ring_attention(
    q: jax.Array, k: jax.Array, v: jax.Array, ring: DeviceGroup
) -> jax.Array:
    """Computes causal `softmax(q k / sqrt(head_dim)) v` over the full sequence.

    Must run inside `shard_map`. Sums are accumulated in at least fp32.

    Args:
        q: Queries of the local early chunk followed by the late chunk,
            `[examples, tokens, heads, head_dim]`.
        k: Local keys, `[examples, tokens, kv_heads, head_dim]`.
        v: Local values, with the same shape as `k`.
        ring: The devices that split the sequence.

    Returns:
        The attention output, with the shape and dtype of `q`.
    """
    return _forward(q, k, v, ring)[0]


def _forward(
    q: jax.Array, k: jax.Array, v: jax.Array, ring: DeviceGroup
) -> tuple[jax.Array, tuple[jax.Array, ...]]:
    """Returns the attention output and the residuals for `_backward`."""
    # Start with the local keys. Index 0 is the early chunk and 1 the late chunk.
    q_early, q_late = _halve(q / math.sqrt(q.shape[-1]))
    keys, values = _halve(k), _halve(v)
    early = attend_chunk(q_early, keys[0], values[0], is_causal=True)
    late = attend_chunk(q_late, keys[0], values[0])
    late = merge_sums(late, attend_chunk(q_late, keys[1], values[1], is_causal=True))

    def ring_step(carry: Any, hop: jax.Array) -> tuple[Any, None]:
        early, late, k, v = carry
        k, v = ring.shift((k, v))
        keys, values = _halve(k), _halve(v)
        late = merge_sums(late, attend_chunk(q_late, keys[0], values[0]))
        # The keys come from a lower rank iff hop <= rank. Both cases have the same
        # shapes, so selecting the operands takes one product where masks take two.
        pick = functools.partial(_select, hop <= ring.rank)
        sums = attend_chunk(pick(q_early, q_late), pick(*keys), pick(*values))
        sums = merge_sums(pick(early, late), sums)
        return (pick(sums, early), pick(late, sums), k, v), None

    hops = jnp.arange(1, ring.size)
    (early, late, _, _), _ = jax.lax.scan(ring_step, (early, late, k, v), hops)
    sums = jax.tree.map(lambda a, b: jnp.concatenate([a, b], axis=2), early, late)
    out = (sums.numerator / sums.denominator[..., None]).swapaxes(1, 2).astype(q.dtype)
    lse = jnp.log(sums.denominator) + sums.max_score
    # The names let a remat policy save both instead of running the ring again.
    out, lse = (checkpoint_name(x, COLLECTIVE_OUTPUT) for x in (out, lse))
    return out, (q, k, v, out, lse)


def _backward(
    ring: DeviceGroup, residuals: tuple[jax.Array, ...], d_out: jax.Array
) -> tuple[jax.Array, ...]:
    """Returns the gradients with respect to the local queries, keys and values."""
    # Without the barrier, XLA notices that a ring of two resends the same keys and
    # values, and keeps the ones received in the forward pass in memory.
    (q, k, v, out, lse), d_out = jax.lax.optimization_barrier((residuals, d_out))
    scale, dtype = 1 / math.sqrt(q.shape[-1]), lse.dtype
    delta = jnp.sum(out.astype(dtype) * d_out.astype(dtype), axis=-1).swapaxes(1, 2)
    queries, d_outs = _halve(q * scale), _halve(d_out)
    early, late = map(QueryResiduals, queries, _halve(lse, 2), d_outs, _halve(delta, 2))

    # The local keys contribute the same three products as in the forward pass.
    keys, values = _halve(k), _halve(v)
    dq_early, dkv_early = attend_chunk_vjp(early, keys[0], values[0], is_causal=True)
    dq, dkv = attend_chunk_vjp(late, keys[0], values[0])
    dq_late, dkv_late = attend_chunk_vjp(late, keys[1], values[1], is_causal=True)
    local_grads = _Gradients(dq_early, dq + dq_late, _add(dkv_early, dkv), dkv_late)

    def ring_step(carry: Any, hop: jax.Array) -> tuple[Any, None]:
        grads, k, v = carry
        k, v = ring.shift((k, v))
        pick = functools.partial(_select, hop <= ring.rank)
        keys, values = _halve(k), _halve(v)
        dq_late, dkv_early = attend_chunk_vjp(late, keys[0], values[0])
        dq, dkv = attend_chunk_vjp(pick(early, late), pick(*keys), pick(*values))
        zero_dq, zero_dkv = jax.tree.map(jnp.zeros_like, (dq, dkv))
        hop_grads = _Gradients(
            dq_early=pick(dq, zero_dq),
            dq_late=dq_late + pick(zero_dq, dq),
            dkv_early=_add(dkv_early, pick(dkv, zero_dkv)),
            dkv_late=pick(zero_dkv, dkv),
        )
        grads = _add(grads, hop_grads)
        # Key and value gradients move on ahead of their keys and values, so the shift
        # in the last hop delivers them to their owner.
        dkv_early, dkv_late = ring.shift((grads.dkv_early, grads.dkv_late))
        return (grads._replace(dkv_early=dkv_early, dkv_late=dkv_late), k, v), None

    carry = (jax.tree.map(jnp.zeros_like, local_grads), k, v)
    (remote_grads, _, _), _ = jax.lax.scan(ring_step, carry, jnp.arange(1, ring.size))
    grads = _add(local_grads, remote_grads)
    dq = jnp.concatenate([grads.dq_early, grads.dq_late], axis=1) * scale
    pairs = zip(grads.dkv_early, grads.dkv_late, strict=True)
    dk, dv = (jnp.concatenate(pair, axis=1) for pair in pairs)
    return tuple(x.astype(q.dtype) for x in (dq, dk, dv))


ring_attention.defvjp(_forward, _backward)


def _halve(x: jax.Array, dim: int = 1) -> Pair:
    early, late = jnp.split(x, 2, axis=dim)
    return early, late


def _select(condition: jax.Array, first: Any, second: Any) -> Any:
    return jax.tree.map(lambda a, b: jnp.where(condition, a, b), first, second)


def _add(first: Any, second: Any) -> Any:
    return jax.tree.map(jnp.add, first, second)
