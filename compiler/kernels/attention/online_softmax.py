"""Attention of one block of queries over one block of keys, and its gradient.

An online softmax combines the results for several blocks of keys. The backward pass
recomputes the attention weights from their log-sum-exp over all keys. Blockwise
attention and ring attention are both built from these functions.

Einsum letters are b: examples, q/k: query/key tokens, h: key heads and d: head_dim. The
ellipsis stands for the query heads per key head, a dim that only grouped-query
attention has.

References:
    Milakov, Gimelshein, "Online normalizer calculation for softmax", arXiv 1805.02867,
    2018.
    Dao et al., "FlashAttention: fast and memory-efficient exact attention with
    IO-awareness", arXiv 2205.14135, 2022.
    Ainslie et al., "GQA: training generalized multi-query transformer models from
    multi-head checkpoints", arXiv 2305.13245, 2023.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike, DTypeLike

from diamond.compiler.kernels.precision import widen_to_fp32

# The score of a hidden key. It is finite, because a query may see no key of a block,
# and subtracting the maximum would then give NaN. `merge_sums` scales such sums to 0.
HIDDEN_SCORE = -1e38


class KeyValue(NamedTuple):
    """Keys and values, or their gradients, `[examples, tokens, kv_heads, head_dim]`."""

    k: jax.Array
    v: jax.Array

    def split_chunks(self) -> tuple[KeyValue, KeyValue]:
        """Returns the early and the late chunk."""
        k_early, k_late = jnp.split(self.k, 2, axis=1)
        v_early, v_late = jnp.split(self.v, 2, axis=1)
        return KeyValue(k_early, v_early), KeyValue(k_late, v_late)


class SoftmaxSums(NamedTuple):
    """Online softmax accumulators for a set of queries.

    Attributes:
        max_score: Running maximum of the scores, `[examples, heads, tokens]`.
        denominator: Sum of `exp(score - max_score)`, with the same shape.
        numerator: Unnormalized output, `[examples, heads, tokens, head_dim]`.
    """

    max_score: jax.Array
    denominator: jax.Array
    numerator: jax.Array

    def normalize(self, dtype: DTypeLike) -> tuple[jax.Array, jax.Array]:
        """Returns the output, `[examples, tokens, heads, head_dim]`, and the lse."""
        out = (self.numerator / self.denominator[..., None]).swapaxes(1, 2)
        return out.astype(dtype), jnp.log(self.denominator) + self.max_score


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

    def split_chunks(self) -> tuple[QueryResiduals, QueryResiduals]:
        """Returns the early and the late chunk."""
        q_early, q_late = jnp.split(self.q, 2, axis=1)
        d_out_early, d_out_late = jnp.split(self.d_out, 2, axis=1)
        lse_early, lse_late = jnp.split(self.lse, 2, axis=2)
        delta_early, delta_late = jnp.split(self.delta, 2, axis=2)
        early = QueryResiduals(q_early, lse_early, d_out_early, delta_early)
        return early, QueryResiduals(q_late, lse_late, d_out_late, delta_late)


def make_query_residuals(
    q: jax.Array, out: jax.Array, lse: jax.Array, d_out: jax.Array
) -> QueryResiduals:
    """Prepares the backward pass of attention for the unscaled queries `q`."""
    delta = jnp.sum(widen_to_fp32(out) * widen_to_fp32(d_out), axis=-1).swapaxes(1, 2)
    return QueryResiduals(scale_by_head_dim(q), lse, d_out, delta)


def split_heads(x: jax.Array, num_kv_heads: int, dim: int) -> jax.Array:
    """Reshapes the query-head dim `dim` to `[kv_heads, heads / kv_heads]`."""
    return x.reshape(*x.shape[:dim], num_kv_heads, -1, *x.shape[dim + 1 :])


def attend_block(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    is_visible: ArrayLike | None = None,
    cap: float | None = None,
) -> SoftmaxSums:
    """Computes unnormalized attention of a query block over a key block.

    Args:
        q: Queries divided by `sqrt(head_dim)`, `[examples, tokens, heads, head_dim]`.
        k: Keys, `[examples, tokens, kv_heads, head_dim]`.
        v: Values, with the same shape as `k`.
        is_visible: A mask that broadcasts to `[examples, heads, queries, keys]`.
        cap: If set, the scores pass through `apply_cap`.
    """
    scores = _hide_scores(_compute_scores(q, k, cap), is_visible)
    max_score = jnp.max(scores, axis=-1)
    weights = jnp.exp(scores - max_score[..., None])
    grouped = _group_heads(weights.astype(v.dtype), v, dim=1)
    numerator = einsum("bh...qk,bkhd->bh...qd", grouped, v)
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


def attend_block_vjp(
    residuals: QueryResiduals,
    k: jax.Array,
    v: jax.Array,
    is_visible: ArrayLike | None = None,
    cap: float | None = None,
) -> tuple[jax.Array, KeyValue]:
    """Returns one block pair's contribution to the gradients, `(dq, (dk, dv))`."""
    q, lse, d_out, delta = residuals
    scores = _compute_scores(q, k, cap)
    # The saved log-sum-exp covers all keys, so these weights are already normalized.
    weights = jnp.exp(_hide_scores(scores, is_visible) - lse[..., None])
    weights = _group_heads(weights, k, dim=1)
    delta = _group_heads(delta, k, dim=1)
    grouped_q = _group_heads(q, k, dim=2)
    d_out = _group_heads(d_out, k, dim=2)
    dv = einsum("bh...qk,bqh...d->bkhd", weights.astype(d_out.dtype), d_out)
    d_weights = einsum("bqh...d,bkhd->bh...qk", d_out, v)
    # This is the softmax VJP, as `delta` equals sum(weights * d_weights) over all keys.
    d_scores = weights * (d_weights - delta[..., None])
    d_scores = apply_cap_vjp(scores, cap, d_scores).astype(q.dtype)
    dq = einsum("bh...qk,bkhd->bqh...d", d_scores, k)
    dk = einsum("bh...qk,bqh...d->bkhd", d_scores, grouped_q)
    return dq.reshape(q.shape), KeyValue(dk, dv)


