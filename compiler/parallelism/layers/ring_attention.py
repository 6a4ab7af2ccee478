"""Causal ring attention for sequences that are sharded across devices.

A sequence is split into 2N chunks, and device i of N holds an early chunk i and a late
chunk 2N-1-i. Keys and values travel around the ring in N-1 hops. Under the causal mask,
device i uses the keys of another device j as follows:

    always     late queries attend to early keys
    if j < i   early queries attend to early keys
    if j > i   late queries attend to late keys

Every hop therefore costs two unmasked chunk products on every device. Only the local
keys need a mask. The products are combined with an online softmax. As in
FlashAttention, the backward pass recomputes the attention weights from their saved
log-sum-exp, for which it sends the keys and values around the ring again.

Einsum letters are b: examples, q/k: query/key tokens, h: key heads and d: head_dim. The
ellipsis stands for the query heads per key head, a dim that only grouped-query
attention has.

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

import math
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp
from optax.tree_utils import tree_add, tree_where

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.precision import widen_to_fp32
from diamond.compiler.parallelism.layers.remat import COLLECTIVE_OUTPUT


class KeyValue(NamedTuple):
    """Keys and values, or their gradients, `[examples, tokens, kv_heads, head_dim]`."""

    k: jax.Array
    v: jax.Array

    def split_chunks(self) -> tuple["KeyValue", "KeyValue"]:
        """Returns the early and the late chunk."""
        k_early, k_late = jnp.split(self.k, 2, axis=1)
        v_early, v_late = jnp.split(self.v, 2, axis=1)
        return KeyValue(k_early, v_early), KeyValue(k_late, v_late)


class SoftmaxSums(NamedTuple):
    """Online softmax accumulators for one chunk of queries.

    Attributes:
        max_score: Running maximum of the scores, `[examples, heads, tokens]`.
        denominator: Sum of `exp(score - max_score)`, with the same shape.
        numerator: Unnormalized output, `[examples, heads, tokens, head_dim]`.
    """

    max_score: jax.Array
    denominator: jax.Array
    numerator: jax.Array


class QueryResiduals(NamedTuple):
    """Inputs of the backward pass for a set of queries.

    Attributes:
        q: Scaled queries, `[examples, tokens, heads, head_dim]`.
        lse: Log-sum-exp of the scores over all keys, `[examples, heads, tokens]`.
        d_out: Cotangent of the attention output, shaped like `q`.
        delta: `sum(out * d_out)` over `head_dim`, shaped like `lse`.
    """

    q: jax.Array
    lse: jax.Array
    d_out: jax.Array
    delta: jax.Array

    def split_chunks(self) -> tuple["QueryResiduals", "QueryResiduals"]:
        """Returns the early and the late chunk."""
        q_early, q_late = jnp.split(self.q, 2, axis=1)
        d_out_early, d_out_late = jnp.split(self.d_out, 2, axis=1)
        lse_early, lse_late = jnp.split(self.lse, 2, axis=2)
        delta_early, delta_late = jnp.split(self.delta, 2, axis=2)
        early = QueryResiduals(q_early, lse_early, d_out_early, delta_early)
        return early, QueryResiduals(q_late, lse_late, d_out_late, delta_late)


def split_heads(x: jax.Array, num_kv_heads: int, dim: int) -> jax.Array:
    """Reshapes the query-head dim `dim` to `[kv_heads, heads / kv_heads]`."""
    return x.reshape(*x.shape[:dim], num_kv_heads, -1, *x.shape[dim + 1 :])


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
    grouped = _group_heads(weights.astype(v.dtype), v, dim=1)
    numerator = _einsum("bh...qk,bkhd->bh...qd", grouped, v)
    numerator = numerator.reshape(*max_score.shape, v.shape[3])
    return SoftmaxSums(max_score, jnp.sum(weights, axis=-1), numerator)


def merge_sums(first: SoftmaxSums, second: SoftmaxSums) -> SoftmaxSums:
    """Combines partial sums of the same tokens over two sets of keys."""
    max_score = jnp.maximum(first.max_score, second.max_score)
    # Rescale both sides to the common maximum. The factors are at most 1.
    first_scale = jnp.exp(first.max_score - max_score)
    second_scale = jnp.exp(second.max_score - max_score)
    numerator = first.numerator * first_scale[..., None]
    numerator += second.numerator * second_scale[..., None]
    denominator = first.denominator * first_scale + second.denominator * second_scale
    return SoftmaxSums(max_score, denominator, numerator)


def attend_chunk_vjp(
    residuals: QueryResiduals, k: jax.Array, v: jax.Array, *, is_causal: bool = False
) -> tuple[jax.Array, KeyValue]:
    """Returns one chunk pair's contribution to the gradients, `(dq, (dk, dv))`."""
    q, lse, d_out, delta = residuals
    # The saved log-sum-exp covers all keys, so these weights are already normalized.
    weights = jnp.exp(_compute_scores(q, k, is_causal) - lse[..., None])
    weights = _group_heads(weights, k, dim=1)
    delta = _group_heads(delta, k, dim=1)
    grouped_q = _group_heads(q, k, dim=2)
    d_out = _group_heads(d_out, k, dim=2)
    dv = _einsum("bh...qk,bqh...d->bkhd", weights.astype(d_out.dtype), d_out)
    d_weights = _einsum("bqh...d,bkhd->bh...qk", d_out, v)
    # This is the softmax VJP, as `delta` equals sum(weights * d_weights) over all keys.
    d_scores = (weights * (d_weights - delta[..., None])).astype(q.dtype)
    dq = _einsum("bh...qk,bkhd->bqh...d", d_scores, k)
    dk = _einsum("bh...qk,bqh...d->bkhd", d_scores, grouped_q)
    return dq.reshape(q.shape), KeyValue(dk, dv)


