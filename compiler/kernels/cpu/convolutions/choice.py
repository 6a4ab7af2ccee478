"""Chooses the algorithm of a convolution on a CPU from its shape and the processor.

JAX writes a layer's output and both of its gradients as convolutions, so all three
arrive here. The first row that fits decides:

    a depthwise convolution              a sum of shifted slices, one for each tap
    any other one with groups            one of the rows below, for each group
    few channels, with AVX-512           a wider one that gives several pixels at once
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

from diamond.compiler.backend.processor import is_tuned_for_avx512
from diamond.compiler.kernels.cpu.convolutions import (
    depthwise,
    folding,
    patches,
    winograd,
)
from diamond.compiler.kernels.cpu.convolutions.chunks import map_chunks, store
from diamond.compiler.kernels.cpu.convolutions.patches import Window

# With fewer channels, Winograd's transforms of the tiles cost more than they save, and
# with fewer tiles, its transform of the kernel does.
_MIN_CHANNELS, _MIN_TILES = 16, 24
# A convolution of fewer multiplications takes under a millisecond, so Winograd's would
# need thousands of steps to win back its longer compilation.
MIN_WINOGRAD_WORK = 2**25
# The same holds for folding an output of fewer pixels.
MIN_FOLDED_PIXELS = 2**12
# An input of at most this many channels is usually an image, read by a first layer.
_MAX_COLOURS = 4


class _Case(NamedTuple):
    """What the choice depends on, beside the shapes of the operands.

    Attributes:
        window: The window of the layer, also for the gradient of its kernel.
        pixels: The size of the layer's output.
        kernel_dims: The dims of the kernel's outputs, inputs and taps in memory.
        num_groups: The number of independent convolutions.
        num_cores: The cores that a device can use.
        may_round_unevenly: Whether equal patches may give outputs that differ in their
            last bits, as with Winograd's algorithm and with folds.
    """

    window: Window
    pixels: tuple[int, ...]
    kernel_dims: tuple[int, ...]
    num_groups: int
    num_cores: int
    may_round_unevenly: bool

    def suits_winograd(self, num_examples: int, *channels: int) -> bool:
        """Returns whether Winograd's algorithm applies to a group, and is faster."""
        taps, strides, _, spread, dilation = self.window
        num_pixels = num_examples * math.prod(self.pixels)
        num_tiles = num_examples * winograd.count_tiles(self.pixels)
        return (
            self.may_round_unevenly
            and tuple(taps) == (3, 3)
            and {*strides, *spread, *dilation} == {1}
            and min(channels) >= _MIN_CHANNELS
            # At least half of the tiles' pixels must lie inside the output.
            and _MIN_TILES <= num_tiles <= num_pixels / 8
            and 9 * self.num_groups * num_pixels * math.prod(channels)
            >= MIN_WINOGRAD_WORK
        )

    def choose_fold(self, num_examples: int, num_inputs: int, num_outputs: int) -> int:
        """Returns how many pixels to compute as one (see `folding.py`), or 1."""
        taps, strides, _, spread, dilation = self.window
        if not (
            is_tuned_for_avx512()
            and self.may_round_unevenly
            and len(taps) == 2  # XLA's faster library takes only images.
            and taps[-1] > 1  # Otherwise the pixels of a fold share no inputs.
            and {self.num_groups, *spread, *dilation} == {1}
            and num_inputs <= _MIN_CHANNELS
            and num_examples * math.prod(self.pixels) >= MIN_FOLDED_PIXELS
        ):
            return 1
        # Two vector registers of outputs keep a product busy. A small first layer
        # mostly gathers rows that fill no register, and gains from longer folds.
        is_small = taps[-1] * num_inputs < 16 and num_outputs < 64
        max_outputs = 128 if is_small else 32
        for size in (4, 2):
            fits = self.pixels[-1] % size == 0 and size * num_outputs <= max_outputs
            # At most half of the wider kernel may be zeros.
            if fits and (size - 1) * strides[-1] <= taps[-1]:
                return size
        return 1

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
            can share each operation among its threads. A gradient is summed chunk by
            chunk, so its last bits depend on this number, as those of XLA's sums do.
        is_local: Whether one device computes this by itself. If XLA partitions it
            instead, only its layout changes, since a loop over chunks would gather the
            examples of all devices.
        **params: The parameters of JAX's primitive.
    """
    lhs_dims, rhs_dims, out_dims = params["dimension_numbers"]
    result_dtype = params["preferred_element_type"] or lhs.dtype
    dtype = jnp.result_type(lhs.dtype, result_dtype, jnp.float32)
    x, kernel, window = _arrange(lhs.astype(dtype), rhs.astype(dtype), params)
    groups = params["feature_group_count"], params["batch_group_count"]
    # In fp64 a step must equal the reference engine, even at the kink of a ReLU.
    wants_highest = lax.Precision.HIGHEST in (params["precision"] or ())
    may_round_unevenly = dtype == np.float32 and not wants_highest
    if not is_local:
        y = _convolve_by_xla(x, kernel, window, *groups)
    elif lhs_dims[1] < lhs_dims[0] or groups[1] > 1:
        # The channels lie before the examples, as in the gradient of a kernel. Both
        # branches compute any convolution without batch groups correctly, so this guess
        # affects only the speed.
        x, dy, window = _recover_layer(x, kernel, window)
        kernel_dims = out_dims[1], out_dims[0], *out_dims[2:]
        case = _Case(
            window=window,
            pixels=dy.shape[1:-1],
            kernel_dims=kernel_dims,
            num_groups=max(groups),
            num_cores=num_cores,
            may_round_unevenly=may_round_unevenly,
        )
        y = jnp.moveaxis(_compute_kernel_gradients(x, dy, case, groups[0] > 1), -2, 0)
    else:
        case = _Case(
            window=window,
            pixels=window.count_patches(x)[0],
            kernel_dims=rhs_dims,
            num_groups=max(groups),
            num_cores=num_cores,
            may_round_unevenly=may_round_unevenly,
        )
        y = _convolve_groups(x, kernel, case)
    order = np.argsort([out_dims[0], *out_dims[2:], out_dims[1]]).tolist()
    return y.transpose(order).astype(result_dtype)


def factor_kernel_gradient(lhs: Array, rhs: Array, **params: Any) -> list[Array]:
    """Returns `[A, B]` for a convolution without groups that gives a kernel's gradient.

    That gradient is `A.T @ B`, as a matrix `[taps * inputs, outputs]`. `A` has the
    patches of the layer's input, and `B` the gradient of its output.
    """
    x, dy, window = _recover_layer(*_arrange(lhs, rhs, params))
    return [patches.extract_patches(x, window), lax.collapse(dy, 0, -1)]


def _arrange(
    lhs: Array, rhs: Array, params: dict[str, Any]
) -> tuple[Array, Array, Window]:
    """Returns the input and the kernel in this package's layout, and their window."""
    lhs_dims, rhs_dims, _ = params["dimension_numbers"]
    x = lhs.transpose(lhs_dims[0], *lhs_dims[2:], lhs_dims[1])
    kernel = rhs.transpose(*rhs_dims[2:], rhs_dims[1], rhs_dims[0])
    names = "window_strides", "padding", "lhs_dilation", "rhs_dilation"
    return x, kernel, Window(kernel.shape[:-2], *(params[name] for name in names))


