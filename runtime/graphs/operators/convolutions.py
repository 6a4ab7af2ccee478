"""Convolutions in one to three dims."""

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.runtime.graphs.operators.draws import Sizes
from diamond.runtime.graphs.operators.table import row


@row("convolution")
def _convolve(
    x: Array, weight: Array, bias: Array | None, stride: Sizes, padding: Sizes,
    dilation: Sizes, transposed: bool, output_padding: Sizes, groups: int,
) -> Array:  # fmt: skip
    rank = x.ndim - 2
    step, low, gap, extra, spread = (
        np.broadcast_to(a, rank) for a in (stride, padding, dilation, output_padding, 1)
    )
    high = low
    if transposed:
        size = weight.shape[2:]
        weight = weight.reshape(groups, -1, *weight.shape[1:]).swapaxes(1, 2)
        weight = jnp.flip(lax.collapse(weight, 0, 2), range(2, x.ndim))
        low = gap * np.subtract(size, 1) - low
        high, step, spread = low + extra, spread, step
    last = (0, rank + 1, *range(1, rank + 1))
    dims = lax.ConvDimensionNumbers(last, tuple(range(x.ndim)), last)
    y = lax.conv_general_dilated(
        jnp.moveaxis(x, 1, -1),
        weight,
        step.tolist(),
        np.c_[low, high].tolist(),
        spread.tolist(),
        gap.tolist(),
        dims,
        groups,
    )
    return jnp.moveaxis(
        y if bias is None else y + jnp.broadcast_to(bias, y.shape), -1, 1
    )
