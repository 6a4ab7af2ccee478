"""Works on a large array in chunks that fit a core's cache, on all cores."""

import itertools
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.compiler.backend.cores import count_cores

# Rows whose length is a power of two would compete for the same lines of the cache.
_TILE_SIDE = 480


def run_on_all_cores[T](function: Callable[[T], None], chunks: Sequence[T]) -> None:
    """Calls a function for each chunk. It should mostly release the GIL."""
    with ThreadPoolExecutor(count_cores()) as pool:
        # An error or a Ctrl-C here cancels the chunks that have not begun.
        list(pool.map(function, chunks))


def copy_in_tiles(target: NDArray[Any], source: NDArray[Any]) -> None:
    """Does `target[...] = source`, which is far slower for a transposed source."""
    if source.flags.c_contiguous or source.size <= _TILE_SIDE**2:
        target[...] = source
        return
    # A tile has long stretches of both arrays' memory.
    sides = [1] * source.ndim
    for array in (source, target):
        stretch = 1
        for dim in np.argsort(np.abs(array.strides)):
            wanted = min(array.shape[dim], math.ceil(_TILE_SIDE / stretch))
            sides[dim] = max(sides[dim], wanted)
            stretch *= wanted
    if math.prod(sides) < _TILE_SIDE**2 // 16:  # Both have the same inner dims.
        target[...] = source
        return
    cuts = (
        [slice(start, start + side) for start in range(0, size, side)]
        for size, side in zip(source.shape, sides, strict=True)
    )

    def copy_tile(tile: tuple[slice, ...]) -> None:
        # bf16 converts far faster in the source's order than while transposing.
        target[tile] = source[tile].astype(target.dtype, order="K")

    run_on_all_cores(copy_tile, list(itertools.product(*cuts)))
