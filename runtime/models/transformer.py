"""The decoder-only transformer.

Pre-normalized blocks of causal attention and a feed-forward layer (Vaswani et al.
2017, arXiv 1706.03762; RoPE: Su et al. 2021, arXiv 2104.09864; SwiGLU: Shazeer 2020,
arXiv 2002.05202). Heads of queries may share those of keys and values (Ainslie et al.
2023, arXiv 2305.13245): q then has a kernel of its own. By default linear maps have no
biases, and the head is not tied to the embedding: with small vocabularies that costs
little, and each of the two can start at the scale that suits it. The other settings are
those of the models that people start from: Llama, Mistral, Qwen and GPT-2.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.ad_checkpoint import checkpoint_name
from numpy.typing import NDArray

from diamond.compiler.parallelism.layers.group import Group
from diamond.compiler.parallelism.layers.precision import wide_einsum, widen_to_fp32
from diamond.compiler.parallelism.layers.remat import (
    BLOCK,
    checkpoint_block,
    checkpoint_policy,
)
from diamond.compiler.parallelism.layers.ring_attention import split_heads
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.sequence import TokenGroup
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling, Transformer
from diamond.runtime.models.layers import (
    HEAD_STD,
    NORMS,
    Dense,
    RmsNorm,
    add_broadcast,
    normal_param,
)

TIED_STD = 0.02  # as in GPT-2; for a head, 1 would be far too much


class Attention(nnx.Module):
    """Causal multi-head attention, with grouped queries if `kv_heads` is given."""

    def __init__(self, term: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        width, heads = term.width, term.heads
        size = term.head_dim or width // heads
        # Static numbers, which nnx would take for an array otherwise.
        self.rates = tuple(rope_rates(term, size)) if term.positions == "rope" else None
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
    scores = wide_einsum(f"bh{group}qd,bhkd->bh{group}qk", q, k)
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
    output = wide_einsum(f"bh{group}qk,bhkd->bh{group}qd", weights.astype(v.dtype), v)
    # Normalized last: there usually are fewer outputs than weights.
    output = (output / jnp.sum(weights, axis=-1, keepdims=True)).astype(v.dtype)
    return jnp.swapaxes(output.reshape(len(q), -1, tokens, size), 1, 2)


def rope_rates(term: Transformer, size: int) -> NDArray[np.float64]:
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
    x: jax.Array, sequence: TokenGroup | None, rates: Sequence[float]
) -> jax.Array:
    """Applies rotary position embeddings, to the pairs (i, i + head_dim / 2).

    Args:
        x: Queries or keys, `[examples, tokens, heads, head_dim]`.
        sequence: Where given, each of its devices has some of the tokens.
        rates: What `rope_rates` returns.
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


