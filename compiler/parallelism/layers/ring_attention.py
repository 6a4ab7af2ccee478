"""Ring attention: keys and values are passed around a ring of devices.

Device k of N holds the chunks k and 2N-1-k of 2N chunks of tokens (see `sequence`). It
receives the keys and values of every other device in N-1 steps, and accumulates the
attention of its own tokens to each of them. With a causal mask, of the chunks of device
j

    the later chunk of k attends to the whole earlier chunk of j
    if j < k, the earlier chunk of k does so too
    if j > k, the later chunk of k attends to the whole later chunk of j

and nothing else. So each step is two products of chunks on every device, and only a
device's own keys need a mask.

For the gradient, q, k, v, the result and the logarithm of the softmax's sum are kept.
Keys and values are passed around again, together with their gradients, which end on the
device that owns them.

References: Liu, Zaharia, Abbeel, "Ring attention with blockwise transformers for
near-infinite context", arXiv 2310.01889, 2023; Brandon et al., "Striped attention:
faster ring attention for causal transformers", arXiv 2311.09431, 2023.

The softmax is computed over one chunk of keys after another:

    s = q k       m' = max(m, max s)
    l <- l e^(m-m') + sum e^(s-m')     o <- o e^(m-m') + e^(s-m') v

The result is o / l after all keys, in any order. With L = log l + m over all keys, the
gradient is a sum over chunks too:

    p = e^(s-L)     dv = p do     ds = p (do v - o do)     dq = ds k     dk = ds q

There may be fewer heads of keys and values than of queries, each shared by a group of
query heads; nothing is repeated in memory.

References: Milakov, Gimelshein, "Online normalizer calculation for softmax", arXiv
1805.02867, 2018; Dao, Fu, Ermon, Rudra, Re, "FlashAttention: fast and memory-efficient
exact attention with IO-awareness", arXiv 2205.14135, 2022; Ainslie, Lee-Thorp, de Jong,
Zemlyanskiy, Lebron, Sanghai, "GQA: training generalized multi-query transformer models
from multi-head checkpoints", arXiv 2305.13245, 2023.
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
from diamond.compiler.parallelism.layers.remat import SUMMED

Pair = tuple[jax.Array, jax.Array]


class SoftmaxSums(NamedTuple):
    """Partial sums of the softmax of a chunk's tokens, over some of the keys.

    Attributes:
        peak: m, the largest score, `[examples, heads, tokens]`.
        total: l, the sum of the exponentials relative to it, likewise.
        mix: o, the sum of the values with these weights, `[examples, heads, tokens,
            head_dim]`.
    """

    peak: jax.Array
    total: jax.Array
    mix: jax.Array


class QueryResiduals(NamedTuple):
    """What the gradient needs of a chunk's tokens.

    Attributes:
        q: Their scaled queries, `[examples, tokens, heads, head_dim]`.
        logs: Logarithms of their sums of exponentials, `[examples, heads, tokens]`.
        back: Gradients of their mixes, like `q`.
        delta: Sum of each mix times its gradient, like `logs`.
    """

    q: jax.Array
    logs: jax.Array
    back: jax.Array
    delta: jax.Array


def split_heads(x: jax.Array, kv_heads: int, dim: int) -> jax.Array:
    """Splits a dim of heads into heads of keys and the group of each."""
    return x.reshape(*x.shape[:dim], kv_heads, -1, *x.shape[dim + 1 :])


def attend_chunk(
    q: jax.Array, k: jax.Array, v: jax.Array, *, is_causal: bool = False
) -> SoftmaxSums:
    """Returns the attention of some queries to some keys and values, as partial sums.

    Args:
        q: Scaled queries, `[examples, tokens, heads, head_dim]`.
        k: Keys, likewise, of as many heads or of one for each group of them.
        v: Values, like keys.
        is_causal: Whether the keys are of the same tokens, which see no later ones.
    """
    scores = _scores(q, k, is_causal)
    peak = jnp.max(scores, axis=-1)
    weights = jnp.exp(scores - peak[..., None])
    grouped = _split_groups(weights.astype(v.dtype), v, 1)
    mix = _einsum("bhgqk,bkhd->bhgqd", grouped, v, peak.dtype, grouped.ndim > 4)
    mix = mix.reshape(*peak.shape, v.shape[3])
    return SoftmaxSums(peak, jnp.sum(weights, axis=-1), mix)


def merge_sums(first: SoftmaxSums, second: SoftmaxSums) -> SoftmaxSums:
    """Combines partial sums of the same tokens over two sets of keys."""
    peak = jnp.maximum(first.peak, second.peak)
    a, b = jnp.exp(first.peak - peak), jnp.exp(second.peak - peak)
    mix = first.mix * a[..., None] + second.mix * b[..., None]
    return SoftmaxSums(peak, first.total * a + second.total * b, mix)


def attend_chunk_vjp(
    asked: QueryResiduals, k: jax.Array, v: jax.Array, *, is_causal: bool = False
) -> tuple[jax.Array, Pair]:
    """Returns the gradients by the queries, and by the keys and values."""
    q, logs, back, delta = asked
    weights = jnp.exp(_scores(q, k, is_causal) - logs[..., None])
    weights, delta = _split_groups(weights, k, 1), _split_groups(delta, k, 1)
    queries, back = _split_groups(q, k, 2), _split_groups(back, k, 2)
    is_grouped = queries.ndim > q.ndim
    summed = functools.partial(_einsum, dtype=logs.dtype, is_grouped=is_grouped)
    by_v = summed("bhgqk,bqhgd->bkhd", weights.astype(back.dtype), back)
    by_weights = summed("bqhgd,bkhd->bhgqk", back, v)
    by_scores = (weights * (by_weights - delta[..., None])).astype(q.dtype)
    by_q = summed("bhgqk,bkhd->bqhgd", by_scores, k)
    by_k = summed("bhgqk,bqhgd->bkhd", by_scores, queries)
    return by_q.reshape(q.shape), (by_k, by_v)


def _scores(q: jax.Array, k: jax.Array, is_causal: bool) -> jax.Array:
    wide = jnp.promote_types(q.dtype, jnp.float32)
    examples, tokens, heads, _ = q.shape
    grouped = _split_groups(q, k, 2)
    scores = _einsum("bqhgd,bkhd->bhgqk", grouped, k, wide, grouped.ndim > 4)
    scores = scores.reshape(examples, heads, tokens, -1)
    if not is_causal:
        return scores
    return jnp.where(np.tril(np.ones((tokens, tokens), bool)), scores, -jnp.inf)


def _split_groups(x: jax.Array, keys: jax.Array, dim: int) -> jax.Array:
    """Splits a dim of heads where these share keys.

    With groups of size one, XLA's CPU backend would make copies: 50 % more memory.
    """
    shared = keys.shape[2]
    return x if x.shape[dim] == shared else split_heads(x, shared, dim)


def _einsum(
    subscripts: str, a: jax.Array, b: jax.Array, dtype: Any, is_grouped: bool
) -> jax.Array:
    """Returns an einsum in a type; of heads without groups, one without the dim `g`."""
    subscripts = subscripts if is_grouped else subscripts.replace("g", "")
    return jnp.einsum(subscripts, a, b, preferred_element_type=dtype)


class _Gradients(NamedTuple):
    """Gradients of one or several steps around the ring.

    Attributes:
        first: By the scaled queries of the device's earlier chunk.
        last: By those of its later chunk.
        early: By the keys and by the values of the earlier chunk that was seen.
        late: By those of the later one.
    """

    first: jax.Array
    last: jax.Array
    early: Pair
    late: Pair


def ring_attention(
    q: jax.Array, k: jax.Array, v: jax.Array, ring: DeviceGroup
) -> jax.Array:
    """Mixes `v` of all devices by the causal softmax of `q k / sqrt(head_dim)`.

    Sums are computed in at least fp32.

    Args:
        q: This device's queries, `[examples, tokens, heads, head_dim]`; the tokens are
            its two chunks.
        k: Its keys, likewise, of as many heads or of one for each group of them.
        v: Its values, like keys.
        ring: The devices.
    """

    @custom_vjp
    def attend(q: jax.Array, k: jax.Array, v: jax.Array) -> jax.Array:
        return _forward(q, k, v, ring)[0]

    def forward(q: jax.Array, k: jax.Array, v: jax.Array) -> tuple[jax.Array, Any]:
        out, logs = _forward(q, k, v, ring)
        out, logs = checkpoint_name(out, SUMMED), checkpoint_name(logs, SUMMED)
        return out, (q, k, v, out, logs)

    def backward(residuals: Any, cotangent: jax.Array) -> tuple[jax.Array, ...]:
        # Without the barrier, XLA finds that a ring of two sends the same keys and
        # values again, and keeps the received ones in memory.
        residuals, cotangent = jax.lax.optimization_barrier((residuals, cotangent))
        return _backward(residuals, cotangent, ring)

    attend.defvjp(forward, backward)
    mix: jax.Array = attend(q, k, v)
    return mix


def _forward(q: jax.Array, k: jax.Array, v: jax.Array, ring: DeviceGroup) -> Pair:
    """Returns the mixes, and the logarithms of the sums of exponentials."""
    early, late = _halves(q / math.sqrt(q.shape[-1]))
    keys, values = _halves(k), _halves(v)
    first = attend_chunk(early, keys[0], values[0], is_causal=True)
    last = attend_chunk(late, keys[0], values[0])
    last = merge_sums(last, attend_chunk(late, keys[1], values[1], is_causal=True))

    def turn(carry: Any, number: jax.Array) -> tuple[Any, None]:
        first, last, k, v = carry
        k, v = ring.send_to_next((k, v))
        keys, values = _halves(k), _halves(v)
        last = merge_sums(last, attend_chunk(late, keys[0], values[0]))
        # The other product depends on which device the keys are from, but has the same
        # shape in both cases. So the operands are selected: masks would need two
        # products.
        pick = functools.partial(_select, _is_before(number, ring))
        extra = attend_chunk(pick(early, late), pick(*keys), pick(*values))
        extra = merge_sums(pick(first, last), extra)
        return (pick(extra, first), pick(last, extra), k, v), None

    carry: Any = (first, last, k, v)
    (first, last, *_), _ = jax.lax.scan(turn, carry, jnp.arange(1, ring.size))
    sums = jax.tree.map(lambda a, b: jnp.concatenate([a, b], axis=2), first, last)
    out = (sums.mix / sums.total[..., None]).swapaxes(1, 2).astype(q.dtype)
    return out, jnp.log(sums.total) + sums.peak


def _backward(
    residuals: Any, cotangent: jax.Array, ring: DeviceGroup
) -> tuple[jax.Array, ...]:
    """Returns the gradients by this device's queries, keys and values."""
    q, k, v, out, logs = residuals
    scale = 1 / math.sqrt(q.shape[-1])
    wide = logs.dtype
    delta = jnp.sum(out.astype(wide) * cotangent.astype(wide), axis=-1).swapaxes(1, 2)
    early, late = _halve_queries(q * scale, logs, cotangent, delta)
    own = _own_gradients(early, late, _halves(k), _halves(v))

    def turn(carry: Any, number: jax.Array) -> tuple[Any, None]:
        sums, k, v = carry
        k, v = ring.send_to_next((k, v))
        is_before = _is_before(number, ring)
        gradients = _received_gradients(early, late, _halves(k), _halves(v), is_before)
        sums = _add(sums, gradients)
        travelling = ring.send_to_next((sums.early, sums.late))
        return (_Gradients(sums.first, sums.last, *travelling), k, v), None

    # Gradients with respect to keys and values travel with them. One more send after
    # the last step returns them to their own device.
    carry: Any = (jax.tree.map(jnp.zeros_like, own), k, v)
    (sums, _, _), _ = jax.lax.scan(turn, carry, jnp.arange(1, ring.size))
    first, last, early_seen, late_seen = _add(own, sums)
    by_q = jnp.concatenate([first, last], axis=1) * scale
    pairs = zip(early_seen, late_seen, strict=True)
    by_k, by_v = (jnp.concatenate(pair, axis=1) for pair in pairs)
    return tuple(x.astype(q.dtype) for x in (by_q, by_k, by_v))