def _recover_layer(
    x: Array, kernel: Array, window: Window
) -> tuple[Array, Array, Window]:
    """Returns a layer's input, its output's gradient and its window.

    JAX writes a kernel's gradient as a convolution of those two arrays, in which the
    examples and the channels have changed places, and so have strides and dilation.
    The arguments are those of that convolution.
    """
    taps, unused = window.count_patches(x)
    padding = (window.padding - np.outer(unused, [0, 1])).tolist()
    window = Window(taps, window.dilation, padding, window.spread, window.strides)
    return x.swapaxes(0, -1), jnp.moveaxis(kernel, -2, 0), window


def _convolve_groups(x: Array, kernel: Array, case: _Case) -> Array:
    """Returns the output of a convolution whose channels may be in groups."""
    window, num_groups = case.window, case.num_groups
    if num_groups == 1:
        return _convolve_group(x, kernel, case)
    if depthwise.applies(window, num_groups, x.shape[-1], kernel.shape[-1]):
        return depthwise.convolve(x, kernel, window)
    groups = (_split_channels(each, num_groups) for each in (x, kernel))
    return _map_groups(_convolve_group, case, *groups)


def _convolve_group(x: Array, kernel: Array, case: _Case) -> Array:
    """Returns the output of a convolution without groups."""
    window, (num_inputs, num_outputs) = case.window, kernel.shape[-2:]
    if (size := case.choose_fold(len(x), num_inputs, num_outputs)) > 1:
        return _convolve_folds(x, kernel, case, size)
    if case.suits_winograd(len(x), num_inputs, num_outputs):
        return winograd.convolve(x, kernel, window, case.num_cores)
    # An input's gradient sums over the layer's outputs, which PyTorch stores first.
    sums_first_dim = case.kernel_dims[1] == 0
    keeps_kernel = sums_first_dim and case.keeps_kernel(x[..., 0].size, num_inputs)
    if max(window.strides) == 1 and (max(window.spread) > 1 or keeps_kernel):
        return patches.convolve_transposed(
            x, kernel, window, case.num_cores, keeps_kernel
        )
    keeps_kernel = case.keeps_kernel(len(x) * math.prod(case.pixels), num_outputs)
    # XLA's libraries are slow for few channels and for groups, and have no fp64.
    # Outputs are few if they fill at most two vector registers.
    few_outputs = 32 if is_tuned_for_avx512() else 16
    is_narrow = num_inputs < 16 and num_outputs <= few_outputs
    if keeps_kernel or is_narrow or case.num_groups > 1 or x.dtype == np.float64:
        return patches.convolve(x, kernel, window, case.num_cores, keeps_kernel)
    return _convolve_by_xla(x, kernel, window)


