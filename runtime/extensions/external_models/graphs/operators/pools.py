"""Implements PyTorch's pooling, and nearest and bilinear resizing of images.

Most functions here describe the windows of a pool by a table for each spatial dim, of
shape `[windows, kernel]`, that lists the input positions in each window. Positions
outside the input stand for padding.
"""

import math
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.runtime.extensions.external_models.graphs.operators.draws import Sizes
from diamond.runtime.extensions.external_models.graphs.operators.table import row


def expand_settings(rank: int, *settings: Sizes) -> list[Sizes]:
    """Expands settings such as the stride to one integer for each of `rank` dims."""
    return [[int(n) for n in np.broadcast_to(x, rank)] for x in settings]


def _slide(x: Array, rank: int, ceil_mode: bool, *settings: Sizes) -> tuple[Any, Any]:
    """Returns the positions in a pool's windows, and a function that reduces them.

    `settings` are the kernel size, stride, padding and dilation. The returned function
    takes an initial value and a way to combine two values. It ignores the dilation, so
    a dilated pool must not call it, and uses the positions instead.
    """
    kernel, stride, _, _ = lists = expand_settings(rank, *settings)
    windows, ones, pads = [], [1] * (x.ndim - rank), [(0, 0)] * (x.ndim - rank)
    for size, width, step, pad, gap in zip(x.shape[-rank:], *lists, strict=True):
        room = size + 2 * pad - gap * (width - 1) - 1
        last = min(room + step - 1, size + pad - 1) if ceil_mode else room
        starts = lax.iota(int, last // step + 1) * step - pad
        windows.append(starts[:, None] + lax.iota(int, width) * gap)
        pads.append((pad, pad + max(last - room, 0)))
    return windows, lambda start, combine: lax.reduce_window(
        x,
        start,
        combine,
        window_dimensions=[*ones, *kernel],
        window_strides=[*ones, *stride],
        padding=pads,
    )


def _adapt(size: int, count: int) -> Array:
    """Returns the positions in the `count` windows of an adaptive pool over `size`.

    The windows differ in length, so shorter ones are padded with the position `size`.
    """
    edges = lax.iota(int, count + 1)[:, None] * size
    width = (size - math.gcd(size, count) - 1) // count + 2
    positions = edges[:-1] // count + lax.iota(int, width)
    return jnp.where(positions * count < edges[1:], positions, size)


def _find_maxima(x: Array, windows: list[Array]) -> tuple[Array, ...]:
    """Returns each window's maximum and its index.

    If several elements are equal, the first is chosen and gets the whole gradient.
    """
    rank, at = len(windows), jnp.zeros((1, 1), int)
    for size, window in zip(x.shape[-rank:], windows, strict=True):
        # A position in the padding is replaced by the window's first position inside
        # the input. Reading that element twice does not change the maximum.
        first = window.min(1, keepdims=True, where=window >= 0, initial=size)
        inside = jnp.where((window >= 0) & (window < size), window, first)
        at = at[:, None, :, None] * size + inside[:, None]
        at = at.reshape(len(at) * len(window), -1)
    # Without the barrier, JAX 0.12 computes the positions again for each value that it
    # compares, which makes the pool four times as slow.
    at = lax.optimization_barrier(at)
    pixels = jnp.moveaxis(x, -rank - 1, -1)
    pixels = pixels.reshape(-1, math.prod(x.shape[-rank:]), pixels.shape[-1])
    indices = jnp.take_along_axis(at[None], pixels[:, at].argmax(2), 2, mode="clip")
    y = jnp.take_along_axis(pixels, indices, 1, mode="clip")
    shape = (*x.shape[: -rank - 1], *map(len, windows), -1)
    return tuple(jnp.moveaxis(a.reshape(shape), -1, -rank - 1) for a in (y, indices))


def _max_pool(
    rank: int,
    x: Array,
    kernel_size: Sizes,
    stride: Sizes,
    padding: Sizes,
    dilation: Sizes,
    ceil_mode: bool,
) -> tuple[Array, ...]:
    windows, reduce = _slide(
        x, rank, ceil_mode, kernel_size, stride or kernel_size, padding, dilation
    )
    find, own = partial(_find_maxima, x, windows), partial(reduce, -math.inf, lax.max)
    if max(dilation) > 1 or x.dtype.kind != "f":
        return find()
    # Accelerators use XLA's own pooling. On a CPU, XLA's pooling takes four times as
    # long as `_find_maxima`, so a CPU uses `_find_maxima`.
    return lax.platform_dependent(cpu=lambda: find()[0], default=own), find()[1]


def _avg_pool(
    rank: int,
    x: Array,
    kernel_size: Sizes,
    stride: Sizes,
    padding: Sizes,
    ceil_mode: bool,
    count_include_pad: bool,
    divisor_override: int | None,
) -> Any:
    windows, reduce = _slide(
        x, rank, ceil_mode, kernel_size, stride or kernel_size, padding, [1]
    )
    counts = jnp.ones((), x.dtype)
    for size, at in zip(x.shape[-rank:], windows, strict=True):
        pad = -at[0, 0] if count_include_pad else 0
        counts = counts[..., None] * ((at >= -pad) & (at < size + pad)).sum(1)
    return reduce(0.0, lax.add) / (divisor_override or counts)


for _rank in (2, 3):
    row(f"max_pool{_rank}d_with_indices")(partial(_max_pool, _rank))
    row(f"avg_pool{_rank}d")(partial(_avg_pool, _rank))


@row("adaptive_max_pool2d", "adaptive_max_pool3d")
def _adaptive_max_pool(x: Array, output_size: Sizes) -> tuple[Array, ...]:
    return _find_maxima(x, list(map(_adapt, x.shape[-len(output_size) :], output_size)))


@row("_adaptive_avg_pool2d", "_adaptive_avg_pool3d")
def _adaptive_avg_pool(x: Array, output_size: Sizes) -> Array:
    # Each iteration moves one spatial dim to the end and pools it, so the dims end up
    # in their original order.
    for count in output_size:
        x = jnp.moveaxis(x, -len(output_size), -1)
        at = _adapt(x.shape[-1], count)
        x = x[..., at].mean(-1, where=at < x.shape[-1])
    return x


@row("upsample_nearest2d.vec", "upsample_bilinear2d.vec")
def _resize(
    x: Array, output_size: Sizes, scale_factors: Any, align_corners: bool | None = None
) -> Array:
    x = jnp.moveaxis(x, 1, -1)
    for i, size in enumerate(x.shape[1:3]):
        count = output_size[i] if output_size else int(size * float(scale_factors[i]))
        at = lax.iota(jnp.promote_types(x.dtype, "float32"), count)
        step = size / count if output_size else 1 / scale_factors[i]
        take = partial(jnp.take, x, axis=i + 1, mode="clip")
        if align_corners is None:  # The nearest pixel.
            x = take((at * step).astype("float32").astype(int))
        elif count != size:
            aligned = at * ((size - 1) / max(count - 1, 1))
            at = aligned if align_corners else ((at + 0.5) * step - 0.5).clip(0)
            low, share = at.astype(int), (at % 1).reshape(-1, *[1] * (2 - i))
            x = take(low) * (1 - share) + take(low + 1) * share
    return jnp.moveaxis(x, -1, 1)
