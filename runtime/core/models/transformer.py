"""The built-in `transformer` model, a decoder-only language model.

It stacks pre-norm blocks of causal attention and a feed-forward layer (Vaswani et al.
2017, arXiv 1706.03762), with options that cover Llama, Mistral, Qwen and GPT-2. By
default there are no biases and the head is untied, which costs little with a small
vocabulary and lets the embedding and head be initialized at different scales.

Constructors take `axes`, the device groups that shard the model, and allocate only the
local shards. `layers.init_weights` then samples the weights. Attribute names are
checkpoint keys.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.cross_entropy.factored import (
    FactoredLogits,
    FrozenLogits,
    TokenLogits,
)
from diamond.compiler.kernels.precision import fp32_einsum, widen_to_fp32
from diamond.compiler.kernels.token_blocks import is_long
from diamond.compiler.parallelism.layers.block_loop import get_loop_settings
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.token_shares import TokenShares
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.sequence import SequenceGroup
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.groups import TOKEN_ROWS
from diamond.runtime.core.models.attention import Attention, unstack
from diamond.runtime.core.models.blocks import BlockCall, apply_blocks
from diamond.runtime.core.models.boundaries import (
    Boundary,
    TokenRows,
    count_boundaries,
    project,
)
from diamond.runtime.core.models.factored_logits import (
    Logits,
    WholeLogits,
    mark_classes,
)
from diamond.runtime.core.models.layers import (
    NORMS,
    Dense,
    add_in_fp32,
    apply_dropout,
    make_head,
    make_normal_param,
)
from diamond.runtime.core.models.segments import FoldedInput, Segments, map_activations
from diamond.runtime.core.models.token_rows import (
    compute_token_logits,
    replace_embeddings,
)

# Initial scale of a tied embedding, as in GPT-2. The untied scale of 1 would give far
# too large logits.
TIED_STD = 0.02


class FeedForward(nnx.Module):
    """The position-wise MLP of a block.

    Computes SwiGLU, `(silu(x G) * (x U)) D` (Shazeer 2020, arXiv 2002.05202), or
    `gelu(x U) D`, depending on `config.mlp`.
    """

    def __init__(self, config: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        self.is_gated = config.mlp == "swiglu"
        width = config.width
        hidden_size = max(1, round(width * config.expansion))
        # G and U are stacked on a separate dim, so that sharding `mlp` keeps each gate
        # on the same device as its value.
        up_shape = (2, hidden_size) if self.is_gated else (hidden_size,)
        dims = ("embed", "gate", "mlp") if self.is_gated else ("embed", "mlp")
        make_dense = functools.partial(Dense, use_bias=config.bias == "all", axes=axes)
        self.up = make_dense((width,), up_shape, dims, std=1 / math.sqrt(width))
        # Scale down by the number of residual branches, two per block, as in GPT-2.
        down_std = 1 / math.sqrt(2 * config.layers * hidden_size)
        self.down = make_dense((hidden_size,), (width,), ("mlp", "embed"), std=down_std)

    def __call__(self, x: jax.Array, shares: TokenShares | None = None) -> jax.Array:
        """Maps `[examples, tokens, width]`, or one of `shares`, to the same shape."""
        return self.down(self.compute_hidden(x, shares), shares)

    def compute_hidden(
        self, x: jax.Array, shares: TokenShares | None = None
    ) -> jax.Array:
        """Returns the input of the last product."""
        up = self.up(x, shares)
        if self.is_gated:
            gate, up = unstack(up, up.ndim - 2)
            return jax.nn.silu(gate) * up
        # On CPUs, storing the tanh for the backward pass takes a pass over memory of
        # its own, which costs more than computing it again.
        gelu = jax.checkpoint(jax.nn.gelu) if is_traced_for_cpu() else jax.nn.gelu
        return gelu(up)


def lookup_embeddings(
    table: jax.Array, tokens: jax.Array, group: DeviceGroup | None
) -> jax.Array:
    """Returns the embedding of each token, `[examples, tokens, width]`.

    Args:
        table: Embedding matrix `[vocab, width]`, or this device's rows of the matrix.
        tokens: Global token ids, `[examples, tokens]`.
        group: Devices that split the rows evenly, or None if `table` is unsharded.
    """
    dtype = table.dtype
    # A row's gradient sums over all occurrences of its token, which needs fp32.
    table = widen_to_fp32(table)
    if group is None:
        return table[tokens].astype(dtype)
    # One device holds each token's row, and the others contribute zeros to the sum.
    rows = tokens.astype(jnp.int32) - group.rank * len(table)
    is_local = (rows >= 0) & (rows < len(table))
    vectors = table[jnp.where(is_local, rows, 0)]
    vectors = jnp.where(is_local[..., None], vectors, 0)
    return group.sum_over_group(vectors.astype(dtype))


def find_documents(
    tokens: jax.Array, separator: int | None, sequence_group: SequenceGroup | None
) -> jax.Array | None:
    """Numbers the documents of each example. Returns None without a separator.

    The ids cover the whole sequence, `[examples, tokens]`, also where a device has only
    some of its tokens. They are gathered once, so that no block has to send them.
    """
    if separator is None:
        return None
    is_separator = tokens == separator
    if sequence_group is not None:
        is_separator = sequence_group.gather_tokens(is_separator.astype(jnp.int8)) > 0
    # The cumsum is exclusive, so a separator belongs to the document it ends.
    return jnp.cumsum(is_separator, axis=1) - is_separator


class BlockBase(nnx.Module):
    """The attention, norms and dropout shared by dense and sparse (MoE) blocks."""

    def __init__(self, config: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        self.attention_norm = NORMS[config.norm](config.width, eps=config.norm_eps)
        self.attention = Attention(config, axes)
        self.mlp_norm = NORMS[config.norm](config.width, eps=config.norm_eps)
        self.drop = nnx.Dropout(config.dropout) if config.dropout else None

    def attend(
        self,
        x: jax.Array,
        document_ids: jax.Array | None = None,
        shares: TokenShares | None = None,
    ) -> jax.Array:
        """Computes `x + dropout(attention(norm(x)))`. See `Attention` for shapes."""
        with label("does", "attention"):
            y = self.attention(self.attention_norm(x, shares), document_ids, shares)
        return x + self.apply_dropout(y, shares)

    def apply_dropout(self, x: jax.Array, shares: TokenShares | None) -> jax.Array:
        """Applies dropout, if configured, with the mask that one device would draw."""
        drop, group = self.drop, self.attention.sequence_group
        if shares is None or drop is None or drop.deterministic:
            return apply_dropout(drop, x, group)
        # Each example has its own key, and a share may begin in the middle of one.
        is_kept = apply_dropout(drop, jnp.ones(shares.shape, x.dtype), group) != 0
        return jnp.where(shares.select(is_kept), x / (1 - drop.rate), 0)


class TransformerBlock(BlockBase):
    """A pre-norm block with residual attention and feed-forward sublayers."""

    def __init__(self, config: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        super().__init__(config, axes)
        self.mlp = FeedForward(config, axes)

    def __call__(
        self,
        x: jax.Array | FoldedInput,
        document_ids: jax.Array | None = None,
        shares: TokenShares | None = None,
    ) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape; see `Attention`."""
        if isinstance(x, FoldedInput):
            return self._apply_folded(x, document_ids)
        x = self.attend(x, document_ids, shares)
        with label("does", "feed_forward"):
            y = self.mlp(self.mlp_norm(x, shares), shares)
        return x + self.apply_dropout(y, shares)

    def _apply_folded(
        self, inputs: FoldedInput, document_ids: jax.Array | None
    ) -> jax.Array:
        """Applies the block and an encoder E, with `h (D E)` in place of `(h D) E`."""
        x, anchor, encoder = inputs
        width, narrow_width = encoder.shape
        num_tokens = x.size // width
        is_cheaper = narrow_width * (width + num_tokens) < width * num_tokens
        if self.drop is not None or not (is_cheaper and self.mlp.down.is_bare_product):
            return project(self(x, document_ids) - anchor, encoder)
        x = self.attend(x, document_ids)
        hidden = self.mlp.compute_hidden(self.mlp_norm(x))
        folded = self.mlp.down.kernel[...] @ encoder
        return project(x - anchor, encoder) + project(hidden, folded)


