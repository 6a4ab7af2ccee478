"""Implements PyTorch's convolutions.

PyTorch puts the channels first. Each convolution here moves them last and back again,
and XLA cancels those moves between consecutive layers. On a CPU,
`compiler/convolutions/` then chooses the algorithm.
"""

import jax.numpy as jnp
from jax import Array, lax

from diamond.runtime.hub.graphs.operators.draws import Sizes
from diamond.runtime.hub.graphs.operators.pools import expand_settings
from diamond.runtime.hub.graphs.operators.table import row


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
        # A transposed convolution spaces out its input in place of a stride.
        stride, spread = spread, stride
    last = (0, x.ndim - 1, *range(1, x.ndim - 1))
    dims = lax.ConvDimensionNumbers(last, tuple(range(x.ndim)), last)
    x = jnp.moveaxis(x, 1, -1)
    y = lax.conv_general_dilated(
        x, weight, stride, pads, spread, dilation, dims, groups
    )
    return jnp.moveaxis(y if bias is None else y + bias, -1, 1)
