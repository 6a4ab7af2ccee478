"""Causal self-attention."""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from numpy.typing import NDArray

from diamond.compiler.parallelism.layers.precision import fp32_einsum, widen_to_fp32
from diamond.compiler.parallelism.layers.ring_attention import split_heads
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.sequence import SequenceGroup
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling, Transformer
from diamond.runtime.models.layers import (
    Dense,
    RmsNorm,
)


class Attention(nnx.Module):
    """Causal multi-head attention, with grouped queries if `kv_heads` is given."""

    def __init__(self, term: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        width, heads = term.width, term.heads
        size = term.head_dim or width // heads
        # Static numbers, which nnx would take for an array otherwise.
        self.rates = (
            tuple(rope_frequencies(term, size)) if term.positions == "rope" else None
        )
        self.sequence = axes.sequence
        self.window = term.window
        project = functools.partial(
            Dense,
            (width,),
            std=1 / math.sqrt(width),
            bias=term.bias != "none",
            axes=axes,
        )
        kv_heads = term.kv_heads or heads
        self.is_grouped = kv_heads != heads
        if self.is_grouped:
            local_heads = axes.local_size("heads", heads)
            local_kv_heads = axes.local_size("kv_heads", kv_heads)
            # Each device must hold the keys and values of all its queries.
            is_even = local_heads * kv_heads == local_kv_heads * heads
            if heads % kv_heads or not is_even:
                raise ValueError(
                    f"{heads} attention heads cannot share {kv_heads} heads of keys "
                    "and values equally, on each device that holds some of them"
                )
            self.q = project((heads, size), ("embed", "heads", "head_dim"))
            self.kv = project(
                (2, kv_heads, size), ("embed", "kv", "kv_heads", "head_dim")
            )
        else:
            self.qkv = project((3, heads, size), ("embed", "qkv", "heads", "head_dim"))
        self.out = Dense(
            (heads, size),
            (width,),
            ("heads", "head_dim", "embed"),
            std=1 / math.sqrt(2 * term.layers * heads * size),
            bias=term.bias == "all",
            axes=axes,
        )
        is_cut = axes.local_size("heads", heads) != heads
        group = axes.tensor if is_cut else None
        norm = functools.partial(RmsNorm, size, eps=term.norm_eps, group=group)
        self.q_norm = norm() if term.qk_norm else None
        self.k_norm = norm() if term.qk_norm else None

    def __call__(self, x: jax.Array, documents: jax.Array | None = None) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape.

        Args:
            x: The tokens.
            documents: The document of each token, `[examples, tokens]`, if tokens only
                attend to those of their own.
        """
        if self.is_grouped:
            q, (k, v) = self.q(x), unstack(self.kv(x), 2)
        else:
            q, k, v = unstack(self.qkv(x), 2)
        if self.q_norm is not None and self.k_norm is not None:
            q, k = self.q_norm(q), self.k_norm(k)
        if self.rates is not None:
            q, k = (apply_rope(x, self.sequence, self.rates) for x in (q, k))
        attend = functools.partial(causal_attention, window=self.window)
        if self.sequence is not None:
            assert documents is None, "refused by `check_separator`"
            return self.out(self.sequence.attend(q, k, v, attend))
        return self.out(attend(q, k, v, documents))


def unstack(x: jax.Array, dim: int) -> list[jax.Array]:
    """Returns the slices of an array along a dim, which they no longer have.

    By a split, whose gradient is one concatenation: that of indexing is a sum of
    arrays of full size, each zero outside of its slice.
    """
    return [part.squeeze(dim) for part in jnp.split(x, x.shape[dim], dim)]


def causal_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    documents: jax.Array | None = None,
    window: int | None = None,
) -> jax.Array:
    """Returns softmax(q k / sqrt(head_dim)) v, where tokens see none after them.

    Each array is `[examples, tokens, heads, head_dim]`; `k` and `v` may have fewer
    heads, each for a group of those of `q`. With `documents`, `[examples, tokens]`,
    tokens only see those of the same document, and with a `window` only as many, their
    own included.
    """
    tokens, size = q.shape[1], q.shape[3]
    # Heads before tokens, so that all products and gradients read one copy of an array.
    q, k, v = (jnp.swapaxes(x, 1, 2) for x in (q / math.sqrt(size), k, v))
    group = ""
    if q.shape[1] != k.shape[1]:  # else a dim of groups of one head would cost time
        q, group = split_heads(q, k.shape[1], 1), "g"
    scores = fp32_einsum(f"bh{group}qd,bhkd->bh{group}qk", q, k)
    is_visible: Any = np.tril(np.ones((tokens, tokens), bool))
    if window is not None:
        is_visible &= ~np.tril(is_visible, -window)
    if documents is not None:
        is_same = documents[:, :, None] == documents[:, None, :]
        # The same for all heads.
        is_visible &= jnp.expand_dims(is_same, tuple(range(1, scores.ndim - 2)))
    scores = jnp.where(is_visible, scores, -jnp.inf)
    peak = jax.lax.stop_gradient(jnp.max(scores, axis=-1, keepdims=True))
    weights = jnp.exp(scores - peak)
    output = fp32_einsum(f"bh{group}qk,bhkd->bh{group}qd", weights.astype(v.dtype), v)
    # Normalized last: there usually are fewer outputs than weights.
    output = (output / jnp.sum(weights, axis=-1, keepdims=True)).astype(v.dtype)
    return jnp.swapaxes(output.reshape(len(q), -1, tokens, size), 1, 2)


def rope_frequencies(term: Transformer, size: int) -> NDArray[np.float64]:
    """Returns the angle by which each pair of a head turns from a token to the next.

    Args:
        term: The model.
        size: Width of a head.
    """
    rates = term.rope_theta ** (-np.arange(0, size, 2) / size)
    match term.rope_scaling:
        case LinearScaling(factor=factor):
            return rates / factor
        case Llama3Scaling(factor=factor, low=low, high=high, context=context):
            turns = rates * context / (2 * np.pi)
            # Slow rates are divided, fast ones are not, and others are in between.
            share = np.clip((turns - low) / (high - low), 0, 1)
            return rates * (share + (1 - share) / factor)
    return rates


def apply_rope(
    x: jax.Array, sequence: SequenceGroup | None, rates: Sequence[float]
) -> jax.Array:
    """Applies rotary position embeddings, to the pairs (i, i + head_dim / 2).

    Args:
        x: Queries or keys, `[examples, tokens, heads, head_dim]`.
        sequence: Where given, each of its devices has some of the tokens.
        rates: What `rope_frequencies` returns.
    """
    tokens = x.shape[1] * (sequence.size if sequence else 1)
    angles = (np.arange(tokens)[:, None] * np.asarray(rates))[:, None, :]
    wide = widen_to_fp32(x)
    cos = jnp.asarray(np.cos(angles), wide.dtype)
    sin = jnp.asarray(np.sin(angles), wide.dtype)
    if sequence is not None:
        cos, sin = sequence.select_local(cos), sequence.select_local(sin)
    a, b = jnp.split(wide, 2, axis=-1)
    rotated = jnp.concatenate([a * cos - b * sin, a * sin + b * cos], axis=-1)
    return rotated.astype(x.dtype)
