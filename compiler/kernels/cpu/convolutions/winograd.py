"""Winograd's convolution F(4 x 4, 3 x 3), for 3 x 3 kernels with strides of 1.

The output is cut into tiles of 4 x 4 pixels, each of which depends on 6 x 6 pixels `d`
of the input. With the kernel `g` and three constant matrices, a tile is

    y = A' [(G g G') * (B' d B)] A,

where `'` transposes and `*` is elementwise. With the sum over the channels, that
product becomes 36 matrix products. They take 36 multiplications for each tile and pair
of channels, and the direct sum takes 144.

The formula is exact, but rounds differently. In fp32, a layer's error is about 1e-6 of
its outputs, which is two to three times that of the direct sum. An output also gets
rounding errors from the rest of its tile, so outputs that the direct sum makes exactly
equal, or exactly 0, may differ in their last bits. A ReLU or a maximum after it may
then take the other of two equally valid gradients. Examples never affect each other.

The same holds for a ReLU whose input lies within that error of 0. In a small ResNet,
about one of two million inputs does so, and moves that step's gradient by about 1e-3 of
its norm. With the same sides of all ReLUs, the gradient is within 3e-6 of that in fp64.

Reference: Lavin, Gray, "Fast algorithms for convolutional neural networks", arXiv
1509.09308, 2015. We interpolate at -1/2 in place of their -2, which rounds less.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from numpy.typing import NDArray

from diamond.compiler.backend.processor import is_tuned_for_avx512
from diamond.compiler.kernels.cpu.convolutions.chunks import (
    fold_chunks,
    map_chunks,
    store,
)
from diamond.compiler.kernels.cpu.convolutions.patches import Window

# One core multiplies about this many tiles at a time.
_CHUNK_TILES = 256


def _evaluate_powers(count: int) -> NDArray[Any]:
    """Returns the matrix that evaluates a polynomial at five points and at infinity."""
    finite = np.vander([0, 1, -1, 2, -0.5], count, increasing=True)
    return np.vstack([finite, np.eye(count)[-1]])


_A, _B = _evaluate_powers(4), np.linalg.inv(_evaluate_powers(6))
_G = _evaluate_powers(3)
# This matrix applies `G` to both dims of a flattened kernel. Like `_transform`, it
# returns the 6 x 6 results column by column.
_GG = np.einsum("ia,jb->jiab", _G, _G).reshape(36, 9)


def count_tiles(pixels: Sequence[int]) -> int:
    """Returns the number of tiles that cover one example's output."""
    return math.prod(math.ceil(size / 4) for size in pixels)


def convolve(x: Array, kernel: Array, window: Window, num_cores: int) -> Array:
    """Returns the output of a convolution."""
    height, width = np.sum(window.padding, 1) + x.shape[1:3] - 2
    weights = store(_GG.astype(x.dtype) @ store(kernel.reshape(9, -1)))
    weights = weights.reshape(36, *kernel.shape[2:])

    def convolve_chunk(x: Array) -> Array:
        products = store(_transform_input(x, window) @ weights)
        products = store(products.reshape(6, 6, math.ceil(height / 4), -1))
        # Each sum puts its 4 pixels behind the dim of the tiles that they belong to.
        y = _combine(_A.T, [products[:, row] for row in range(6)], 2)
        y = store(y.reshape(6, 4 * y.shape[1], math.ceil(width / 4), -1))
        y = _combine(_A.T, list(y), 2)
        y = store(y.reshape(len(y), -1, len(x), kernel.shape[-1]))
        return jnp.moveaxis(y[:height, :width], 2, 0)

    size = _count_chunk_examples((height, width), kernel.shape[2:], num_cores)
    return map_chunks(convolve_chunk, size, x)


