"""Chooses the shape of the chunks in which Orbax stores an array.

In a bucket, each chunk is one object. Orbax's own choice has only sides that divide the
array's, so an array with a prime number of rows would be stored row by row. Zarr, the
format below Orbax, does not need that: the last chunk along a dim may be partly empty.

Only along a dim that is sharded must a chunk's side divide the shard's. Otherwise, two
processes would each write their part of one chunk, and one part would be lost.
"""

import itertools
import math
from typing import Any

from orbax.checkpoint._src.arrays import subchunking

Shape = tuple[int, ...]
_choose_as_orbax = subchunking.choose_chunk_shape


def install() -> None:
    """Has Orbax use `choose_chunk_shape` from now on, for which it has no option."""
    # The choice is made in a background thread, so it cannot be undone after a call.
    subchunking.choose_chunk_shape = choose_chunk_shape


def choose_chunk_shape(
    shape: Shape, shard: Shape, dtype: Any, max_bytes: int | None, **options: Any
) -> Shape:
    """Returns the shape that stores a shard in the fewest chunks of up to `max_bytes`.

    A chunk is only larger if the sharded dims have no divisors that come near the size.

    Args:
        shape: The shape of the whole array.
        shard: The shape of the part that one device writes.
        dtype: The type of the stored values.
        max_bytes: The size to aim at, or None for one chunk for each shard.
        **options: Further wishes of Orbax's other users, which Orbax then serves.

    Example:
        >>> import numpy as np
        >>> choose_chunk_shape((32001, 4096), (32001, 4096), np.dtype("f4"), 2**24)
        (1001, 4096)
    """
    num_bytes = math.prod(shard) * dtype.itemsize
    if max_bytes is None or num_bytes <= max_bytes or any(options.values()):
        return tuple(_choose_as_orbax(shape, shard, dtype, max_bytes, **options))
    max_size = max_bytes // dtype.itemsize

    def fill(sides: Shape) -> Shape:
        """Grows a chunk along the dims that are not sharded, from the last one on."""
        chunk = list(sides)
        for dim in reversed(range(len(shard))):
            if shard[dim] == shape[dim]:
                count = math.ceil(shard[dim] / max(max_size // math.prod(chunk), 1))
                chunk[dim] = math.ceil(shard[dim] / count)
        return tuple(chunk)

    def find_cost(chunk: Shape) -> float:
        """Counts the chunks. One of twice the size is as bad as one of a quarter."""
        count = math.prod(math.ceil(a / b) for a, b in zip(shard, chunk, strict=True))
        excess = math.prod(chunk) / max_size
        return count if excess <= 1 else 2 * count * excess**2

    choices = (
        [1] if part == whole else _list_divisors(part)
        for whole, part in zip(shape, shard, strict=True)
    )
    # Of equals, the first has the fewest rows, and so is the most contiguous in memory.
    return min(map(fill, itertools.product(*choices)), key=find_cost)


def _list_divisors(number: int) -> list[int]:
    small = [x for x in range(1, math.isqrt(number) + 1) if number % x == 0]
    return sorted({*small, *(number // x for x in small)})
