"""Causal self-attention for the built-in transformer.

Supports rotary position embeddings (RoPE; Su et al. 2021, arXiv 2104.09864),
grouped-query attention (Ainslie et al. 2023, arXiv 2305.13245), QK normalization,
sliding windows and document masks. Tensor parallelism shards the heads, and sequence
parallelism shards the tokens. `compiler/kernels/attention/` has the kernels.
"""

import math
from collections.abc import Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.typing import DTypeLike
from numpy.typing import NDArray

from diamond.compiler.kernels.attention.table import attend_on_device
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.kernels.token_blocks import is_long
from diamond.compiler.parallelism.layers.head_shares import HeadShares
from diamond.compiler.parallelism.layers.token_shares import TokenShares
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.sequence import SequenceGroup
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling, Transformer
from diamond.runtime.core.models.layers import Dense, Dims, RmsNorm


class Attention(nnx.Module):
    """Causal multi-head self-attention with input and output projections.

    Args:
        config: Transformer hyperparameters. With fewer `kv_heads` than `heads`, the
            fused `qkv` projection is replaced by separate `q` and `kv` projections.
        axes: Device groups that shard the heads and the tokens.

    Raises:
        ValueError: If the query heads cannot be divided evenly among the key heads.
    """

    def __init__(self, config: Transformer, axes: ModelAxes = UNSHARDED) -> None:
        width, num_heads = config.width, config.heads
        head_dim = config.head_dim or width // num_heads
        # A tuple is a static attribute, whereas NNX would treat an array as state.
        use_rope = config.positions == "rope"
        self.freqs = tuple(compute_rope_freqs(config, head_dim)) if use_rope else None
        self.sequence_group = axes.sequence
        self.window = config.window
        std = 1 / math.sqrt(width)
        has_bias = config.bias != "none"
        make_dense = partial(Dense, (width,), std=std, use_bias=has_bias, axes=axes)
        num_kv_heads = config.kv_heads or num_heads
        self.is_grouped = num_kv_heads != num_heads
        if num_heads % num_kv_heads:
            raise ValueError(
                f"cannot divide {num_heads} query heads evenly among {num_kv_heads} "
                "key/value heads"
            )
        is_sharded = axes.local_size("heads", num_heads) != num_heads
        group = axes.tensor if is_sharded else None
        if self.is_grouped:
            dims: Dims = ("embed", "heads", "head_dim")
            self.q = make_dense((num_heads, head_dim), dims)
            dims = ("embed", "kv", "kv_heads", "head_dim")
            heads = None
            if group is not None and num_kv_heads % group.size:
                heads = HeadShares(group, num_heads, num_kv_heads)
            self.kv = make_dense((2, num_kv_heads, head_dim), dims, head_shares=heads)
        else:
            dims = ("embed", "qkv", "heads", "head_dim")
            self.qkv = make_dense((3, num_heads, head_dim), dims)
        self.out = Dense(
            (num_heads, head_dim),
            (width,),
            ("heads", "head_dim", "embed"),
            # Scale down by the number of residual branches, two per block, as in GPT-2.
            std=1 / math.sqrt(2 * config.layers * num_heads * head_dim),
            use_bias=config.bias == "all",
            axes=axes,
        )
        # All heads share the QK norm scales, so sharded heads give partial gradients.
        make_norm = partial(RmsNorm, head_dim, eps=config.norm_eps, group=group)
        self.q_norm = make_norm() if config.qk_norm else None
        self.k_norm = make_norm() if config.qk_norm else None

    def __call__(
        self,
        x: jax.Array,
        document_ids: jax.Array | None = None,
        shares: TokenShares | None = None,
    ) -> jax.Array:
        """Applies self-attention and returns an array shaped like `x`.

        Args:
            x: Activations, `[examples, tokens, width]`.
            document_ids: From `find_documents`. Tokens attend within their document.
            shares: If given, `x` is only this device's share of the tokens.
        """
        if self.is_grouped:
            x = self.q.copy_input(x, shares)
            q = self.q(x, is_copied=True)
            k, v = unstack(self.kv(x, is_copied=True), 2)
        else:
            q, k, v = unstack(self.qkv(x, shares), 2)
        if self.q_norm is not None and self.k_norm is not None:
            q, k = self.q_norm(q), self.k_norm(k)
        if self.freqs is not None:
            q = apply_rope(q, self.sequence_group, self.freqs)
            k = apply_rope(k, self.sequence_group, self.freqs)
        if self.is_grouped and (heads := self.kv.head_shares) is not None:
            k, v = heads.repeat_for_queries(k), heads.repeat_for_queries(v)
        attend = partial(causal_attention, window=self.window)
        if self.sequence_group is not None:
            attended = self.sequence_group.attend(q, k, v, attend, document_ids)
            return self.out(attended, shares)
        return self.out(attend(q, k, v, document_ids), shares)


