"""Calls the fused kernels of attention: Pallas's on TPUs, and cuDNN's on GPUs."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.backend.compat.private import get_private


def make_splash_kernel(
    num_heads: int,
    num_tokens: int,
    block_size: int,
    window: int | None,
    interpret: bool,
    output_name: str | None = None,
) -> Callable[..., Any]:
    """Returns Pallas's causal attention for TPUs, `(q, k, v, document_ids) -> out`.

    It takes one example, `[heads, tokens, head_dim]`, and does not scale the queries.
    `output_name` is the `checkpoint_name` of the results that its backward pass needs.
    """
    from jax.experimental.pallas.ops.tpu import splash_attention

    splash: Any = splash_attention
    reach = window or num_tokens
    hidden = np.zeros((block_size, block_size), bool)
    visible = ~hidden

    class Mask(splash.LocalMask):  # type: ignore[misc]
        # Pallas inspects every pair of blocks while tracing. Computing each entry would
        # take a minute for 65,536 tokens.
        def __getitem__(self, index: tuple[slice, slice]) -> Any:
            distance = index[0].start - index[1].start
            if distance < 0 or distance - block_size + 1 >= reach:
                return hidden
            if distance > 0 and distance + block_size <= reach:
                return visible
            return super().__getitem__(index)

    mask = Mask((num_tokens, num_tokens), (window and window - 1, 0), offset=0)
    # Two kernels for the backward pass: a single one stores dq once per block of keys.
    names = ("q", "kv", "q_dkv", "kv_dkv", "q_dq", "kv_dq")
    kernel = splash.make_splash_mha(
        splash.MultiHeadMask([mask] * num_heads),
        block_sizes=splash.BlockSizes(**{f"block_{n}": block_size for n in names}),
        head_shards=1,
        q_seq_shards=1,
        residual_checkpoint_name=output_name,
        interpret=interpret,
    )
    return lambda q, k, v, ids: kernel(
        q, k, v, None if ids is None else splash.SegmentIds(ids, ids)
    )


def read_cudnn_version() -> int:
    """Returns the version of cuDNN, as 91801 for 9.18.1, or 0 without JAX's plugin."""
    versions = get_private("cuda_versions")
    return int(versions.cudnn_get_version()) if versions else 0


def read_cuda_version() -> int:
    """Returns the version of CUDA, as 13030 for 13.3, or 0 without JAX's plugin."""
    versions = get_private("cuda_versions")
    return int(versions.cuda_runtime_get_version()) if versions else 0


def call_cudnn_attention(
    arrays: Sequence[jax.Array],
    segments: Sequence[jax.Array] | None,
    window: int | None,
) -> tuple[jax.Array, ...]:
    """Calls cuDNN's causal attention, or its backward pass.

    This binds the primitives beneath JAX's own wrapper. That wrapper needs the GPU even
    to trace, hides the backward pass's inputs from `remat`, and in JAX 0.10.2 gives
    packed keys the offsets of the queries, which is wrong for grouped heads
    (jax-ml/jax#39521).

    Args:
        arrays: `(q, k, v)` for the forward pass, each `[B, T, heads, head_dim]`, or
            `(q, k, v, out, sums, d_out)` for the backward pass.
        segments: For packed rows with M slots each, `int32` arrays of the segments'
            lengths `[B, M]`, and of their offsets in `q` and in `k` `[B, M + 1]`. cuDNN
            reads each array flat, and an offset counts the values from the start of the
            batch. An unused slot must have the length 0.
        window: If set, each token attends to at most this many tokens, itself included.

    Returns:
        `(out, sums)` or `(dq, dk, dv)`, undefined for a token that is in no segment.
        `sums` has the log-sum-exp of each query's scores, `[B * M, heads, T]`.
    """
    q, k, v, *saved = arrays
    unused = jax.numpy.zeros(0, q.dtype)
    lengths, q_offsets, kv_offsets = segments or (unused,) * 3
    # The unused operands are a bias and two tables of pages.
    operands = q, k, v, unused, lengths, lengths, q_offsets, kv_offsets, unused, unused
    masks = get_private("MaskType")
    params = {
        "scale": q.shape[3] ** -0.5,
        "seed": 0,
        "dropout_rate": 0.0,
        "variadic_args": (False, False),  # There is no bias, nor a gradient of one.
        "mask_type": masks.PADDING_CAUSAL if segments else masks.CAUSAL,
        "layout": get_private("AttentionLayout").BTNH.value,
        "sliding_window_length": window,
        "score_mod_name": None,
        "score_mod_jaxpr": None,
    }
    if not saved:
        forward = get_private("_dot_product_attention_fwd_p")
        return tuple(forward.bind(*operands, **params, is_training=True))
    out, sums, d_out = saved
    backward = get_private("_dot_product_attention_bwd_p")
    return tuple(backward.bind(*operands, sums, out, d_out, **params))
