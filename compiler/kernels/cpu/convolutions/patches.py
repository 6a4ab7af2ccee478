"""Computes a convolution and its gradients as matrix products of patches (im2col).

With one row for each patch, the output is `patches @ kernel`, the kernel's gradient is
`patches.T @ dy`, and the input's gradient adds the rows of `dy @ kernel.T` back to the
places of the patches. These work for any number of dims, stride and dilation.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from diamond.compiler.kernels.cpu.convolutions.chunks import (
    fold_chunks,
    map_chunks,
    store,
)

# One core multiplies this many patches at a time.
CHUNK_PATCHES = 512
_GATHER = lax.GatherDimensionNumbers((1, 2), (), (0,))
_SCATTER = lax.ScatterDimensionNumbers((1, 2), (), (0,))


class Window(NamedTuple):
    """How a kernel moves over an input. Each sequence has an entry for each dim.

    Attributes:
        taps: The size of the kernel.
        strides: The distance between patches.
        padding: The zeros before and after the input. A negative number crops it.
        spread: The distance at which the input's pixels are placed, with zeros between
            them. It is above 1 in the input's gradient of a strided convolution.
        dilation: The distance between taps.
    """

    taps: Sequence[int]
    strides: Sequence[int]
    padding: Sequence[tuple[int, int]]
    spread: Sequence[int]
    dilation: Sequence[int]

    @property
    def reach(self) -> list[int]:
        """The distance from the first tap to the last."""
        return [(n - 1) * d for n, d in zip(self.taps, self.dilation, strict=True)]

    def pad(self, x: Array) -> Array:
        """Returns the input with the zeros of `padding` and `spread`."""
        edges = [(*p, s - 1) for p, s in zip(self.padding, self.spread, strict=True)]
        return lax.pad(x, x.dtype.type(0), [(0, 0, 0), *edges, (0, 0, 0)])

    def count_patches(self, x: Array) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Returns the size of the output, and how many pixels follow the last patch."""
        padded = jax.eval_shape(self.pad, x).shape[1:-1]
        steps, unused = divmod(np.subtract(padded, self.reach) - 1, self.strides)
        return tuple((steps + 1).tolist()), tuple(unused.tolist())

    def shift(self, padded: Array, tap: Sequence[int]) -> Array:
        """Returns the pixel of a padded input that lies under `tap` in each patch."""
        firsts = np.multiply([0, *tap, 0], [0, *self.dilation, 0])
        ends = firsts + padded.shape - [0, *self.reach, 0]
        return lax.slice(padded, firsts.tolist(), ends.tolist(), [1, *self.strides, 1])


class _Patches:
    """The places of the patches in a padded input of a given shape.

    Attributes:
        starts: The flat index of each patch's first pixel.
        grid: The shape in which the patches lie, `[examples, *pixels]`.
    """

    def __init__(self, window: Window, shape: Sequence[int]) -> None:
        pixels = lax.iota(np.int32, math.prod(shape[:-1])).reshape(*shape[:-1], 1)
        starts = window.shift(pixels, [0] * len(window.taps))
        self.starts, self.grid = starts.ravel(), starts.shape[:-1]
        taps = np.array([*np.ndindex(*window.taps)]) * window.dilation
        self._offsets = np.ravel_multi_index(tuple(taps.T), shape[1:-1]).astype("i")
        # Taps that are adjacent in memory are copied together, as one run of pixels.
        self._run = window.taps[-1] if window.dilation[-1] == 1 else 1

    def gather_rows(self, padded: Array, starts: Array) -> Array:
        """Returns the patches that begin at `starts`, `[patches, taps * inputs]`."""
        pixels, sizes = lax.collapse(padded, 0, -1), (self._run, padded.shape[-1])
        runs = lax.gather(pixels, self._locate_runs(starts), _GATHER, sizes)
        return store(runs).reshape(len(starts), -1)

    def gather_columns(self, padded: Array) -> Array:
        """Returns all patches in PyTorch's order, `[inputs * taps, patches]`."""
        places = store(self._offsets[:, None] + self.starts[None])
        channels = store(lax.collapse(padded, 0, -1).T)
        columns = jnp.take(channels, places.ravel(), 1, mode="clip")
        return store(columns).reshape(-1, len(self.starts))

    def add_rows(self, pixels: Array, starts: Array, rows: Array) -> Array:
        """Adds rows to the patches that begin at `starts`, in `[pixels, channels]`."""
        runs = store(rows.reshape(-1, self._run, pixels.shape[-1]))
        return lax.scatter_add(pixels, self._locate_runs(starts), runs, _SCATTER)

    def _locate_runs(self, starts: Array) -> Array:
        places = starts[:, None] + self._offsets[None, :: self._run]
        return store(places.reshape(-1, 1))