def unstack(x: jax.Array, dim: int) -> list[jax.Array]:
    """Splits `x` into its slices along `dim`, removing that dim.

    The gradient of a split is a single concatenation. Indexing would instead sum one
    zero-padded, full-size array per slice.
    """
    return [part.squeeze(dim) for part in jnp.split(x, x.shape[dim], dim)]


def causal_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None = None,
    window: int | None = None,
) -> jax.Array:
    """Computes causally masked `softmax(q k / sqrt(head_dim)) v`.

    The built-in `transformer` uses the same attention. In bf16 and from 128 tokens on,
    it takes the accelerator's fused kernel. Without a kernel, it works in blocks beyond
    1,024 tokens. In both cases it never holds a score for each pair of tokens, and has
    no forward-mode derivative. The kernels have no second derivative either, so a loss
    that takes a derivative itself gets none of them. `DIAMOND_ATTENTION=blockwise`
    turns them off. `diamondc explain` names the attention that the scheme's `device`
    gets, and a run warns if an accelerator works in blocks.

    Neither kernel has been run on its device. A TPU uses Pallas's splash attention, and
    an NVIDIA GPU from Ampere on uses cuDNN, each only for certain sizes of heads.
    Packed documents need cuDNN 9.18.1 or newer, except on an H100, H200 or B200. The
    backward pass of packed documents needs a workspace of about 2 GiB, which a
    compilation without the GPU does not count. Ring attention has no kernel, and
    neither has a model that XLA divides among the devices.

    A kernel is first tried on the device. If it fails on any host of a mesh, or is more
    than 4 % away from blockwise attention, Diamond warns and no host uses it.

    Args:
        q: Queries, `[examples, tokens, heads, head_dim]`.
        k: Keys, `[examples, tokens, kv_heads, head_dim]`. `kv_heads` divides `heads`.
        v: Values, with the same shape as `k`.
        document_ids: Optional ids, `[examples, tokens]`, to mask attention
            between documents.
        window: If set, each token attends to at most this many tokens, itself included.

    Returns:
        An array shaped like `q`, in the dtype of `v`. The softmax uses at least fp32.

    Raises:
        ValueError: If the shapes do not fit each other.
    """
    # A TPU uses Pallas's splash attention, for heads of 64, 128 or 256 and up to 65,536
    # tokens, unless JAX's 64-bit mode or `jax_default_matmul_precision` is set. An
    # NVIDIA GPU from Ampere on uses cuDNN, for heads of up to 128 in multiples of 8,
    # and from cuDNN 9.18.1 on for any number of packed documents. An H100, H200 or B200
    # takes those with any cuDNN, and is also tried with heads of up to 256.
    fits = q.ndim == k.ndim == 4 and q.shape[2] % k.shape[2] == 0
    if not (fits and k.shape == v.shape == (*q.shape[:2], k.shape[2], q.shape[3])):
        raise ValueError(
            "`causal_attention` takes `[examples, tokens, heads, head_dim]`, where the "
            f"heads of `k` and `v` divide those of `q`, not {q.shape}, {k.shape} and "
            f"{v.shape}"
        )
    return attend_on_device(q, k, v, document_ids, window)


