"""Implements `gated_delta_rule`, the operator for a layer of linear attention.

PyTorch has no such operator, so `graphs/torch_delta_rule.py` declares it. Each head has
a matrix `S` as its state, which maps keys to values. A token with the query `q`, the
key `k`, the value `v`, the decay `a` and the rate `b` takes these steps:

    u = b (v - a k S)      the correction of what the state recalls for the key
    S = a S + outer(k, u)
    output = q S

A loop over single tokens would leave a device idle, so the loop runs over chunks. Let
`D[t, s]` be the product of the decays after token `s` up to token `t`, and `e[t]` that
of all the chunk's decays up to `t`. With a row for each token, and `S` as it was before
the chunk, the corrections solve a triangular system, and the rest is matrix products:

    (I + b (K K' * D) below the diagonal) U = b (V - e K S)
    outputs = e Q S + (Q K' * D) U

The operator is not among `PRODUCTS`, so it computes in fp32 in a run with bf16 too.

Reference: Yang, Kautz and Hatamizadeh, "Gated Delta Networks", arXiv 2412.06464, 2024.
"""

from functools import partial

import jax
import jax.numpy as jnp
from jax import Array, lax

from diamond.compiler.backend.compat.forward_mode import add_forward_mode
from diamond.compiler.kernels.token_blocks import make_zero_after
from diamond.runtime.extensions.external_models.graphs.operators.table import row

CHUNK = 64


@row("gated_delta_rule")
def _apply_delta_rule(
    query: Array,
    key: Array,
    value: Array,
    log_decay: Array,
    rate: Array,
    state: Array,
    documents: Array | None,
) -> tuple[Array, Array]:
    """Returns the outputs, in the shape of `value`, and the state after the last token.

    Args:
        query: `[batch, tokens, heads, key width]`.
        key: The same shape.
        value: `[batch, tokens, heads, value width]`.
        log_decay: The logarithms of the decays, `[batch, tokens, heads]`.
        rate: The same shape.
        state: `[batch, heads, key width, value width]`, before the first token.
        documents: `[batch, tokens]`. The state is emptied wherever this number changes.
    """
    # A stored graph is not trusted, and a dim of size 1 would broadcast in silence.
    if any(getattr(x, "ndim", 0) != 4 for x in (key, value)) or not key.size:
        raise ValueError("`key` and `value` must be `[batch, tokens, heads, width]`")
    batch, length, heads, width = key.shape
    documents = jnp.zeros((batch, length)) if documents is None else documents
    for name, x, shape in (
        ("query", query, key.shape),
        ("value", value, (batch, length, heads, value.shape[3])),
        ("log_decay", log_decay, key.shape[:3]),
        ("rate", rate, key.shape[:3]),
        ("state", state, (batch, heads, width, value.shape[3])),
        ("documents", documents, key.shape[:2]),
    ):
        if getattr(x, "shape", None) != shape:
            raise ValueError(f"`{name}` must be a tensor of shape {shape}")
    # A decay of zero at a document's first token forgets all that came before.
    is_first = jnp.diff(documents, prepend=documents[:, :1]) != 0
    log_decay = jnp.where(is_first[..., None], -jnp.inf, log_decay)
    size = min(CHUNK, length)

    def split(x: Array) -> Array:
        """Returns `[chunks, batch, heads, size, width]`. Padding changes no state."""
        x = jnp.pad(x, [(0, 0), (0, -length % size), (0, 0), (0, 0)])
        return x.reshape(batch, -1, size, *x.shape[2:]).transpose(1, 0, 3, 2, 4)

    chunks = [*map(split, (query, key, value, log_decay[..., None], rate[..., None]))]
    run = add_forward_mode(lambda inputs, _: _run_chunks(*inputs))
    state, y = run((state, chunks), None)
    return lax.collapse(y.transpose(1, 0, 3, 2, 4), 1, 3)[:, :length], state


@jax.custom_vjp
def _run_chunks(state: Array, chunks: list[Array]) -> tuple[Array, Array]:
    """Computes `lax.scan(_run_chunk, state, chunks)`.

    A scan and its derivative would start their results from constant zeros, which XLA
    allocates for all blocks at once. These loops write into arrays of their own.
    """
    return _run_forward(state, chunks)[0]


