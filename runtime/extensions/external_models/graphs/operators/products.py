"""Implements matrix products, attention, embeddings and recurrent layers.

The activations `gelu`, `silu` and `softmax` are here too. All take the arguments of
PyTorch's operators, as `table.py` describes.
"""

from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, lax, nn, ops

from diamond.compiler.kernels.quantized_matmul.linear import Kernel, apply_kernel
from diamond.runtime.extensions.external_models.graphs.operators.draws import (
    Draw,
    drop_out,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import row

row("mm.default", "bmm.default")(lambda x, mat2: x @ mat2)
row("silu")(lambda x: nn.silu(x))
row("_softmax")(lambda x, dim, half_to_float: nn.softmax(x, (dim,)[: x.ndim]))
row("_log_softmax")(lambda x, dim, half_to_float: nn.log_softmax(x, (dim,)[: x.ndim]))


@row("addmm.default")
def _addmm(x: Array, mat1: Array, mat2: Kernel, beta: float, alpha: float) -> Array:
    return alpha * apply_kernel(jnp.matmul, mat1, mat2) + (beta * x if beta else 0)


@row("linear")
def apply_linear(x: Array, weight: Kernel, bias: Array | None = None) -> Array:
    """Multiplies by a weight in PyTorch's layout, `[out, in]`."""
    y = apply_kernel(jnp.inner, lax.collapse(x, 0, -1), weight)
    y = y.reshape(x.shape[:-1] + weight.shape[:-1])
    return y if bias is None else y + bias


@row("gelu")
def _gelu(x: Array, approximate: str) -> Array:
    # The usual formula with `tanh` is rewritten with a sigmoid, which XLA computes more
    # accurately far from 0.
    if approximate == "tanh":
        return x * nn.sigmoid((8 / jnp.pi) ** 0.5 * (x + 0.044715 * x**3))
    if approximate != "none":
        raise ValueError(f"`approximate` is {approximate!r}, not 'none' or 'tanh'")
    return x / 2 * (1 + lax.erf(x * 0.5**0.5))


@row("scaled_dot_product_attention")
def _attend(
    query: Array,
    key: Array,
    value: Array,
    attn_mask: Array | None,
    dropout_p: float,
    is_causal: bool,
    scale: float | None,
    enable_gqa: bool,
    draw: Draw,
) -> Array:
    if enable_gqa:
        heads = query.shape[-3]
        key, value = (a.repeat(heads // a.shape[-3], -3) for a in (key, value))
    wide = jnp.promote_types(query.dtype, jnp.float32)
    scores = jnp.matmul(query, key.mT, preferred_element_type=wide)
    scores *= query.shape[-1] ** -0.5 if scale is None else scale
    if is_causal:
        scores += jnp.triu(jnp.full(scores.shape[-2:], -jnp.inf), 1)
    if attn_mask is not None:
        is_bool = attn_mask.dtype == bool
        scores += jnp.where(attn_mask, 0, -jnp.inf) if is_bool else attn_mask
    # If the mask hides all keys from a query, the softmax would be NaN. Such a query
    # gets an output and a gradient of zero instead.
    is_blind = scores.max(-1, keepdims=True) == -jnp.inf
    weights = jnp.where(is_blind, 0, nn.softmax(jnp.where(is_blind, 0, scores)))
    return drop_out(weights, dropout_p, True, draw)[0].astype(value.dtype) @ value


@row("embedding")
def _embed(
    weight: Any, indices: Any, padding_idx: int, scale_grad_by_freq: bool, sparse: bool
) -> Array:
    # `scale_grad_by_freq` divides an embedding's gradient by how often its index occurs
    # in the batch. A device sees only its own part of the batch, so the result would
    # depend on the number of devices. The option is therefore refused.
    if scale_grad_by_freq:
        raise ValueError("`scale_grad_by_freq` is not built yet")
    rows = weight.at[indices].get(mode="fill", wrap_negative_indices=False)
    return jnp.where((indices == padding_idx)[..., None], lax.stop_gradient(rows), rows)


@row("_embedding_bag", "_embedding_bag_forward_only")
def _embed_bags(
    weight: Array,
    indices: Array,
    offsets: Array,
    scale_grad_by_freq: bool,
    mode: int,
    sparse: bool,
    per_sample_weights: Any,
    include_last_offset: bool,
    padding_idx: int,
) -> tuple[Array]:
    """Returns the sum, mean or maximum of each bag of embeddings.

    PyTorch's operator has further results, which only its own backward pass reads, so
    they are left out here.
    """
    rows = _embed(weight, indices, padding_idx, scale_grad_by_freq, sparse)
    rows *= 1 if per_sample_weights is None else per_sample_weights[:, None]
    at, count = jnp.arange(len(indices)), len(offsets) - include_last_offset
    bags = jnp.searchsorted(offsets, at, "right") - 1
    bags = jnp.where(indices == padding_idx, count, bags)
    if mode == 1:  # The mean.
        rows /= jnp.bincount(bags, length=count + 1)[bags, None]
    elif mode == 2:  # The first maximum.
        is_less = rows < ops.segment_max(rows, bags, count)[bags]
        first = ops.segment_min(jnp.where(is_less, len(at), at[:, None]), bags, count)
        rows *= first[bags] == at[:, None]
    elif mode != 0:
        raise ValueError(f"`mode` is {mode!r}, not 0, 1 or 2")
    return (ops.segment_sum(rows, bags, count),)


def _step(kind: str, weights: Any, state: list[Array], x: Array) -> tuple[Any, Array]:
    """Advances a recurrent cell by one time step, and returns its state and output.

    `x` is the step's input, already multiplied by the input weights.
    """
    h = apply_linear(state[0], *weights[:2])
    if kind == "lstm":
        enter, keep, new, show = jnp.split(x + h, 4, -1)
        cell = nn.sigmoid(keep) * state[1] + nn.sigmoid(enter) * jnp.tanh(new)
        h = nn.sigmoid(show) * jnp.tanh(cell)
        h = apply_linear(h, weights[2]) if weights[2:] else h
        return [h, cell], h
    if kind == "gru":
        reset, keep, _ = jnp.split(nn.sigmoid(x + h), 3, -1)
        new = jnp.tanh(jnp.split(x, 3, -1)[2] + reset * jnp.split(h, 3, -1)[2])
        h = new + keep * (state[0] - new)
    else:
        h = jnp.tanh(x + h) if kind == "rnn_tanh" else nn.relu(x + h)
    return [h], h


def _recur(
    kind: str,
    x: Array,
    hx: Any,
    params: list[Array],
    has_biases: bool,
    train: bool,
    num_layers: int,
    dropout: float,
    bidirectional: bool,
    batch_first: bool,
    draw: Draw,
) -> tuple[Array, ...]:
    """Runs an LSTM, GRU or plain RNN, and returns its outputs and final states.

    The loop over time steps is a `lax.scan`, so that the compiled program does not grow
    with the sequence.
    """
    time, ways = 1 if batch_first else 0, 2 if bidirectional else 1
    count, ends = len(params) // num_layers // ways, []
    for layer in range(num_layers):
        x, outputs = drop_out(x, dropout if layer else 0, train, draw)[0], []
        for i in range(layer * ways, (layer + 1) * ways):
            w_input, w_hidden, *rest = params[i * count : (i + 1) * count]
            bias, *others = rest if has_biases else (None, None, *rest)
            gates = apply_linear(x, w_input, bias).swapaxes(0, time)
            state = [h[i] for h in (hx if kind == "lstm" else [hx])]
            step = partial(_step, kind, (w_hidden, *others))
            state, y = lax.scan(step, state, gates, reverse=i % ways == 1)
            ends.append(state)
            outputs.append(y.swapaxes(0, time))
        x = jnp.concatenate(outputs, -1)
    return x, *map(jnp.stack, zip(*ends, strict=True))


for _kind in ("lstm", "gru", "rnn_tanh", "rnn_relu"):
    row(f"{_kind}.input")(partial(_recur, _kind))