def compute_rope_freqs(config: Transformer, head_dim: int) -> NDArray[np.float64]:
    """Returns the RoPE frequencies in radians per token, `[head_dim / 2]`.

    Args:
        config: Supplies the base `rope_theta` and the optional `rope_scaling`.
        head_dim: Number of channels per head. Must be even.

    Example:
        >>> config = Transformer(rope_theta=100.0)
        >>> compute_rope_freqs(config, head_dim=4).tolist()
        [1.0, 0.1]
    """
    freqs = config.rope_theta ** (-np.arange(0, head_dim, 2) / head_dim)
    match config.rope_scaling:
        case LinearScaling(factor=factor):
            return freqs / factor
        case Llama3Scaling(factor=factor, low=low, high=high, context=context):
            rotations = freqs * context / (2 * np.pi)
            # Frequencies with under `low` rotations per original context are divided by
            # `factor`, frequencies above `high` are unchanged, and the rest are
            # blended.
            blend = np.clip((rotations - low) / (high - low), 0, 1)
            return freqs * (blend + (1 - blend) / factor)
    return freqs


def apply_rope(
    x: jax.Array, sequence_group: SequenceGroup | None, freqs: Sequence[float]
) -> jax.Array:
    """Rotates the channel pairs `(i, i + head_dim / 2)` by position-dependent angles.

    Args:
        x: Queries or keys, `[examples, local_tokens, heads, head_dim]`.
        sequence_group: Devices that split the tokens, or None if `x` has them all.
        freqs: Frequencies from `compute_rope_freqs`.
    """
    num_tokens = x.shape[1] * (sequence_group.size if sequence_group else 1)
    x32 = widen_to_fp32(x)
    if is_long(num_tokens):
        cos, sin = _compose_rotations(num_tokens, tuple(freqs), x32.dtype)
    else:
        cos, sin = _tabulate_rotations(range(num_tokens), freqs, x32.dtype)
    if sequence_group is not None:
        cos, sin = sequence_group.select_local(cos), sequence_group.select_local(sin)
    a, b = jnp.split(x32, 2, axis=-1)
    rotated = jnp.concatenate([a * cos - b * sin, a * sin + b * cos], axis=-1)
    return rotated.astype(x.dtype)


def _tabulate_rotations(
    positions: range, freqs: Sequence[float], dtype: DTypeLike
) -> tuple[jax.Array, jax.Array]:
    """Returns cosines and sines as constants, `[positions, 1, head_dim / 2]`."""
    # NumPy computes the table in fp64 at trace time.
    angles = (np.asarray(positions)[:, None] * np.asarray(freqs))[:, None, :]
    return jnp.asarray(np.cos(angles), dtype), jnp.asarray(np.sin(angles), dtype)


@partial(jax.jit, static_argnums=(0, 1, 2))  # All layers share one pair of tables.
def _compose_rotations(
    num_tokens: int, freqs: tuple[float, ...], dtype: DTypeLike
) -> tuple[jax.Array, jax.Array]:
    """Like `_tabulate_rotations`, from two tables of about `sqrt(tokens)` rows.

    A position is the sum of a coarse and a fine one, and their rotations compose.
    Multiplying in fp32 instead would put the angle of token 100,000 off by up to 0.004.
    """
    stride = math.isqrt(num_tokens)
    coarse = _tabulate_rotations(range(0, num_tokens, stride), freqs, dtype)
    cos_a, sin_a = (table[:, None] for table in coarse)
    cos_b, sin_b = _tabulate_rotations(range(stride), freqs, dtype)
    cos = (cos_a * cos_b - sin_a * sin_b).reshape(-1, 1, len(freqs))
    sin = (sin_a * cos_b + cos_a * sin_b).reshape(-1, 1, len(freqs))
    return cos[:num_tokens], sin[:num_tokens]
