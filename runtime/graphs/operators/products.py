"""Matrix products, attention, embeddings and the activations between them."""

import jax
import jax.numpy as jnp
from jax import Array, lax

from diamond.runtime.graphs.operators.draws import Draw, drop_out
from diamond.runtime.graphs.operators.table import row

row("mm.default", "bmm.default")(lambda x, mat2: x @ mat2)
row("silu")(lambda x: jax.nn.silu(x))
row("_softmax")(lambda x, dim, half_to_float: jax.nn.softmax(x, dim))
row("_log_softmax")(lambda x, dim, half_to_float: jax.nn.log_softmax(x, dim))


@row("addmm.default")
def _addmm(x: Array, mat1: Array, mat2: Array, beta: float, alpha: float) -> Array:
    return alpha * (mat1 @ mat2) + (beta * x if beta else 0)


@row("linear")
def apply_linear(x: Array, weight: Array, bias: Array | None = None) -> Array:
    """Multiplies by a weight in PyTorch's layout, `[out, in]`."""
    y = jnp.inner(x.reshape(-1, x.shape[-1]), weight)
    y = y.reshape(x.shape[:-1] + weight.shape[:-1])
    return y if bias is None else y + jnp.broadcast_to(bias, y.shape)


@row("gelu")
def _gelu(x: Array, approximate: str) -> Array:
    if approximate not in ("none", "tanh"):
        raise ValueError(f"`approximate` is {approximate!r}, not 'none' or 'tanh'")
    return (
        jax.nn.gelu(x) if approximate == "tanh" else x / 2 * (1 + lax.erf(x / 2**0.5))
    )


@row("scaled_dot_product_attention")
def _attend(
    query: Array, key: Array, value: Array, attn_mask: Array | None, dropout_p: float,
    is_causal: bool, scale: float | None, enable_gqa: bool, draw: Draw,
) -> Array:  # fmt: skip
    if enable_gqa:
        key, value = (
            a.repeat(query.shape[-3] // a.shape[-3], -3) for a in (key, value)
        )
    wide = jnp.promote_types(query.dtype, jnp.float32)
    scores = jnp.matmul(query, key.mT, preferred_element_type=wide)
    scores *= query.shape[-1] ** -0.5 if scale is None else scale
    if is_causal:
        scores = jnp.where(jnp.tri(*scores.shape[-2:], dtype=bool), scores, -jnp.inf)
    if attn_mask is not None:
        mask = jnp.broadcast_to(attn_mask, scores.shape)
        scores += jnp.where(mask, 0, -jnp.inf) if mask.dtype == bool else mask
    # A query that may see no key gives zeros, and so does its gradient.
    is_blind = scores.max(-1, keepdims=True) == -jnp.inf
    weights = jnp.where(is_blind, 0, jax.nn.softmax(jnp.where(is_blind, 0, scores)))
    return drop_out(weights, dropout_p, True, draw)[0].astype(value.dtype) @ value


@row("embedding")
def _embed(
    weight: Array, indices: Array, padding_idx: int, scale_grad_by_freq: bool,
    sparse: bool,
) -> Array:  # fmt: skip
    if scale_grad_by_freq:  # The counts would depend on how the batch is split.
        raise ValueError("`scale_grad_by_freq` is not built yet")
    rows = weight.at[indices].get(mode="fill", wrap_negative_indices=False)
    return jnp.where((indices == padding_idx)[..., None], lax.stop_gradient(rows), rows)