def extract_patches(x: Array, window: Window) -> Array:
    """Returns all patches of an input, `[patches, taps * inputs]`."""
    padded = store(window.pad(x))
    patches = _Patches(window, padded.shape)
    return patches.gather_rows(padded, patches.starts)


def convolve(
    x: Array, kernel: Array, window: Window, num_cores: int, has_taps_last: bool
) -> Array:
    """Returns the output of a convolution.

    Args:
        x: The input.
        kernel: The kernel.
        window: How the kernel moves.
        num_cores: The number of cores that share each chunk.
        has_taps_last: Whether to multiply the kernel in PyTorch's layout, which is
            `[outputs, inputs, *taps]`. A kernel that is stored so then needs no copy,
            but its patches are slower to gather, and are not cut into chunks.
    """
    padded = store(window.pad(x))
    patches = _Patches(window, padded.shape)

    def multiply(starts: Array) -> Array:
        return patches.gather_rows(padded, starts) @ lax.collapse(kernel, 0, -1)

    if has_taps_last:
        matrix = lax.collapse(jnp.moveaxis(kernel, (-1, -2), (0, 1)), 1)
        y = store(matrix @ patches.gather_columns(padded)).T
    else:
        y = map_chunks(multiply, CHUNK_PATCHES * num_cores, patches.starts)
    return y.reshape(*patches.grid, -1)


def convolve_transposed(
    x: Array, kernel: Array, window: Window, num_cores: int, has_taps_last: bool
) -> Array:
    """Like `convolve` for strides of 1, without multiplying the zeros of `spread`.

    Each pixel of the input is multiplied by the whole kernel, and the result is added
    to the patch of the output that this pixel reaches. The layout of `has_taps_last` is
    `[inputs, outputs, *taps]` here, since a layer's outputs are its gradient's inputs.
    """
    rank, num_outputs = len(window.taps), kernel.shape[-1]
    sizes = (np.array(x.shape[1:-1]) - 1) * window.spread + window.reach + 1
    shape = len(x), *sizes.tolist(), num_outputs
    patches = _Patches(window._replace(strides=window.spread), shape)
    # JAX has reversed the taps for an input's gradient. XLA cancels a second reversal
    # if that is done in the layout in which the kernel is stored.
    if has_taps_last:
        stored = jnp.moveaxis(kernel, (-2, -1), (0, 1))
        matrix = lax.collapse(jnp.flip(stored, range(2, rank + 2)), 1)
    else:
        matrix = lax.collapse(jnp.flip(kernel.mT, range(rank)), 0, -1).T

    def add(total: Array, starts: Array, pixels: Array) -> Array:
        rows = pixels @ matrix
        if has_taps_last:
            rows = store(rows).reshape(len(rows), num_outputs, -1).mT
        return patches.add_rows(total, starts, rows)

    zeros = jnp.zeros((math.prod(shape[:-1]), num_outputs), x.dtype)
    pixels = lax.collapse(x, 0, -1)
    y = fold_chunks(add, zeros, CHUNK_PATCHES * num_cores, patches.starts, pixels)
    # That is the output for a padding of `reach`, which is now cropped or extended.
    edges = np.subtract(window.padding, np.array(window.reach)[:, None]).tolist()
    return window._replace(padding=edges, spread=[1] * rank).pad(y.reshape(shape))


def compute_kernel_gradient(
    x: Array, dy: Array, window: Window, num_cores: int, has_taps_last: bool
) -> Array:
    """Returns the kernel's gradient, given that of the output. See `convolve`."""
    rows, channels = lax.collapse(dy, 0, -1), (x.shape[-1], dy.shape[-1])
    if has_taps_last:
        reordered = extract_patches(x, window).reshape(len(rows), -1, channels[0]).mT
        total = store(store(rows.T) @ store(lax.collapse(reordered, 1)))
        total = total.reshape(*channels[::-1], *window.taps)
        return jnp.moveaxis(total, (0, 1), (-1, -2))
    padded = store(window.pad(x))
    patches = _Patches(window, padded.shape)

    def add(total: Array, starts: Array, rows: Array) -> Array:
        gathered = patches.gather_rows(padded, starts)
        return total + jnp.einsum("pi,po->io", gathered, store(rows))

    zeros = jnp.zeros((math.prod(window.taps) * channels[0], channels[1]), x.dtype)
    total = fold_chunks(add, zeros, CHUNK_PATCHES * num_cores, patches.starts, rows)
    return total.reshape(*window.taps, *channels)
