"""Packs a pytree of arrays into one vector, so that it can be sent as one message.

This is like `jax.flatten_util.ravel_pytree` with two kinds of zero padding. Each leaf
is padded to a multiple of the block size, so that a quantization block never mixes
values from two tensors. The end is padded so that the vector splits into equal chunks,
typically one per device.

Use `ravel` for a single round trip, or `make_bucket`, `pack` and `unpack` if the layout
itself is needed.
"""

import math
from collections.abc import Callable
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Shape, Tree


def round_up(size: int, multiple: int) -> int:
    """Returns the smallest multiple of `multiple` that is at least `size`.

    Example:
        >>> round_up(10, 8)
        16
    """
    return (size + multiple - 1) // multiple * multiple


class Bucket(NamedTuple):
    """The layout of a tree's leaves in one vector.

    Attributes:
        shapes: Shape of each leaf, in the tree's order.
        block: Alignment in elements. Each leaf is zero-padded to a multiple of this.
        size: Length of the vector, padding included.
    """

    shapes: tuple[Shape, ...]
    block: int
    size: int


def make_bucket(
    shapes: tuple[Shape, ...], *, block: int, num_chunks: int = 1
) -> Bucket:
    """Computes the layout for leaves of the given shapes.

    Args:
        shapes: Shape of each leaf, in pytree order.
        block: Alignment of each leaf, in elements.
        num_chunks: Number of equal, block-aligned chunks that the vector splits into.

    Example:
        >>> make_bucket(((3,), (2, 5)), block=4, num_chunks=3).size
        24
    """
    padded_size = sum(round_up(math.prod(shape), block) for shape in shapes)
    return Bucket(shapes, block, round_up(padded_size, block * num_chunks))


def count_block_values(bucket: Bucket, block: int) -> jax.Array | None:
    """Counts the non-padding values in each block of a packed vector.

    Args:
        bucket: Layout of the vector.
        block: Block size, which must divide `bucket.block`.

    Returns:
        `int32[bucket.size / block]`, or None if all blocks are full. Blocks of pure
        padding count as full, because `unpack` discards them.

    Example:
        >>> count_block_values(make_bucket(((3,), (2, 5)), block=4), 4)
        Array([3, 4, 4, 2], dtype=int32)
    """
    # Only the last block of each leaf can be partial.
    partial_blocks, counts = [], []
    first_block = 0
    for shape in bucket.shapes:
        num_full_blocks, remainder = divmod(math.prod(shape), block)
        if remainder:
            partial_blocks.append(first_block + num_full_blocks)
            counts.append(remainder)
        first_block += round_up(math.prod(shape), bucket.block) // block
    if not partial_blocks:
        return None
    full_counts = jnp.full(bucket.size // block, block, jnp.int32)
    return full_counts.at[jnp.array(partial_blocks)].set(jnp.array(counts, jnp.int32))


def pack(tree: Tree, bucket: Bucket) -> jax.Array:
    """Concatenates the leaves of a non-empty pytree into `[bucket.size]`."""
    padded = [
        jnp.pad(leaf.reshape(-1), (0, round_up(leaf.size, bucket.block) - leaf.size))
        for leaf in jax.tree.leaves(tree)
    ]
    padding = jnp.zeros(bucket.size - sum(map(len, padded)), padded[0].dtype)
    return jnp.concatenate([*padded, padding])


def unpack[T](vector: jax.Array, bucket: Bucket, template: T) -> T:
    """Inverts `pack`. Only the pytree structure of `template` is used."""
    leaves = []
    start = 0
    for shape in bucket.shapes:
        size = math.prod(shape)
        leaves.append(vector[start : start + size].reshape(shape))
        start += round_up(size, bucket.block)
    return cast(T, jax.tree.unflatten(jax.tree.structure(template), leaves))


def ravel[T](
    tree: T, *, block: int = 1, num_chunks: int = 1
) -> tuple[jax.Array, Callable[[jax.Array], T]]:
    """Packs a non-empty pytree into a vector; see `make_bucket` for the options.

    Returns:
        The vector, and a function that unpacks any vector of that length into a pytree
        shaped like `tree`.
    """
    bucket = make_bucket(get_leaf_shapes(tree), block=block, num_chunks=num_chunks)
    return pack(tree, bucket), lambda vector: unpack(vector, bucket, tree)


def get_leaf_shapes(tree: Tree) -> tuple[Shape, ...]:
    """Returns the shapes of a tree's leaves, in the tree's order."""
    return tuple(tuple(leaf.shape) for leaf in jax.tree.leaves(tree))
