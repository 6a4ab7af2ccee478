"""Chooses the shape of the chunks in which Orbax stores an array.

In a bucket of an object store such as S3, each chunk is one object, so many small
chunks mean many requests. Orbax itself chooses only chunks whose sides divide the
array's sides, so an array with a prime number of rows would be stored row by row. Zarr,
the format in which Orbax stores arrays, does not need such sides: the last chunk along
a dim may be partly empty.

The exception is a dim along which the array is sharded. There, a chunk's side must
divide the shard's side. Otherwise, two processes would each write their part of one
chunk, and one part would be lost.
"""

import itertools
import math
from typing import Any

from orbax.checkpoint._src.arrays import subchunking

Shape = tuple[int, ...]
_choose_as_orbax = subchunking.choose_chunk_shape


def install() -> None:
    """Patches Orbax to use `choose_chunk_shape`, since it has no option for that."""
    # Orbax chooses shapes later, in a background thread, so the patch must stay in
    # place.
    subchunking.choose_chunk_shape = choose_chunk_shape


def choose_chunk_shape(
    shape: Shape, shard: Shape, dtype: Any, max_bytes: int | None, **options: Any
) -> Shape:
    """Returns the shape that stores a shard in the fewest chunks of up to `max_bytes`.

    Along a sharded dim, only divisors of the shard's side are possible. If none of them
    gives a chunk near `max_bytes`, the chunk may be larger than that.

    Args:
        shape: The shape of the whole array.
        shard: The shape of the part that one device writes.
        dtype: The type of the stored values.
        max_bytes: The size to aim at, or None for one chunk for each shard.
        **options: Orbax's further options. If any is set, Orbax's own function chooses
            the shape.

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
        """Returns the number of chunks, with a penalty if they are too large.

        With the penalty, a shard in chunks of twice `max_bytes` costs as much as in
        chunks of a quarter of `max_bytes`. An oversized shape thus wins only if the
        shapes within the limit are much too small.
        """
        count = math.prod(math.ceil(a / b) for a, b in zip(shard, chunk, strict=True))
        excess = math.prod(chunk) / max_size
        return count if excess <= 1 else 2 * count * excess**2

    choices = (
        [1] if part == whole else _list_divisors(part)
        for whole, part in zip(shape, shard, strict=True)
    )
    # Among shapes of equal cost, `min` takes the first. That has the fewest rows, and
    # so is the most contiguous in memory.
    return min(map(fill, itertools.product(*choices)), key=find_cost)


def _list_divisors(number: int) -> list[int]:
    small = [x for x in range(1, math.isqrt(number) + 1) if number % x == 0]
    return sorted({*small, *(number // x for x in small)})