def _is_before(number: jax.Array, ring: DeviceGroup) -> jax.Array:
    """Whether a step brings the keys of a device with a lower rank."""
    return number <= ring.rank


def _own_gradients(
    early: QueryResiduals, late: QueryResiduals, keys: Pair, values: Pair
) -> _Gradients:
    """Returns the gradients of the attention to a device's own keys and values."""
    first, seen_early = attend_chunk_vjp(early, keys[0], values[0], is_causal=True)
    last, more = attend_chunk_vjp(late, keys[0], values[0])
    by_late, seen_late = attend_chunk_vjp(late, keys[1], values[1], is_causal=True)
    return _Gradients(first, last + by_late, _add(seen_early, more), seen_late)


def _received_gradients(
    early: QueryResiduals,
    late: QueryResiduals,
    keys: Pair,
    values: Pair,
    is_before: jax.Array,
) -> _Gradients:
    """Returns the gradients of the attention to another device's keys and values."""
    pick = functools.partial(_select, is_before)
    last, seen_early = attend_chunk_vjp(late, keys[0], values[0])
    by_q, seen = attend_chunk_vjp(pick(early, late), pick(*keys), pick(*values))
    none, nothing = jax.tree.map(jnp.zeros_like, (by_q, seen))
    return _Gradients(
        first=pick(by_q, none),
        last=last + pick(none, by_q),
        early=_add(seen_early, pick(seen, nothing)),
        late=pick(nothing, seen),
    )


def _halve_queries(
    q: jax.Array, logs: jax.Array, back: jax.Array, delta: jax.Array
) -> tuple[QueryResiduals, QueryResiduals]:
    by_tokens = zip(_halves(q), _halves(back), strict=True)
    by_heads = zip(_halves(logs, 2), _halves(delta, 2), strict=True)
    early, late = (
        QueryResiduals(q, logs, back, delta)
        for (q, back), (logs, delta) in zip(by_tokens, by_heads, strict=True)
    )
    return early, late


def _halves(x: jax.Array, dim: int = 1) -> Pair:
    early, late = jnp.split(x, 2, axis=dim)
    return early, late


def _select(condition: jax.Array, first: Any, second: Any) -> Any:
    return jax.tree.map(lambda a, b: jnp.where(condition, a, b), first, second)


def _add(first: Any, second: Any) -> Any:
    return jax.tree.map(jnp.add, first, second)
