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
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.precision import fp32_einsum, widen_to_fp32
from diamond.compiler.parallelism.layers.remat import (
    BLOCK,
    checkpoint_block,
    checkpoint_policy,
)
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.models.attention import Attention, unstack
from diamond.runtime.models.layers import (
    HEAD_STD,
    NORMS,
    Dense,
    add_broadcast,
    normal_param,
)

TIED_STD = 0.02  # as in GPT-2; for a head, 1 would be far too much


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


def look_up(
    table: jax.Array, tokens: jax.Array, group: DeviceGroup | None
) -> jax.Array:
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


class TransformerBlock(AttentionHalf):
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
        return fp32_einsum("bte,ve->btv", x, self.embed[...])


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
        self.blocks = nnx.List(TransformerBlock(term, axes) for _ in range(term.layers))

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
        self, block: TransformerBlock, x: jax.Array, documents: jax.Array | None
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
