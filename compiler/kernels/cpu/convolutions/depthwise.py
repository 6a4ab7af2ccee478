"""Computes a depthwise convolution from one shifted slice of the input for each tap.

Each channel has a kernel of its own here, so there is no matrix to multiply. XLA's
libraries take the channels one by one, which is about twenty times slower.
"""

import math

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.compiler.kernels.cpu.convolutions.chunks import store
from diamond.compiler.kernels.cpu.convolutions.patches import Window

# Each slice is an operation for XLA to compile.
_MAX_TAPS = 49


def applies(window: Window, num_groups: int, *channels: int) -> bool:
    """Returns whether each of several groups has one channel, and the taps are few."""
    is_depthwise = num_groups > 1 and set(channels) == {num_groups}
    return is_depthwise and 0 < math.prod(window.taps) <= _MAX_TAPS


def convolve(x: Array, kernel: Array, window: Window) -> Array:
    """Returns the output of a convolution whose kernel is `[*taps, 1, channels]`."""
    padded, kernel = store(window.pad(x)), store(kernel)
    terms = [
        window.shift(padded, tap) * lax.broadcast_to_rank(kernel[tap], x.ndim)
        for tap in np.ndindex(*window.taps)
    ]
    return store(sum(terms[1:], terms[0]))


def compute_kernel_gradient(x: Array, dy: Array, window: Window) -> Array:
    """Returns the kernel's gradient, given that of the output."""
    padded, dy, dims = store(window.pad(x)), store(dy), range(x.ndim - 1)
    taps = np.ndindex(*window.taps)
    sums = [(window.shift(padded, tap) * dy).sum(dims) for tap in taps]
    return jnp.stack(sums).reshape(*window.taps, 1, -1)