class FeedForward(nnx.Module):
    """SwiGLU, `(silu(x G) * (x U)) D`, or `gelu(x U) D`."""

    def __init__(self, term: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        self.gated = term.mlp == "swiglu"
        hidden = max(1, round(term.width * term.expansion))
        outputs = (2, hidden) if self.gated else (hidden,)
        names = ("embed", "gate", "mlp") if self.gated else ("embed", "mlp")
        std = 1 / math.sqrt(term.width)
        has_bias = term.bias == "all"
        self.up = Dense(
            (term.width,), outputs, names, std=std, bias=has_bias, axes=axes
        )
        self.down = Dense(
            (hidden,),
            (term.width,),
            ("mlp", "embed"),
            std=1 / math.sqrt(2 * term.layers * hidden),
            bias=has_bias,
            axes=axes,
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape."""
        up = self.up(x)
        if self.gated:
            gate, up = unstack(up, up.ndim - 2)
            return self.down(jax.nn.silu(gate) * up)
        return self.down(jax.nn.gelu(up))


def look_up(table: jax.Array, tokens: jax.Array, group: Group | None) -> jax.Array:
    """Returns the embedding of each token, `[examples, tokens, width]`.

    Args:
        table: `[vocabulary, width]`, or this device's rows of it.
        tokens: Integers `[examples, tokens]`.
        group: Where given, each of its devices has an equal slice of the rows.
    """
    dtype = table.dtype
    # The gradient of a row is a sum over all its tokens, too many for bf16.
    table = widen_to_fp32(table)
    if group is None:
        return table[tokens].astype(dtype)
    rows = tokens.astype(jnp.int32) - group.rank * len(table)
    is_local = (rows >= 0) & (rows < len(table))
    vectors = table[jnp.where(is_local, rows, 0)]
    vectors = jnp.where(is_local[..., None], vectors, 0)
    return group.sum_over_group(vectors).astype(dtype)


class AttentionHalf(nnx.Module):
    """What blocks have in common: x + attention(norm(x)), and the norm after it."""

    def __init__(self, term: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        norm = functools.partial(NORMS[term.norm], eps=term.norm_eps)
        self.attention_norm = norm(term.width)
        self.attention = Attention(term, axes)
        self.mlp_norm = norm(term.width)
        self.drop = nnx.Dropout(term.dropout) if term.dropout else None

    def attend(self, x: jax.Array, documents: jax.Array | None = None) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape; see `Attention`."""
        return x + self.drop_out(self.attention(self.attention_norm(x), documents))

    def drop_out(self, x: jax.Array) -> jax.Array:
        """Leaves a part of an array out while the model trains, if it has dropout."""
        return x if self.drop is None else self.drop(x)


class Block(AttentionHalf):
    """x + attention(norm(x)), then x + feed_forward(norm(x))."""

    def __init__(self, term: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        super().__init__(term, axes)
        self.mlp = FeedForward(term, axes)

    def __call__(self, x: jax.Array, documents: jax.Array | None = None) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape; see `Attention`."""
        x = self.attend(x, documents)
        return x + self.drop_out(self.mlp(self.mlp_norm(x)))


class EmbedAndHead(nnx.Module):
    """The embedding before the blocks, and the norm and head after them.

    Over a tensor axis a device has the embeddings and the logits of a slice of the
    vocabulary.
    """

    def __init__(
        self, term: Transformer, vocab: int, axes: ModelAxes = UNSHARDED
    ) -> None:
        width = term.width
        local_vocab = axes.local_size("vocab", vocab)
        self.group = axes.tensor if local_vocab != vocab else None
        self.sequence = axes.sequence
        std = TIED_STD if term.tied else 1.0
        self.embed = normal_param((local_vocab, width), std, ("vocab", "embed"))
        # Position embeddings. The name stands in checkpoints.
        is_learned, shape = term.positions == "learned", (term.context, width)
        self.places = (
            normal_param(shape, 0.1, ("context", "embed")) if is_learned else None
        )
        self.drop = nnx.Dropout(term.dropout) if term.dropout else None
        self.norm = NORMS[term.norm](width, eps=term.norm_eps)
        head = functools.partial(
            Dense,
            (width,),
            (vocab,),
            ("embed", "vocab"),
            std=HEAD_STD / math.sqrt(width),
            bias=False,
            wide=True,
            axes=axes,
        )
        self.head = None if term.tied else head()

    def embed_tokens(self, tokens: jax.Array) -> jax.Array:
        """Maps tokens `[examples, tokens]` to `[examples, tokens, width]`."""
        x = look_up(self.embed[...], tokens, self.group)
        if self.places is not None:
            num_local = tokens.shape[1]
            if self.sequence is None:
                positions = self.places[:num_local]
            else:
                positions = self.places[: num_local * self.sequence.size]
                positions = self.sequence.select_local(positions)
            x = add_broadcast(x, positions)
        return x if self.drop is None else self.drop(x)

    def compute_logits(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, tokens, width]` to logits."""
        x = self.norm(x)
        if self.head is not None:
            return self.head(x)
        if self.group is not None:
            x = self.group.copy_to_group(x)
        return wide_einsum("bte,ve->btv", x, self.embed[...])


class TransformerModule(EmbedAndHead):
    """Maps tokens `[examples, tokens]` to logits `[examples, tokens, vocabulary]`.

    Over a tensor axis a device has the logits of a slice of the vocabulary; over a
    sequence axis it has a slice of the tokens. With `remat` the activations inside of a
    block are computed again for the gradient. With a `separator`, the token after each
    document, tokens only attend to those of their own document.
    """

    def __init__(
        self,
        term: Transformer,
        vocab: int,
        axes: ModelAxes = UNSHARDED,
        *,
        remat: str = "none",
        separator: int | None = None,
    ) -> None:
        super().__init__(term, vocab, axes)
        self.remat, self.separator = remat, separator
        self.blocks = nnx.List(Block(term, axes) for _ in range(term.layers))

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns the logits of the token after each one."""
        x, documents = self.embed_tokens(tokens), None
        if self.separator is not None:
            is_last = tokens == self.separator
            documents = jnp.cumsum(is_last, axis=1) - is_last
        for block in self.blocks:
            x = self._apply_block(block, x, documents)
        return self.compute_logits(x)

    def _apply_block(
        self, block: Block, x: jax.Array, documents: jax.Array | None
    ) -> jax.Array:
        run = checkpoint_block(lambda x: block(x, documents), self.remat)
        if self.drop is not None and self.remat != "none":
            # Random streams count their draws, and only nnx brings the counts out of
            # what is computed again.
            checkpoint: Any = nnx.remat(
                lambda block, x: block(checkpoint_name(x, BLOCK), documents),
                policy=checkpoint_policy(self.remat),
            )
            run = functools.partial(checkpoint, block)
        y: jax.Array = run(x)
        return y
