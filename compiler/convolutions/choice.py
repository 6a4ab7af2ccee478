"""Chooses the algorithm of a convolution on a CPU from its shape.

JAX writes a layer's output and both of its gradients as convolutions, so all three
arrive here. The first row that fits decides:

    a depthwise convolution              a sum of shifted copies, one for each tap
    any other one with groups            one of the rows below, for each group
    a large one with 3 x 3 taps          Winograd's, except in fp64
    a kernel's gradient                  a product of patches
    a strided layer's input's gradient   a product that is added to patches
    few pixels and a large kernel        either product, with the kernel left in place
    few channels, groups or fp64         a product of patches
    the rest                             XLA's own, in the layout that it is fast for

Under `privacy`, each example's gradient of a kernel is one group.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.compiler.convolutions import patches, winograd
from diamond.compiler.convolutions.chunks import map_chunks, store
from diamond.compiler.convolutions.patches import Window

# With fewer channels, Winograd's transforms of the tiles cost more than they save, and
# with fewer tiles, its transform of the kernel does.
_MIN_CHANNELS, _MIN_TILES = 16, 24
# A convolution of fewer multiplications takes under a millisecond, so Winograd's would
# need thousands of steps to win back its longer compilation.
MIN_WINOGRAD_WORK = 2**25
# Each shifted copy is an operation for XLA to compile.
_MAX_SHIFTS = 49


class _Case(NamedTuple):
    """What the choice depends on, beside the shapes of the operands.

    Attributes:
        window: The window of the layer, also for the gradient of its kernel.
        pixels: The size of the layer's output.
        kernel_dims: The dims of the kernel's outputs, inputs and taps in memory.
        num_groups: The number of independent convolutions.
        num_cores: The cores that a device can use.
        allows_winograd: Whether Winograd's rounding is acceptable.
    """

    window: Window
    pixels: tuple[int, ...]
    kernel_dims: tuple[int, ...]
    num_groups: int
    num_cores: int
    allows_winograd: bool

    def suits_winograd(self, num_examples: int, *channels: int) -> bool:
        """Returns whether Winograd's algorithm applies to a group, and is faster."""
        taps, strides, _, spread, dilation = self.window
        num_pixels = num_examples * math.prod(self.pixels)
        num_tiles = num_examples * winograd.count_tiles(self.pixels)
        return (
            self.allows_winograd
            and tuple(taps) == (3, 3)
            and {*strides, *spread, *dilation} == {1}
            and min(channels) >= _MIN_CHANNELS
            # At least half of the tiles' pixels must lie inside the output.
            and _MIN_TILES <= num_tiles <= num_pixels / 8
            and 9 * self.num_groups * num_pixels * math.prod(channels)
            >= MIN_WINOGRAD_WORK
        )

    def keeps_kernel(self, num_rows: int, num_outputs: int) -> bool:
        """Returns whether the patches are cheaper to reorder than the kernel."""
        has_taps_last = max(self.kernel_dims[:2]) == 1
        return has_taps_last and num_rows <= 2 * num_outputs


def convolve(
    lhs: Array, rhs: Array, *, num_cores: int, is_local: bool, **params: Any
) -> Array:
    """Computes `lax.conv_general_dilated` of non-empty floating-point arrays on a CPU.

    Args:
        lhs: The first operand.
        rhs: The second operand.
        num_cores: The cores that a device can use. Chunks grow with them, so that XLA
            can share each operation among its threads.
        is_local: Whether one device computes this by itself. If XLA partitions it
            instead, only its layout changes, since a loop over chunks would gather the
            examples of all devices.
        **params: The parameters of JAX's primitive.
    """
    lhs_dims, rhs_dims, out_dims = params["dimension_numbers"]
    shape = jax.eval_shape(partial(lax.conv_general_dilated_p.bind, **params), lhs, rhs)
    dtype = jnp.promote_types(shape.dtype, jnp.promote_types(lhs.dtype, jnp.float32))
    x = lhs.astype(dtype).transpose(lhs_dims[0], *lhs_dims[2:], lhs_dims[1])
    kernel = rhs.astype(dtype).transpose(*rhs_dims[2:], rhs_dims[1], rhs_dims[0])
    names = "window_strides", "padding", "lhs_dilation", "rhs_dilation"
    window = Window(kernel.shape[:-2], *(params[name] for name in names))
    pixels = tuple(shape.shape[dim] for dim in out_dims[2:])
    groups = params["feature_group_count"], params["batch_group_count"]
    # In fp64 a step must equal the reference engine, even at the kink of a ReLU.
    is_exact = dtype == np.float64 or lax.Precision.HIGHEST in (
        params["precision"] or ()
    )
    case = _Case(window, pixels, rhs_dims, max(groups), num_cores, not is_exact)
    if not is_local:
        y = _convolve_by_xla(x, kernel, window, *groups)
    elif lhs_dims[1] < lhs_dims[0] or groups[1] > 1:
        # JAX writes a kernel's gradient as a convolution of the layer's input with the
        # output's gradient, in which the examples and the channels have changed places,
        # and so have the strides and the dilation. Either branch computes any
        # convolution correctly, so this guess affects only the speed.
        padded = jax.eval_shape(window.pad, x).shape[1:-1]
        # The last pixels may lie beyond every patch, and are then cropped.
        unused = (np.subtract(padded, window.reach) - 1) % window.strides
        padding = (window.padding - np.outer(unused, [0, 1])).tolist()
        window = Window(pixels, window.dilation, padding, window.spread, window.strides)
        kernel_dims = out_dims[1], out_dims[0], *out_dims[2:]
        case = case._replace(window=window, pixels=kernel.shape[:-2])
        case = case._replace(kernel_dims=kernel_dims)
        x, dy = x.swapaxes(0, -1), jnp.moveaxis(kernel, -2, 0)
        y = jnp.moveaxis(_compute_kernel_gradients(x, dy, case, groups[0] > 1), -2, 0)
    else:
        y = _convolve_groups(x, kernel, case)
    order = np.argsort([out_dims[0], *out_dims[2:], out_dims[1]]).tolist()
    return y.transpose(order).astype(shape.dtype)