def _compute_scores(q: jax.Array, k: jax.Array, is_causal: bool) -> jax.Array:
    """Returns the attention logits, `[examples, heads, query tokens, key tokens]`."""
    num_examples, num_tokens, num_heads, _ = q.shape
    scores = _einsum("bqh...d,bkhd->bh...qk", _group_heads(q, k, dim=2), k)
    scores = scores.reshape(num_examples, num_heads, num_tokens, -1)
    if not is_causal:
        return scores
    return jnp.where(np.tril(np.ones((num_tokens, num_tokens), bool)), scores, -jnp.inf)


def _group_heads(x: jax.Array, keys: jax.Array, dim: int) -> jax.Array:
    """Applies `split_heads` only if query heads share key heads.

    A group dim of size 1 causes copies on XLA's CPU backend, and 50% more memory use.
    """
    num_kv_heads = keys.shape[2]
    return x if x.shape[dim] == num_kv_heads else split_heads(x, num_kv_heads, dim)


def _einsum(subscripts: str, a: jax.Array, b: jax.Array) -> jax.Array:
    """Computes an einsum with an output of at least fp32."""
    dtype = jnp.promote_types(a.dtype, jnp.float32)
    return jnp.einsum(subscripts, a, b, preferred_element_type=dtype)


class _Gradients(NamedTuple):
    """Gradients of the local scaled queries and of one device's (keys, values)."""

    dq_early: jax.Array
    dq_late: jax.Array
    dkv_early: KeyValue
    dkv_late: KeyValue


_ForwardCarry = tuple[SoftmaxSums, SoftmaxSums, KeyValue]
_BackwardCarry = tuple[_Gradients, KeyValue]