def apply_cap(logits: jax.Array, cap: float | None) -> jax.Array:
    """Limits logits softly to the range from `-cap` to `cap`, as Gemma does."""
    return logits if cap is None else cap * jnp.tanh(logits / cap)


def apply_cap_vjp(
    capped: jax.Array, cap: float | None, d_capped: jax.Array
) -> jax.Array:
    """Returns the gradient of the logits, given the result of `apply_cap`."""
    if cap is None:
        return d_capped
    return d_capped * (1 - jnp.square(capped / cap)).reshape(d_capped.shape)


def _compute_scores(q: jax.Array, k: jax.Array, cap: float | None) -> jax.Array:
    """Returns the attention logits, `[examples, heads, query tokens, key tokens]`."""
    num_examples, num_tokens, num_heads, _ = q.shape
    scores = einsum("bqh...d,bkhd->bh...qk", _group_heads(q, k, dim=2), k)
    return apply_cap(scores.reshape(num_examples, num_heads, num_tokens, -1), cap)


def _hide_scores(scores: jax.Array, is_visible: ArrayLike | None) -> jax.Array:
    return scores if is_visible is None else jnp.where(is_visible, scores, HIDDEN_SCORE)


def _group_heads(x: jax.Array, keys: jax.Array, dim: int) -> jax.Array:
    """Applies `split_heads` only if query heads share key heads.

    A group dim of size 1 causes copies on XLA's CPU backend, and 50% more memory use.
    """
    num_kv_heads = keys.shape[2]
    return x if x.shape[dim] == num_kv_heads else split_heads(x, num_kv_heads, dim)


def einsum(subscripts: str, a: jax.Array, b: jax.Array) -> jax.Array:
    """Computes an einsum with an output of at least fp32."""
    dtype = jnp.promote_types(a.dtype, jnp.float32)
    return jnp.einsum(subscripts, a, b, preferred_element_type=dtype)


def scale_by_head_dim(x: jax.Array) -> jax.Array:
    """Divides queries, or their gradients, by `sqrt(head_dim)`."""
    # Both passes must round the queries identically. Otherwise the recomputed scores
    # do not match the saved log-sum-exp, and the weights do not sum to 1.
    return x / math.sqrt(x.shape[-1])
