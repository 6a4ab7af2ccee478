"""Implements PyTorch's convolutions, with faster forms for CPUs.

PyTorch puts the channels first. Each convolution here moves them last and back again,
and XLA cancels those moves between consecutive layers.

Accelerators use XLA's own convolution. On a CPU, some of XLA's kernels are slow, so the
three cases below are computed in other ways. A *tap* is one position in the kernel, and
a *patch* holds the inputs under the kernel for one output pixel.

- The gradient of a weight is a matrix product of the patches and the output's gradient.
- A convolution over few pixels is a matrix product of the patches and the weight.
- A depthwise convolution is a sum of shifted slices of the input, one for each tap.
"""

from collections import namedtuple
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.runtime.hub.graphs.operators.draws import Sizes
from diamond.runtime.hub.graphs.operators.pools import expand_settings
from diamond.runtime.hub.graphs.operators.products import apply_linear
from diamond.runtime.hub.graphs.operators.table import row

# This many patches of the input are multiplied at a time, so that they stay in the
# cache.
_MAX_PATCHES = 1024
_RUNS = lax.GatherDimensionNumbers((1,), (), (0,))
# `dilation` spaces out the kernel. `spread` spaces out the input, which is how a
# transposed convolution is computed.
_Window = namedtuple("_Window", "stride pads spread dilation groups")


@row("convolution")
def _convolution(
    x: Array,
    weight: Array,
    bias: Array | None,
    stride: Sizes,
    padding: Sizes,
    dilation: Sizes,
    transposed: bool,
    output_padding: Sizes,
    groups: int,
) -> Array:
    settings = stride, padding, dilation, output_padding, [1]
    stride, low, dilation, extra, spread = expand_settings(x.ndim - 2, *settings)
    pads = [(p, p) for p in low]
    if transposed:
        weight = weight.reshape(groups, -1, *weight.shape[1:]).swapaxes(1, 2)
        weight = jnp.flip(lax.collapse(weight, 0, 2), range(2, x.ndim))
        dims = zip(weight.shape[2:], dilation, low, extra, strict=True)
        pads = [(d * (k - 1) - p, d * (k - 1) - p + e) for k, d, p, e in dims]
        stride, spread = spread, stride
    window = _Window(stride, pads, spread, dilation, groups)
    # XLA's convolution first copies the weight into another layout. If the input has
    # few pixels compared with the number of output channels, the weight is large beside
    # the input. It is then cheaper to copy the input into patches, and to leave the
    # weight as it is.
    is_small = x[:, 0].size <= 2 * len(weight) * np.prod(stride) and not transposed
    shifts = is_small if groups == 1 else weight.shape[:2] == (groups, 1)
    on_cpu: Any = partial(_convolve_on_cpu, window)
    # A small or depthwise convolution with at most 49 taps is computed from shifted
    # slices of the input. The backward pass recomputes the slices, so that they need
    # not be stored.
    if shifts and 0 < weight[0, 0].size < 50:
        on_cpu = jax.checkpoint(partial(_convolve_shifts, window), prevent_cse=False)
    x, own = jnp.moveaxis(x, 1, -1), partial(_convolve, window)
    y = lax.platform_dependent(x, weight, cpu=on_cpu, default=own)
    return jnp.moveaxis(y if bias is None else y + bias, -1, 1)


def _convolve(window: _Window, x: Array, weight: Array) -> Array:
    last = (0, x.ndim - 1, *range(1, x.ndim - 1))
    dims = lax.ConvDimensionNumbers(last, tuple(range(x.ndim)), last)
    return lax.conv_general_dilated(x, weight, *window[:4], dims, window.groups)


def _pad(window: _Window, x: Array) -> Array:
    edges = [(*p, s - 1) for p, s in zip(window.pads, window.spread, strict=True)]
    wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
    return lax.pad(wide, wide.dtype.type(0), [(0, 0, 0), *edges, (0, 0, 0)])


def _convolve_shifts(window: _Window, x: Array, weight: Array) -> Array:
    """Convolves by taking one shifted slice of the input for each tap of the kernel.

    The convolution must have a single group, or be depthwise.
    """
    padded, parts = _pad(window, x), {}
    for tap in np.ndindex(weight.shape[2:]):
        dims = zip(tap, weight.shape[2:], window.dilation, window.stride, strict=True)
        at = [slice(t * d, (t + 1 - k) * d or None, s) for t, k, d, s in dims]
        parts[tap] = padded[:, *at]
    if window.groups > 1:
        return jnp.asarray(sum(parts[t] * weight[:, 0, *t] for t in parts), x.dtype)
    patches = lax.optimization_barrier(jnp.stack([*parts.values()], -2, dtype=x.dtype))
    return apply_linear(lax.collapse(patches.mT, -2), lax.collapse(weight, 1))


def _pull_back(window: _Window, saved: Any, dy: Array) -> tuple[Array, Array]:
    """Returns the gradients of a convolution's input and weight, on a CPU.

    XLA's own gradient of the weight is very slow with groups or inside a loop. Here it
    is a sum of matrix products, each over at most `_MAX_PATCHES` patches.
    """
    dx, _ = jax.vjp(partial(_convolve, window), *saved)[1](dy)
    # The optimization barriers in this function make XLA store their arguments, such as
    # the padded input, as arrays of their own. XLA would otherwise fuse their
    # computation into the loop that reads them, and could not vectorize that loop.
    x, dy = lax.optimization_barrier((_pad(window, saved[0]), dy))
    (outputs, inputs, *kernel), (stride, *_, dilation, groups) = saved[1].shape, window
    offsets = lax.iota(int, x.size).reshape(x.shape)[..., 0]

    def add(total: Array, part: tuple[Array, Array]) -> tuple[Array, None]:
        at = lax.optimization_barrier((part[0][:, None] + taps[::run]).reshape(-1, 1))
        patches = lax.gather(x.ravel(), at, _RUNS, [run * x.shape[-1]])
        patches = patches.reshape(size, len(taps), -1, inputs)
        return total + jnp.einsum("pgo,ptgi->goti", part[1], patches), None

    starts, taps = (
        offsets[:, *(slice(0, None, n) for n in steps)][*map(slice, sizes)].ravel()
        for sizes, steps in [(dy.shape[:-1], stride), ((1, *kernel), dilation)]
    )
    # Taps that are adjacent in memory are copied together, as one slice of `run`
    # pixels.
    run = kernel[-1] if dilation[-1] == 1 else 1
    size = next(n for n in range(_MAX_PATCHES, 0, -1) if len(starts) % n == 0)
    dy = dy.reshape(-1, size, groups, outputs // groups)
    total = jnp.zeros((*dy.shape[2:], len(taps), inputs), x.dtype)
    total = lax.scan(add, total, (starts.reshape(-1, size), dy))[0].astype(dx.dtype)
    return dx, lax.optimization_barrier(total.mT.reshape(saved[1].shape))


_convolve_on_cpu = jax.custom_vjp(_convolve, nondiff_argnums=[0])
_convolve_on_cpu.defvjp(lambda *args: (_convolve(*args), args[1:]), _pull_back)
