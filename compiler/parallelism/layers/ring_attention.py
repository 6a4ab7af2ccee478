"""Causal ring attention for sequences that are sharded across devices.

A sequence is split into 2N chunks, and device i of N holds an early chunk i and a late
chunk 2N-1-i. Keys and values travel around the ring in N-1 hops. Under the causal mask,
device i uses the keys of another device j as follows:

    always     late queries attend to early keys
    if j < i   early queries attend to early keys
    if j > i   late queries attend to late keys

Every hop therefore costs two full chunk products on every device. Only the local
keys need a causal mask. The products are combined with an online softmax. As in
FlashAttention, the backward pass recomputes the attention weights from their saved
log-sum-exp, for which it sends the keys and values around the ring again. A long
chunk is itself processed in blocks.

References:
    Liu, Zaharia, Abbeel, "Ring attention with blockwise transformers for near-infinite
    context", arXiv 2310.01889, 2023.
    Brandon et al., "Striped attention: faster ring attention for causal transformers",
    arXiv 2311.09431, 2023.
    See also `online_softmax.py`.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp
from optax.tree_utils import tree_add, tree_where

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.attention.blockwise import (
    Documents,
    attend_chunk,
    attend_chunk_vjp,
)
from diamond.compiler.kernels.attention.online_softmax import (
    KeyValue,
    SoftmaxSums,
    make_query_residuals,
    merge_sums,
    scale_by_head_dim,
)
from diamond.compiler.kernels.remat_names import COLLECTIVE_OUTPUT
from diamond.compiler.parallelism.layers.group import DeviceGroup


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
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    ring: DeviceGroup,
    document_ids: jax.Array | None = None,
) -> jax.Array:
    """Computes causal `softmax(q k / sqrt(head_dim)) v` over the full sequence.

    Must run inside `shard_map`. Sums are accumulated in at least fp32.

    Args:
        q: Queries of the local early chunk followed by the late chunk,
            `[examples, tokens, heads, head_dim]`.
        k: Local keys, `[examples, tokens, kv_heads, head_dim]`.
        v: Local values, with the same shape as `k`.
        ring: The devices that split the sequence.
        document_ids: Optional ids of the whole sequence in the order of the text,
            `[examples, all tokens]`, to mask attention between documents.

    Returns:
        The attention output, with the shape and dtype of `q`.
    """
    return _forward(q, k, v, ring, document_ids)[0]


def _pair_documents(
    ids: jax.Array | None, ring: DeviceGroup, hop: jax.Array | int
) -> tuple[Documents, Documents, Documents]:
    """Returns the ids of a hop's products: early-early, late-early and late-late."""

    def read(chunk: jax.Array) -> jax.Array | None:
        return None if ids is None else ids.reshape(len(ids), last + 1, -1)[:, chunk]

    last, sender = 2 * ring.size - 1, (ring.rank - hop) % ring.size
    q_early, q_late = read(ring.rank), read(last - ring.rank)
    k_early, k_late = read(sender), read(last - sender)
    return (q_early, k_early), (q_late, k_early), (q_late, k_late)


