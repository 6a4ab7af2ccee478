"""Computes several neighbouring pixels of a narrow layer as the channels of one.

A product with few outputs leaves most vector registers idle, and a patch of few inputs
takes longer to gather than to multiply. A *fold* is a run of output pixels along the
last dim. In memory it looks like one pixel with that many times the channels, which is
the output of a convolution with a longer stride and a wider kernel. That kernel holds a
shifted copy of the layer's for each pixel of the fold. For three taps and two pixels:

    the first pixel's outputs    a b c 0
    the second pixel's outputs   0 a b c

The zeros add a third to the multiplications, but there are half as many patches.
"""

import jax.numpy as jnp
from jax import Array, lax

from diamond.compiler.kernels.cpu.convolutions.patches import Window


def widen_window(window: Window, size: int) -> Window:
    """Returns the window of a fold of `size` pixels. Its taps must not be dilated."""
    (*taps, width), (*strides, stride) = window.taps, window.strides
    return window._replace(
        taps=(*taps, width + (size - 1) * stride), strides=(*strides, size * stride)
    )


def widen_kernel(kernel: Array, window: Window, size: int) -> Array:
    """Returns the kernel for `widen_window`, which has `size` times the outputs."""
    stride, copies = window.strides[-1], []
    for pixel in range(size):
        edges = [(0, 0)] * kernel.ndim
        edges[-3] = pixel * stride, (size - 1 - pixel) * stride
        copies.append(jnp.pad(kernel, edges))
    return jnp.concatenate(copies, -1)


def narrow_gradient(gradient: Array, window: Window, size: int) -> Array:
    """Returns a kernel's gradient, given that of the result of `widen_kernel`."""
    width, stride = window.taps[-1], window.strides[-1]
    copies = [
        lax.slice_in_dim(copy, pixel * stride, pixel * stride + width, axis=-3)
        for pixel, copy in enumerate(jnp.split(gradient, size, -1))
    ]
    return sum(copies[1:], copies[0])
