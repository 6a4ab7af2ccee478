"""A plain stand-in for cuDNN's attention, with which a CPU can pretend to be an H100.

It replaces JAX's two primitives, and reads their operands as XLA hands them to cuDNN
(`GetCudnnFlashAttentionOperationGraph` in XLA's `cuda_dnn.cc`). Whatever cuDNN leaves
undefined is NaN here.
"""

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
from jax._src.cudnn import fused_attention_stablehlo as primitives

from diamond.compiler.backend.compat import get_manual_device_kind
from diamond.compiler.kernels import choice
from diamond.compiler.kernels.attention import cudnn

H100 = "NVIDIA H100"


def _run_kernel(*operands, scale, mask_type, sliding_window_length, **_):
    q, k, v, _, lengths, kv_lengths, q_offsets, kv_offsets, _, _, *saved = operands
    num_rows, num_tokens, num_heads, _ = q.shape
    if q_offsets.size:
        assert mask_type == primitives.MaskType.PADDING_CAUSAL
        assert lengths.shape[1] > 1, "XLA ignores the offsets of a single slot"
        assert q_offsets.shape == (num_rows, lengths.shape[1] + 1)
        assert {x.dtype.name for x in (lengths, q_offsets, kv_offsets)} == {"int32"}
    else:
        assert mask_type == primitives.MaskType.CAUSAL
        lengths = kv_lengths = jnp.full(num_rows, num_tokens)
        q_offsets, kv_offsets = (jnp.arange(num_rows) * x[0].size for x in (q, k))
    positions = jnp.arange(num_tokens)
    is_query, is_key = (positions < x.reshape(-1, 1) for x in (lengths, kv_lengths))

    def locate(x, offsets):
        """Returns the token of each slot and position, or one beyond the batch."""
        firsts = offsets.ravel()[: lengths.size, None] // x[0, 0].size
        return jnp.where(is_query, firsts + positions, num_rows * num_tokens)

    def read(x, offsets):
        tokens = x.reshape(-1, *x.shape[2:]).astype("f4")
        slots = tokens.at[locate(x, offsets)].get(mode="fill", fill_value=0)
        return jnp.repeat(slots, num_heads // x.shape[2], axis=2)

    def write(slots, like, offsets):
        slots = slots.reshape(*is_query.shape, like.shape[2], -1, like.shape[3]).sum(3)
        blank = jnp.full((num_rows * num_tokens, *like.shape[2:]), jnp.nan, "f4")
        tokens = blank.at[locate(like, offsets)].set(slots, mode="drop")
        return tokens.reshape(like.shape).astype(like.dtype)

    queries, keys, values = read(q, q_offsets), read(k, kv_offsets), read(v, kv_offsets)
    distances = positions[:, None] - positions
    is_near = (distances >= 0) & (distances < (sliding_window_length or num_tokens))
    is_visible = is_near & is_query[:, None, :, None] & is_key[:, None, None]
    scores = scale * jnp.einsum("sqhd,skhd->shqk", queries, keys)
    sums = saved[0] if saved else jax.nn.logsumexp(scores, 3, where=is_visible)
    weights = jnp.where(is_visible, jnp.exp(scores - sums[..., None]), 0)
    if not saved:
        out = write(jnp.einsum("shqk,skhd->sqhd", weights, values), q, q_offsets)
        return out, jnp.where(is_query[:, None], sums, jnp.nan)
    out, d_out = (read(x, q_offsets) for x in saved[1:])
    d_weights = jnp.einsum("sqhd,skhd->shqk", d_out, values)
    d_mean = jnp.einsum("sqhd,sqhd->shq", d_out, out)[..., None]
    d_scores = scale * weights * (d_weights - d_mean)
    return (
        write(jnp.einsum("shqk,skhd->sqhd", d_scores, keys), q, q_offsets),
        write(jnp.einsum("shqk,sqhd->skhd", d_scores, queries), k, kv_offsets),
        write(jnp.einsum("shqk,sqhd->skhd", weights, d_out), v, kv_offsets),
    )


@contextlib.contextmanager
def stand_in_for_cudnn(*, counts_calls: bool = False) -> Iterator[list[None]]:
    """Replaces the kernel, and yields a list that can get an item for each call."""
    calls: list[None] = []

    def bind(*operands, **params):
        if counts_calls:
            jax.debug.callback(lambda: calls.append(None))
        return _run_kernel(*operands, **params)

    names = "_dot_product_attention_fwd_p", "_dot_product_attention_bwd_p"
    stand_ins = dict.fromkeys(names, SimpleNamespace(bind=bind))
    cudnn._run_cudnn.clear_cache()
    try:
        with mock.patch.multiple(primitives, **stand_ins):
            yield calls
    finally:
        cudnn._run_cudnn.clear_cache()


@contextlib.contextmanager
def pretend_h100() -> Iterator[None]:
    """Gives the steps that are traced here the kernels of an H100, on the CPU."""
    with (
        stand_in_for_cudnn(),
        mock.patch.multiple(
            choice,
            get_manual_device_kind=lambda: get_manual_device_kind() and H100,
            is_traced_for_cpu=lambda: False,
        ),
    ):
        yield