def _forward(
    q: jax.Array, k: jax.Array, v: jax.Array, ring: DeviceGroup, ids: jax.Array | None
) -> tuple[jax.Array, tuple[Any, ...]]:
    """Returns the attention output and the residuals for `_backward`."""
    # Start with the local keys, the only ones that need a causal mask.
    q_early, q_late = jnp.split(scale_by_head_dim(q), 2, axis=1)
    local_kv = KeyValue(k, v)
    kv_early, kv_late = local_kv.split_chunks()
    ids_early, ids_across, ids_late = _pair_documents(ids, ring, 0)
    early = attend_chunk(q_early, *kv_early, ids_early, is_causal=True)
    late = attend_chunk(q_late, *kv_early, ids_across)
    late = merge_sums(late, attend_chunk(q_late, *kv_late, ids_late, is_causal=True))

    def ring_step(carry: _ForwardCarry, hop: jax.Array) -> tuple[_ForwardCarry, None]:
        """Receives the keys of device `rank - hop` and adds them to the sums."""
        early, late, kv = carry
        with label("holds", "kv"):
            kv = ring.shift(kv)
        kv_early, kv_late = kv.split_chunks()
        ids_early, ids_across, ids_late = _pair_documents(ids, ring, hop)
        late = merge_sums(
            late, attend_chunk(q_late, kv_early.k, kv_early.v, ids_across)
        )
        # The second product is of the early chunks if the keys come from a lower rank,
        # and of the late chunks otherwise. Selecting operands avoids computing both.
        use_early = hop <= ring.rank
        q_chunk, kv_chunk, ids_chunk = tree_where(
            use_early, (q_early, kv_early, ids_early), (q_late, kv_late, ids_late)
        )
        chunk_sums = attend_chunk(q_chunk, kv_chunk.k, kv_chunk.v, ids_chunk)
        merged = merge_sums(tree_where(use_early, early, late), chunk_sums)
        early, late = tree_where(use_early, (merged, late), (early, merged))
        return (early, late, kv), None

    hops = jnp.arange(1, ring.size)
    (early, late, _), _ = jax.lax.scan(ring_step, (early, late, local_kv), hops)
    sums = jax.tree.map(lambda a, b: jnp.concatenate([a, b], axis=2), early, late)
    out, lse = sums.normalize(q.dtype)
    # The names let a remat policy save both instead of running the ring again.
    out, lse = (checkpoint_name(x, COLLECTIVE_OUTPUT) for x in (out, lse))
    return out, (q, k, v, ids, out, lse)


def _backward(
    ring: DeviceGroup, residuals: tuple[Any, ...], d_out: jax.Array
) -> tuple[jax.Array | None, ...]:
    """Returns the gradients with respect to the local queries, keys and values."""
    # Without the barrier, XLA notices that a ring of two resends the same keys and
    # values, and keeps the ones received in the forward pass in memory.
    (q, k, v, ids, out, lse), d_out = jax.lax.optimization_barrier((residuals, d_out))
    early, late = make_query_residuals(q, out, lse, d_out).split_chunks()

    # The local keys contribute the same three products as in the forward pass.
    local_kv = KeyValue(k, v)
    kv_early, kv_late = local_kv.split_chunks()
    ids_early, ids_across, ids_late = _pair_documents(ids, ring, 0)
    dq_early, dkv_early = attend_chunk_vjp(early, *kv_early, ids_early, is_causal=True)
    dq, dkv = attend_chunk_vjp(late, *kv_early, ids_across)
    dq_late, dkv_late = attend_chunk_vjp(late, *kv_late, ids_late, is_causal=True)
    local_grads = _Gradients(dq_early, dq + dq_late, tree_add(dkv_early, dkv), dkv_late)

    def ring_step(carry: _BackwardCarry, hop: jax.Array) -> tuple[_BackwardCarry, None]:
        """Differentiates the two products of the matching forward hop."""
        grads, kv = carry
        with label("holds", "kv"):
            kv = ring.shift(kv)
        use_early = hop <= ring.rank
        kv_early, kv_late = kv.split_chunks()
        ids_early, ids_across, ids_late = _pair_documents(ids, ring, hop)
        dq, dkv = attend_chunk_vjp(late, kv_early.k, kv_early.v, ids_across)
        queries, kv_chunk = tree_where(use_early, (early, kv_early), (late, kv_late))
        ids_chunk = tree_where(use_early, ids_early, ids_late)
        chunk_grads = attend_chunk_vjp(queries, kv_chunk.k, kv_chunk.v, ids_chunk)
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
        with label("holds", "dkv"):
            dkv_early, dkv_late = ring.shift((grads.dkv_early, grads.dkv_late))
        return (grads._replace(dkv_early=dkv_early, dkv_late=dkv_late), kv), None

    carry = (jax.tree.map(jnp.zeros_like, local_grads), local_kv)
    (remote_grads, _), _ = jax.lax.scan(ring_step, carry, jnp.arange(1, ring.size))
    grads = tree_add(local_grads, remote_grads)
    dq = scale_by_head_dim(jnp.concatenate([grads.dq_early, grads.dq_late], axis=1))
    dk = jnp.concatenate([grads.dkv_early.k, grads.dkv_late.k], axis=1)
    dv = jnp.concatenate([grads.dkv_early.v, grads.dkv_late.v], axis=1)
    return dq.astype(q.dtype), dk.astype(k.dtype), dv.astype(v.dtype), None


ring_attention.defvjp(_forward, _backward)
