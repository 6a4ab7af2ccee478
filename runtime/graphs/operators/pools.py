"""Pooling. Windows are separable, so each row works on one dim after another."""

import math
from functools import partial

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.runtime.graphs.operators.draws import Sizes
from diamond.runtime.graphs.operators.table import row


def _slide(shape: Sizes, ceil_mode: bool, *settings: Sizes) -> list[Array]:
    """Returns, for each dim, the positions in each window as `[windows, kernel]`."""
    windows = []
    for size, kernel, stride, pad, gap in np.broadcast(shape, *settings):
        room = size + 2 * pad - gap * (kernel - 1) - 1
        last = min(room + stride - 1, size + pad - 1) if ceil_mode else room
        starts = lax.iota(int, last // stride + 1) * int(stride) - int(pad)
        windows.append(starts[:, None] + lax.iota(int, kernel)[None] * int(gap))
    return windows


def _adapt(size: int, count: int) -> Array:
    """Returns the positions in `count` windows that cover `size`, padded with -1."""
    edges = lax.iota(int, count + 1)[:, None] * size
    width = (size - math.gcd(size, count) - 1) // count + 2
    positions = edges[:-1] // count + lax.iota(int, width)[None]
    return jnp.where(positions * count < edges[1:], positions, -1)


def _take(x: Array, positions: Array, dim: int, fill: float) -> Array:
    positions = jnp.where(positions < 0, x.shape[dim], positions)
    return jnp.take(x, positions, dim, fill_value=fill)


def _find_maxima(x: Array, windows: list[Array]) -> tuple[Array, Array]:
    flat = lax.collapse(x, x.ndim - len(windows))
    indices = lax.broadcasted_iota(int, flat.shape, flat.ndim - 1).reshape(x.shape)
    for dim in range(-1, -1 - len(windows), -1):
        x = _take(x, windows[dim], dim, -math.inf)
        indices = _take(indices, windows[dim], dim, 0)
        first = x.argmax(dim, keepdims=True)
        is_first = lax.broadcasted_iota(int, x.shape, x.ndim + dim) == first
        x, indices = x.sum(dim, where=is_first), indices.sum(dim, where=is_first)
    return x, indices


def _max_pool(
    rank: int, x: Array, kernel_size: Sizes, stride: Sizes, padding: Sizes,
    dilation: Sizes, ceil_mode: bool,
) -> tuple[Array, Array]:  # fmt: skip
    settings = kernel_size, stride or kernel_size, padding, dilation
    return _find_maxima(x, _slide(x.shape[-rank:], ceil_mode, *settings))


def _avg_pool(
    rank: int, x: Array, kernel_size: Sizes, stride: Sizes, padding: Sizes,
    ceil_mode: bool, count_include_pad: bool, divisor_override: int | None,
) -> Array:  # fmt: skip
    settings = kernel_size, stride or kernel_size, padding, [1]
    for dim, at in enumerate(_slide(x.shape[-rank:], ceil_mode, *settings), -rank):
        pad = int(np.broadcast_to(padding, rank)[dim]) * count_include_pad
        counts = ((at >= -pad) & (at < x.shape[dim] + pad)).sum(1, x.dtype)
        x = _take(x, at, dim, 0).sum(dim)
        if not divisor_override:
            x /= lax.broadcast_in_dim(counts, x.shape, [x.ndim + dim])
    return x / (divisor_override or 1)


for _rank in (2, 3):
    row(f"max_pool{_rank}d_with_indices")(partial(_max_pool, _rank))
    row(f"avg_pool{_rank}d")(partial(_avg_pool, _rank))


@row("adaptive_max_pool2d", "adaptive_max_pool3d")
def _adaptive_max_pool(x: Array, output_size: Sizes) -> tuple[Array, Array]:
    return _find_maxima(x, list(map(_adapt, x.shape[-len(output_size) :], output_size)))


@row("_adaptive_avg_pool2d", "_adaptive_avg_pool3d")
def _adaptive_avg_pool(x: Array, output_size: Sizes) -> Array:
    for dim, count in enumerate(output_size, -len(output_size)):
        at = _adapt(x.shape[dim], count)
        x = _take(x, at, dim, 0).sum(dim)
        x /= lax.broadcast_in_dim((at >= 0).sum(1, x.dtype), x.shape, [x.ndim + dim])
    return x
