"""Recurrent layers as loops, so that a program does not grow with the sequence."""

from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, lax, nn

from diamond.runtime.graphs.operators.draws import Draw, drop_out
from diamond.runtime.graphs.operators.products import apply_linear
from diamond.runtime.graphs.operators.table import row


def _step(kind: str, weights: Any, state: list[Array], x: Array) -> tuple[Any, Array]:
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
    kind: str, x: Array, hx: Any, params: list[Array], has_biases: bool, train: bool,
    num_layers: int, dropout: float, bidirectional: bool, batch_first: bool, draw: Draw,
) -> tuple[Array, ...]:  # fmt: skip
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