def _run_forward(
    state: Array, chunks: list[Array]
) -> tuple[tuple[Array, Array], tuple[Array, list[Array]]]:
    """Also returns what the backward pass keeps: each chunk and the state before it."""
    zero, (state, chunks) = make_zero_after((state, chunks))
    _, _, values, _, _ = chunks

    def advance(index: Array, carry: tuple[Array, ...]) -> tuple[Array, ...]:
        state, states, outputs = carry
        new_state, output = _run_chunk(state, [x[index] for x in chunks])
        return new_state, _write(states, index, state), _write(outputs, index, output)

    states = jnp.full((len(values), *state.shape), zero)
    start: tuple[Array, ...] = state, states, jnp.full(values.shape, zero)
    state, states, outputs = lax.fori_loop(0, len(values), advance, start)
    return (state, outputs), (states, chunks)


def _run_backward(
    residuals: tuple[Array, list[Array]], cotangents: tuple[Array, Array]
) -> tuple[Array, list[Array]]:
    """Computes each chunk again, from the last one on, and returns the gradients."""
    states, chunks = residuals
    zero, (d_state, d_outputs) = make_zero_after(cotangents)

    def go_back(
        carry: tuple[Array, list[Array]], index: Array
    ) -> tuple[tuple[Array, list[Array]], None]:
        d_state, d_chunks = carry
        _, pull_back = jax.vjp(_run_chunk, states[index], [x[index] for x in chunks])
        d_state, d_chunk = pull_back((d_state, d_outputs[index]))
        pairs = zip(d_chunks, d_chunk, strict=True)
        return (d_state, [_write(stack, index, x) for stack, x in pairs]), None

    start = d_state, [jnp.full(x.shape, zero) for x in chunks]
    return lax.scan(go_back, start, jnp.arange(len(states)), reverse=True)[0]


_run_chunks.defvjp(_run_forward, _run_backward)


def _write(stack: Array, index: Array, entry: Array) -> Array:
    written: Array = lax.dynamic_update_index_in_dim(stack, entry, index, axis=0)
    return written


def _run_chunk(state: Array, chunk: list[Array]) -> tuple[Array, Array]:
    """Returns the state after a chunk, and the chunk's outputs."""
    query, key, value, log_decay, rate = chunk
    # Each span of tokens is summed on its own. A difference of two running sums would
    # lose its digits after a strong decay, and be NaN after the start of a document.
    spans = jnp.tril(log_decay.repeat(key.shape[2], 3), -1).cumsum(2)
    between = jnp.tril(jnp.exp(spans))
    since_start = jnp.exp(log_decay.cumsum(2))
    inverse = _invert_triangle(rate * (key @ key.mT) * between)
    corrections = inverse @ (rate * (value - since_start * (key @ state)))
    outputs = since_start * (query @ state) + (query @ key.mT * between) @ corrections
    written = (key.mT * between[:, :, -1:]) @ corrections
    return since_start[:, :, -1:] * state + written, outputs


def _invert_triangle(matrix: Array) -> Array:
    """Inverts the identity plus the part of `matrix` below its diagonal.

    Each round joins pairs of inverted blocks on the diagonal, since `[[A, 0], [C, B]]`
    has `-inv(B) C inv(A)` in the corner of its inverse. That takes only products, which
    XLA can shard and the cost model counts. A series of the matrix's powers would too,
    but its terms grow beyond all precision if the keys are alike.
    """
    index = jnp.arange(size := matrix.shape[-1])
    multiply = partial(jnp.matmul, precision="highest")

    def take_corners(level: int) -> Array:
        # A row and a column first share a block at their highest unequal bit.
        return jnp.tril((index[:, None] ^ index) >> level == 1) * matrix

    inverse = jnp.eye(size, dtype=matrix.dtype) - take_corners(0)
    for level in range(1, (size - 1).bit_length()):
        inverse -= multiply(multiply(inverse, take_corners(level)), inverse)
    return inverse
