"""Buckets: a tree of arrays packed into one vector. No block spans two leaves."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp


def round_up(size: int, multiple: int) -> int:
    """Rounds a size up to a multiple.

    Example:
        >>> round_up(10, 8)
        16
    """
    return -(-size // multiple) * multiple


class Bucket(NamedTuple):
    """The layout of a tree's leaves in one vector.

    Attributes:
        shapes: Shape of each leaf, in the tree's order.
        block: Each leaf is padded with zeros to a multiple of it.
        elements: Length of the vector, padding included.
    """

    shapes: tuple[tuple[int, ...], ...]
    block: int
    elements: int


def make_bucket(
    shapes: tuple[tuple[int, ...], ...], *, block: int, chunks: int = 1
) -> Bucket:
    """Returns a layout whose vector divides into `chunks` equal runs of whole blocks.

    Example:
        >>> make_bucket(((3,), (2, 5)), block=4, chunks=3).elements
        24
    """
    leaves = sum(round_up(math.prod(shape), block) for shape in shapes)
    return Bucket(shapes, block, round_up(leaves, block * chunks))


def count_block_values(bucket: Bucket, block: int) -> jax.Array | None:
    """Returns how many values each block holds, `int32[elements / block]`.

    Blocks of only padding count as full, since nothing reads them. Returns None if all
    blocks are full.

    Args:
        bucket: The layout.
        block: Values per block; it divides the layout's.

    Example:
        >>> count_block_values(make_bucket(((3,), (2, 5)), block=4), 4)
        Array([3, 4, 4, 2], dtype=int32)
    """
    partial_blocks, counts, start = [], [], 0
    for shape in bucket.shapes:
        full, remainder = divmod(math.prod(shape), block)
        if remainder:
            partial_blocks.append(start + full)
            counts.append(remainder)
        start += round_up(math.prod(shape), bucket.block) // block
    if not partial_blocks:
        return None
    full_counts = jnp.full(bucket.elements // block, block, jnp.int32)
    return full_counts.at[jnp.array(partial_blocks)].set(jnp.array(counts, jnp.int32))


def pack(tree: Any, bucket: Bucket) -> jax.Array:
    """Returns a tree's leaves as one vector `[bucket.elements]`."""
    pieces, length = [], 0
    for leaf in jax.tree.leaves(tree):
        size = round_up(leaf.size, bucket.block)
        pieces.append(jnp.pad(leaf.reshape(-1), (0, size - leaf.size)))
        length += size
    pieces.append(jnp.zeros(bucket.elements - length, pieces[0].dtype))
    return jnp.concatenate(pieces)


def unpack(vector: jax.Array, bucket: Bucket, template: Any) -> Any:
    """Returns the arrays of a vector, in a tree of the template's structure."""
    leaves, start = [], 0
    for shape in bucket.shapes:
        size = math.prod(shape)
        leaves.append(vector[start : start + size].reshape(shape))
        start += round_up(size, bucket.block)
    return jax.tree.unflatten(jax.tree.structure(template), leaves)


def leaf_shapes(tree: Any) -> tuple[tuple[int, ...], ...]:
    """Returns the shapes of a tree's leaves, in the tree's order."""
    return tuple(tuple(leaf.shape) for leaf in jax.tree.leaves(tree))