def _convolve_groups(x: Array, kernel: Array, case: _Case) -> Array:
    """Returns the output of a convolution whose channels may be in groups."""
    window, num_groups = case.window, case.num_groups
    if num_groups == 1:
        return _convolve_group(x, kernel, case)
    if kernel.shape[-2:] == (1, num_groups) and math.prod(window.taps) <= _MAX_SHIFTS:
        padded, kernel = store(window.pad(x)), store(kernel)
        taps = np.ndindex(*window.taps)
        terms = [
            window.shift(padded, tap) * lax.broadcast_to_rank(kernel[tap], x.ndim)
            for tap in taps
        ]
        return store(sum(terms[1:], terms[0]))
    groups = (_split_channels(each, num_groups) for each in (x, kernel))
    return _map_groups(_convolve_group, case, *groups)


def _convolve_group(x: Array, kernel: Array, case: _Case) -> Array:
    """Returns the output of a convolution without groups."""
    window, (num_inputs, num_outputs) = case.window, kernel.shape[-2:]
    if case.suits_winograd(len(x), num_inputs, num_outputs):
        return winograd.convolve(x, kernel, window, case.num_cores)
    # In an input's gradient, the kernel's inputs are the layer's outputs.
    is_transposed = (
        case.keeps_kernel(x[..., 0].size, num_inputs) and not case.kernel_dims[1]
    )
    if max(window.strides) == 1 and (max(window.spread) > 1 or is_transposed):
        return patches.convolve_transposed(
            x, kernel, window, case.num_cores, is_transposed
        )
    keeps_kernel = case.keeps_kernel(len(x) * math.prod(case.pixels), num_outputs)
    # XLA's libraries are slow for few channels and for groups, and have no fp64.
    is_narrow = num_inputs < _MIN_CHANNELS >= num_outputs
    if keeps_kernel or is_narrow or case.num_groups > 1 or x.dtype == np.float64:
        return patches.convolve(x, kernel, window, case.num_cores, keeps_kernel)
    return _convolve_by_xla(x, kernel, window)


def _compute_kernel_gradients(
    x: Array, dy: Array, case: _Case, groups_examples: bool
) -> Array:
    """Returns the gradient of a kernel whose outputs may be in groups.

    Each group has its own examples of `x` if `groups_examples`, or else own channels.
    """
    window, num_groups = case.window, case.num_groups
    if num_groups == 1:
        return _compute_kernel_gradient(x, dy, case)
    is_depthwise = x.shape[-1] == dy.shape[-1] == num_groups and not groups_examples
    if is_depthwise and math.prod(window.taps) <= _MAX_SHIFTS:
        padded, dy, dims = store(window.pad(x)), store(dy), range(x.ndim - 1)
        taps = np.ndindex(*window.taps)
        sums = [(window.shift(padded, tap) * dy).sum(dims) for tap in taps]
        return jnp.stack(sums).reshape(*window.taps, 1, -1)
    if groups_examples:
        x = x.reshape(num_groups, -1, *x.shape[1:])
    else:
        x = _split_channels(x, num_groups)
    return _map_groups(
        _compute_kernel_gradient, case, x, _split_channels(dy, num_groups)
    )


def _compute_kernel_gradient(x: Array, dy: Array, case: _Case) -> Array:
    """Returns the gradient of a kernel without groups."""
    if case.suits_winograd(len(x), x.shape[-1], dy.shape[-1]):
        return winograd.compute_kernel_gradient(x, dy, case.window, case.num_cores)
    keeps_kernel = case.keeps_kernel(dy[..., 0].size, dy.shape[-1])
    return patches.compute_kernel_gradient(
        x, dy, case.window, case.num_cores, keeps_kernel
    )


def _split_channels(x: Array, num_groups: int) -> Array:
    """Reshapes `[..., groups * channels]` to `[groups, ..., channels]`."""
    return jnp.moveaxis(x.reshape(*x.shape[:-1], num_groups, -1), -2, 0)


def _map_groups(
    function: Callable[..., Array], case: _Case, x: Array, other: Array
) -> Array:
    """Applies a function to each group, and joins the channels of its results."""
    size = (
        patches.CHUNK_PATCHES * case.num_cores // (x.shape[1] * math.prod(case.pixels))
    )
    y = map_chunks(jax.vmap(partial(function, case=case)), size, x, other)
    return lax.collapse(jnp.moveaxis(y, 0, -2), -2)


def _convolve_by_xla(
    x: Array,
    kernel: Array,
    window: Window,
    num_groups: int = 1,
    num_batch_groups: int = 1,
) -> Array:
    """Returns XLA's own convolution, with the channels last.

    XLA's library needs this layout. XLA changes to it by itself, but not inside a loop,
    where any other layout gets plain loops that are many times slower.
    """
    rank = x.ndim - 2
    dims = 0, rank + 1, *range(1, rank + 1)
    numbers = lax.ConvDimensionNumbers(dims, (rank + 1, rank, *range(rank)), dims)
    return lax.conv_general_dilated(
        x, kernel, *window[1:], numbers, num_groups, num_batch_groups
    )