def compute_kernel_gradient(
    x: Array, dy: Array, window: Window, num_cores: int
) -> Array:
    """Returns the kernel's gradient, the tiles' sum of `G' [B' d B * A dy A'] G`."""

    def add(total: Array, x: Array, dy: Array) -> Array:
        tiles = _transform(_A, dy, [(0, -size % 4) for size in dy.shape[1:3]])
        inputs = _transform_input(x, window)
        # With AVX-512, XLA's product over rows is slow for such narrow matrices.
        if is_tuned_for_avx512() and x.shape[-1] < 32:
            return total + _transpose_in_memory(inputs) @ tiles
        return total + jnp.einsum("tpi,tpo->tio", inputs, tiles)

    channels = x.shape[-1], dy.shape[-1]
    size = _count_chunk_examples(dy.shape[1:3], channels, num_cores)
    total = fold_chunks(add, jnp.zeros((36, *channels), x.dtype), size, x, dy)
    gradient = _GG.T.astype(x.dtype) @ store(total).reshape(36, -1)
    return store(gradient).reshape(3, 3, *channels)


def _count_chunk_examples(
    pixels: Sequence[int], channels: Sequence[int], num_cores: int
) -> int:
    """Returns how many examples are transformed and multiplied at a time."""
    num_tiles = _CHUNK_TILES * num_cores
    # A Xeon's third-level cache is slow, and smaller chunks stay mostly in the second.
    # With many channels the kernel outweighs the tiles, and each chunk reads it again.
    if is_tuned_for_avx512() and min(channels) <= 64:
        num_tiles //= 2
    return math.ceil(num_tiles / count_tiles(pixels))


def _transform_input(x: Array, window: Window) -> Array:
    """Returns `B' d B` for each tile `d` of an input."""
    # Further zeros at the end make the output a whole number of tiles.
    dims = zip(window.padding, x.shape[1:3], strict=True)
    padding = [(low, high + (2 - low - size - high) % 4) for (low, high), size in dims]
    return _transform(_B.T, x, padding)


def _transform(
    matrix: NDArray[Any], x: Array, padding: Sequence[tuple[int, int]]
) -> Array:
    """Returns `matrix @ tile @ matrix.T` for tiles 4 pixels apart, `[36, tiles, c]`."""
    # The examples move next to the channels, so that the innermost loops are long
    # enough for vector instructions even if the channels are few.
    edges = [*((*pair, 0) for pair in padding), (0, 0, 0), (0, 0, 0)]
    padded = lax.pad(jnp.moveaxis(x, 0, 2), x.dtype.type(0), edges)
    # XLA could store a mere transposition in its old layout, but not with merged dims.
    padded = store(padded if np.any(padding) else lax.collapse(padded, 0, 3)).reshape(
        padded.shape
    )

    def cut(x: Array, dim: int) -> list[Array]:
        # A loop is often not vectorized if XLA fuses this reshape into it.
        x, size = store(lax.collapse(x, -2)), matrix.shape[1]
        end = x.shape[dim] - size + 1
        return [lax.slice_in_dim(x, i, i + end, 4, dim) for i in range(size)]

    # Each sum's new dim comes second, so that its six results are computed while their
    # inputs are in the first-level cache. The second sum runs along whole rows.
    columns = _combine(matrix, cut(padded, 1), 1)
    tiles = _combine(matrix, [x.swapaxes(0, 1) for x in cut(columns, 0)], 1)
    return tiles.reshape(36, -1, x.shape[-1])


def _combine(matrix: NDArray[Any], parts: Sequence[Array], dim: int) -> Array:
    """Returns one weighted sum of `parts` for each row of `matrix`, along a new dim."""
    others = [d for d in range(parts[0].ndim + 1) if d != dim]
    columns = np.expand_dims(matrix.T.astype(parts[0].dtype), [d + 1 for d in others])
    terms = [c * jnp.expand_dims(x, dim) for c, x in zip(columns, parts, strict=True)]
    return store(sum(terms[1:], terms[0]))


def _transpose_in_memory(x: Array) -> Array:
    """Swaps the last two dims in memory, which XLA cannot fold back into a product."""
    *batch, num_rows, num_columns = x.shape
    strip_width = 16  # Strips of so many columns stay in the cache.
    x = store(x)
    if num_columns % strip_width == 0:
        x = store(jnp.swapaxes(x.reshape(*batch, num_rows, -1, strip_width), -3, -2))
    return store(x.mT.reshape(*batch, num_columns, num_rows))
