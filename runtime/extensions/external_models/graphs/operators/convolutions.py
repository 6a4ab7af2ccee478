"""Implements PyTorch's convolutions.

PyTorch puts the channels first. Each convolution here moves them last and back again,
and XLA cancels those moves between consecutive layers. On a CPU,
`compiler/kernels/cpu/convolutions/` then chooses the algorithm.
"""

from functools import partial

import jax
import jax.numpy as jnp
from jax import Array, lax

from diamond.compiler.kernels.cpu.convolutions import depthwise
from diamond.compiler.kernels.cpu.convolutions.patches import Window
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.runtime.extensions.external_models.graphs.operators.draws import Sizes
from diamond.runtime.extensions.external_models.graphs.operators.pools import (
    expand_settings,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import row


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
    stride, low, dilation, extra, spread = expand_settings(
        x.ndim - 2, stride, padding, dilation, output_padding, [1]
    )
    pads = [(p, p) for p in low]
    if transposed:
        weight = weight.reshape(groups, -1, *weight.shape[1:]).swapaxes(1, 2)
        weight = jnp.flip(lax.collapse(weight, 0, 2), range(2, x.ndim))
        dims = zip(weight.shape[2:], dilation, low, extra, strict=True)
        pads = [(d * (k - 1) - p, d * (k - 1) - p + e) for k, d, p, e in dims]
        # A transposed convolution spaces out its input in place of a stride.
        stride, spread = spread, stride
    window = Window(weight.shape[2:], stride, pads, spread, dilation)
    own, operands = partial(_convolve, window, groups), (jnp.moveaxis(x, 1, -1), weight)
    # Evaluation and prediction are lowered by JAX's rules, under which a depthwise
    # convolution is very slow on a CPU, so that algorithm is already chosen here. The
    # backward pass recomputes its slices, so that they need not be stored.
    if depthwise.applies(window, groups, x.shape[1], len(weight)):
        on_cpu = jax.checkpoint(partial(_convolve_depthwise, window), prevent_cse=False)
        y = lax.platform_dependent(*operands, cpu=on_cpu, default=own)
    else:
        y = own(*operands)
    return jnp.moveaxis(y if bias is None else y + bias, -1, 1)


def _convolve(window: Window, groups: int, x: Array, weight: Array) -> Array:
    last = (0, x.ndim - 1, *range(1, x.ndim - 1))
    dims = lax.ConvDimensionNumbers(last, tuple(range(x.ndim)), last)
    return lax.conv_general_dilated(x, weight, *window[1:], dims, groups)


def _convolve_depthwise(window: Window, x: Array, weight: Array) -> Array:
    kernel = jnp.moveaxis(widen_to_fp32(weight), (0, 1), (-1, -2))
    return depthwise.convolve(widen_to_fp32(x), kernel, window).astype(x.dtype)