class TransformerModule(nnx.Module):
    """A decoder-only transformer that predicts the next token.

    Args:
        config: Architecture hyperparameters.
        vocab_size: Global vocabulary size.
        axes: Device groups that shard the layers. A sharded module must be called
            inside `shard_map`, and returns logits for its local tokens and vocabulary.
        remat: Rematerialization of blocks, as in `Train.remat`.
        separator: If set, an end-of-document token that attention does not cross.
        make_block: Builds one block from `config` and `axes`.
    """

    def __init__(
        self,
        config: Transformer,
        vocab_size: int,
        axes: ModelAxes = UNSHARDED,
        *,
        remat: str = "none",
        separator: int | None = None,
        make_block: Any = TransformerBlock,
    ) -> None:
        self.remat, self.separator = remat, separator
        self.blocks = nnx.List(make_block(config, axes) for _ in range(config.layers))
        width = config.width
        local_vocab_size = axes.local_size("vocab", vocab_size)
        self.vocab_size = vocab_size
        self.vocab_group = axes.tensor if local_vocab_size != vocab_size else None
        self.tensor_group = axes.tensor
        self.sequence_group = axes.sequence
        std = TIED_STD if config.tied else 1.0
        self.embed = make_normal_param(
            (local_vocab_size, width), std, ("vocab", "embed")
        )
        # Learned position embeddings. The name `places` is fixed by checkpoints.
        is_learned = config.positions == "learned"
        shape = (config.max_positions or config.context, width)
        self.places = (
            make_normal_param(shape, 0.1, ("context", "embed")) if is_learned else None
        )
        indices = range(count_boundaries(config))
        boundaries = nnx.List(Boundary(config, vocab_size, std, i) for i in indices)
        self.boundaries = boundaries if indices else None
        self.segment_size = config.boundary.every if config.boundary else config.layers
        self.drop = nnx.Dropout(config.dropout) if config.dropout else None
        self.norm = NORMS[config.norm](width, eps=config.norm_eps)
        if config.tied:
            self.head = None
        else:
            self.head = make_head(
                width, vocab_size, ("embed", "vocab"), axes, use_bias=False
            )

    def locate_blocks(self) -> tuple[str, int]:
        """Returns the path and the number of the blocks, which `apply_blocks` gets."""
        return "blocks", len(self.blocks)

    def embed_tokens(self, tokens: jax.Array) -> jax.Array:
        """Maps tokens `[examples, tokens]` to `[examples, tokens, width]`."""
        with label("does", "embedding"):
            x = lookup_embeddings(self.embed[...], tokens, self.vocab_group)
        if (rows := getattr(self, TOKEN_ROWS, None)) is not None:
            x = replace_embeddings(x, tokens, rows)
        return apply_dropout(self.drop, self._add_positions(x), self.sequence_group)

    def look_up_rows(
        self, boundary: Boundary, tokens: jax.Array, of_head: jax.Array | None
    ) -> TokenRows:
        """Returns a bottleneck's rows, given the result of `look_up_head`."""
        rows = boundary.look_up(tokens)
        anchors = self._add_positions(rows.anchors)
        if boundary.reads_head and of_head is not None:
            anchors += of_head.astype(anchors.dtype)
        return rows._replace(anchors=anchors)

    def look_up_head(self, tokens: jax.Array) -> jax.Array | None:
        """Returns what the head's weights add to the last anchors, if anything."""
        if self.boundaries is None or not self.boundaries[-1].reads_head:
            return None
        if self.head is None:
            rows = lookup_embeddings(self.embed[...], tokens, self.vocab_group)
        else:
            rows = lookup_embeddings(self.head.kernel[...].T, tokens, self.vocab_group)
            # A head's weights shrink with the root of the width, and anchors do not.
            rows *= math.sqrt(rows.shape[-1]) / 2
        # In their own channels, they would make each token predict itself.
        return jnp.roll(rows, 1, axis=-1)

    def _add_positions(self, x: jax.Array) -> jax.Array:
        if self.places is None:
            return x
        num_local_tokens, group = x.shape[1], self.sequence_group
        if group is None:
            return add_in_fp32(x, self.places[:num_local_tokens])
        positions = self.places[: num_local_tokens * group.size]
        return add_in_fp32(x, group.select_local(positions))

    def pass_blocks(self, tokens: jax.Array, call: BlockCall, x: Any) -> Any:
        """Applies all blocks, and any bottlenecks between them.

        Args:
            tokens: Token ids, `[examples, tokens]`.
            call: Applies one block to a value like `x`. Under `tensor`, it may get
                only a share of the tokens, and then also the argument `shares`.
            x: The tokens' embedding, or a tuple that begins with it.
        """
        # Bottlenecks read all tokens, and so does whoever cuts the model at its blocks.
        is_cut = get_loop_settings().replace_blocks is not None
        if self.tensor_group is not None and self.boundaries is None and not is_cut:
            shares = TokenShares(self.tensor_group, jax.tree.leaves(x)[0].shape)
            call = functools.partial(call, shares=shares)
            x = map_activations(shares.divide, x)
            y = apply_blocks(self, self.blocks, call, x, self.remat)
            return map_activations(shares.join, y)
        apply = functools.partial(apply_blocks, self, self.blocks, call)
        if self.boundaries is None:
            return apply(x, self.remat)
        of_head = self.look_up_head(tokens)
        rows = [(b, self.look_up_rows(b, tokens, of_head)) for b in self.boundaries]
        segments = Segments(self.segment_size, jax.tree.leaves(x)[0], rows)
        y = apply(segments.open_stream(x), self.remat, segments.wrap_block)
        return segments.close_stream(y)

    def compute_logits(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, tokens, width]` to `[examples, tokens, local_vocab]`."""
        x = self.norm(x)
        if self.vocab_group is not None:
            x = self.vocab_group.copy_to_group(x)
        with label("does", "head"):
            if self.head is None:  # The tied embedding acts as a column-parallel head.
                logits = fp32_einsum("bte,ve->btv", x, self.embed[...])
            else:
                logits = self.head(x, is_copied=True)
        if trained := self._compute_token_logits(x):
            logits = logits.at[..., trained.columns].set(trained.values, mode="drop")
        return logits

    def _compute_token_logits(self, x: jax.Array) -> TokenLogits | None:
        """Returns the logits of any `tokens` of `lora`, given the head's input."""
        if (rows := getattr(self.head or self, TOKEN_ROWS, None)) is None:
            return None
        num_local = self.head.out_shape[0] if self.head else self.embed.shape[0]
        return compute_token_logits(x, rows, num_local, self.vocab_group)

    def gather_logits(self, x: jax.Array) -> jax.Array:
        """Like `compute_logits`, with the tokens and the vocabulary of all devices."""
        if self.sequence_group is not None:  # The gradients are added in fp32.
            x = self.sequence_group.gather_tokens(widen_to_fp32(x)).astype(x.dtype)
        logits, group = self.compute_logits(x), self.vocab_group
        if group is None:
            return logits
        # The last device's logits may end with padding.
        return group.gather_from_group(logits.T).T[..., : self.vocab_size]

    def factor_logits(self, x: jax.Array) -> Logits:
        """Like `compute_logits`, but leaves a long sequence's product to the loss."""
        if not is_long(x.shape[1]):
            return self.compute_logits(x)
        return FactoredLogits(*self._list_factors(x))

    def factor_frozen_logits(self, x: jax.Array) -> Logits:
        """Like `factor_logits`, for a head whose kernel is not trained."""
        is_plain = not (self.vocab_group or getattr(self.head, "adapter", None))
        is_plain = is_plain and not hasattr(self, TOKEN_ROWS)
        # A GPU would have to wait for its host to choose the product's size.
        if is_plain and is_traced_for_cpu() and not is_long(x.shape[1]):
            return FrozenLogits(*self._list_factors(x))
        return self.factor_logits(x)

    def factor_whole_logits(self, x: jax.Array) -> Logits:
        """Like `gather_logits`, but forms no long or sharded product."""
        groups = self.vocab_group, self.sequence_group
        if not (is_long(x.shape[1]) or any(groups)):
            return self.compute_logits(x)
        num_local, num_classes = self.embed.shape[0], self.vocab_size
        return WholeLogits(
            *self._list_factors(x),
            *groups,
            num_classes=num_classes,
            is_class=mark_classes(num_local, num_classes, self.vocab_group),
        )

    def _list_factors(
        self, x: jax.Array
    ) -> tuple[jax.Array, jax.Array, int, TokenLogits | None]:
        """Returns the fields of `FactoredLogits`."""
        x = self.norm(x)
        if self.vocab_group is not None:
            x = self.vocab_group.copy_to_group(x)
        if self.head is None:
            return x, self.embed[...], 0, self._compute_token_logits(x)
        kernel = self.head.kernel[...]
        x = x.astype(jnp.promote_types(x.dtype, kernel.dtype))  # It may be in fp32.
        return x, kernel, 1, self._compute_token_logits(x)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Maps ids `[examples, tokens]` to logits `[examples, tokens, vocab]`."""
        return self.compute_logits(self.compute_features(tokens))

    def compute_features(self, tokens: jax.Array) -> Any:
        """Returns the last block's output."""
        x = self.embed_tokens(tokens)
        document_ids = find_documents(tokens, self.separator, self.sequence_group)

        def call(block: Any, x: jax.Array, shares: TokenShares | None = None) -> Any:
            return block(x, document_ids, shares)

        return self.pass_blocks(tokens, call, x)