def _convolve_folds(x: Array, kernel: Array, case: _Case, size: int) -> Array:
    """Returns the output of a convolution, computed in folds of `size` pixels."""
    kernel = folding.widen_kernel(kernel, case.window, size)
    window = folding.widen_window(case.window, size)
    matrix = lax.collapse(kernel, 0, -1)
    if len(matrix) <= matrix.shape[1]:
        # The patches are no larger than the output, so chunks would gain nothing.
        y = patches.extract_patches(x, window) @ matrix
    elif x.shape[-1] <= _MAX_COLOURS or kernel.shape[-1] <= _MIN_CHANNELS:
        y = patches.convolve(x, kernel, window, case.num_cores, False)
    else:
        y = _convolve_by_xla(x, kernel, window)
    # XLA would fuse the reshape into the loops that follow, and not vectorize them.
    return store(y.reshape(len(x), *case.pixels, -1))


def _compute_kernel_gradients(
    x: Array, dy: Array, case: _Case, groups_examples: bool
) -> Array:
    """Returns the gradient of a kernel whose outputs may be in groups.

    With `groups_examples`, each group has its own examples of `x`. Otherwise each has
    its own channels.
    """
    window, num_groups = case.window, case.num_groups
    if num_groups == 1:
        return _compute_kernel_gradient(x, dy, case)
    if groups_examples:
        x = x.reshape(num_groups, -1, *x.shape[1:])
    elif depthwise.applies(window, num_groups, x.shape[-1], dy.shape[-1]):
        return depthwise.compute_kernel_gradient(x, dy, window)
    else:
        x = _split_channels(x, num_groups)
    dy = _split_channels(dy, num_groups)
    return _map_groups(_compute_kernel_gradient, case, x, dy)


def _compute_kernel_gradient(x: Array, dy: Array, case: _Case) -> Array:
    """Returns the gradient of a kernel without groups."""
    if case.suits_winograd(len(x), x.shape[-1], dy.shape[-1]):
        return winograd.compute_kernel_gradient(x, dy, case.window, case.num_cores)
    if (size := case.choose_fold(len(x), x.shape[-1], dy.shape[-1])) > 1:
        window = folding.widen_window(case.window, size)
        folds = store(dy).reshape(*dy.shape[:-2], -1, size * dy.shape[-1])
        wide = patches.compute_kernel_gradient(x, folds, window, case.num_cores, False)
        return folding.narrow_gradient(wide, case.window, size)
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
    num_patches = x.shape[1] * math.prod(case.pixels)
    size = patches.CHUNK_PATCHES * case.num_cores // num_patches
    if num_patches <= other.shape[-1]:
        # The patches are no larger than the kernels, so chunks would gain nothing.
        size = len(x)
    y = map_chunks(jax.vmap(partial(function, case=case)), size, x, other)
    return lax.collapse(jnp.moveaxis(y, 0, -2), -2)


def _convolve_by_xla(x: Array, kernel: Array, window: Window, *groups: Any) -> Array:
    """Returns XLA's own convolution, with the channels last.

    XLA's library needs this layout. XLA changes to it by itself, but not inside a loop,
    where any other layout gets plain loops that are many times slower. `groups` are
    the numbers of feature groups and of batch groups, if there are any.
    """
    rank = x.ndim - 2
    dims = 0, rank + 1, *range(1, rank + 1)
    numbers = lax.ConvDimensionNumbers(dims, (rank + 1, rank, *range(rank)), dims)
    return lax.conv_general_dilated(x, kernel, *window[1:], numbers, *groups)