@partial(custom_vjp, nondiff_argnums=(3,))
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
    # Start with the local keys, the only ones that need a mask.
    q_early, q_late = jnp.split(_scale_by_head_dim(q), 2, axis=1)
    local_kv = KeyValue(k, v)
    kv_early, kv_late = local_kv.split_chunks()
    early = attend_chunk(q_early, *kv_early, is_causal=True)
    late = attend_chunk(q_late, *kv_early)
    late = merge_sums(late, attend_chunk(q_late, *kv_late, is_causal=True))

    def ring_step(carry: _ForwardCarry, hop: jax.Array) -> tuple[_ForwardCarry, None]:
        """Receives the keys of device `rank - hop` and adds them to the sums."""
        early, late, kv = carry
        kv = ring.shift(kv)
        kv_early, kv_late = kv.split_chunks()
        late = merge_sums(late, attend_chunk(q_late, *kv_early))
        # The second product is of the early chunks if the keys come from a lower rank,
        # and of the late chunks otherwise. Selecting operands avoids computing both.
        use_early = hop <= ring.rank
        q_chunk, kv_chunk = tree_where(
            use_early, (q_early, kv_early), (q_late, kv_late)
        )
        chunk_sums = attend_chunk(q_chunk, *kv_chunk)
        merged = merge_sums(tree_where(use_early, early, late), chunk_sums)
        early, late = tree_where(use_early, (merged, late), (early, merged))
        return (early, late, kv), None

    hops = jnp.arange(1, ring.size)
    (early, late, _), _ = jax.lax.scan(ring_step, (early, late, local_kv), hops)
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
    delta = jnp.sum(widen_to_fp32(out) * widen_to_fp32(d_out), axis=-1).swapaxes(1, 2)
    local_queries = QueryResiduals(_scale_by_head_dim(q), lse, d_out, delta)
    early, late = local_queries.split_chunks()

    # The local keys contribute the same three products as in the forward pass.
    local_kv = KeyValue(k, v)
    kv_early, kv_late = local_kv.split_chunks()
    dq_early, dkv_early = attend_chunk_vjp(early, *kv_early, is_causal=True)
    dq, dkv = attend_chunk_vjp(late, *kv_early)
    dq_late, dkv_late = attend_chunk_vjp(late, *kv_late, is_causal=True)
    local_grads = _Gradients(dq_early, dq + dq_late, tree_add(dkv_early, dkv), dkv_late)

    def ring_step(carry: _BackwardCarry, hop: jax.Array) -> tuple[_BackwardCarry, None]:
        """Differentiates the two products of the matching forward hop."""
        grads, kv = carry
        kv = ring.shift(kv)
        use_early = hop <= ring.rank
        kv_early, kv_late = kv.split_chunks()
        dq, dkv = attend_chunk_vjp(late, *kv_early)
        queries, kv_chunk = tree_where(use_early, (early, kv_early), (late, kv_late))
        chunk_grads = attend_chunk_vjp(queries, *kv_chunk)
        # The chunks that were not selected get no gradient from the second product.
        zeros = jax.tree.map(jnp.zeros_like, chunk_grads)
        dq_early, dkv_early = tree_where(use_early, chunk_grads, zeros)
        dq_late, dkv_late = tree_where(use_early, zeros, chunk_grads)
        hop_grads = _Gradients(
            dq_early, dq + dq_late, tree_add(dkv, dkv_early), dkv_late
        )
        grads = tree_add(grads, hop_grads)
        # Key and value gradients move on ahead of their keys and values, so the shift
        # in the last hop delivers them to their owner.
        dkv_early, dkv_late = ring.shift((grads.dkv_early, grads.dkv_late))
        return (grads._replace(dkv_early=dkv_early, dkv_late=dkv_late), kv), None

    carry = (jax.tree.map(jnp.zeros_like, local_grads), local_kv)
    (remote_grads, _), _ = jax.lax.scan(ring_step, carry, jnp.arange(1, ring.size))
    grads = tree_add(local_grads, remote_grads)
    dq = _scale_by_head_dim(jnp.concatenate([grads.dq_early, grads.dq_late], axis=1))
    dk = jnp.concatenate([grads.dkv_early.k, grads.dkv_late.k], axis=1)
    dv = jnp.concatenate([grads.dkv_early.v, grads.dkv_late.v], axis=1)
    return dq.astype(q.dtype), dk.astype(k.dtype), dv.astype(v.dtype)


ring_attention.defvjp(_forward, _backward)


def _scale_by_head_dim(x: jax.Array) -> jax.Array:
    # Both passes must round the queries identically. Otherwise the recomputed scores
    # do not match the saved log-sum-exp, and the weights do not sum to 1.
    return x / math.sqrt(x.shape[-1])
