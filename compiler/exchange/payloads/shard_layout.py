"""Lays out a model's leaves as the equal shards of a parameter server.

Leaves that are compressed alike form a group. Each group is packed into one vector and
cut into S rows, one for each owner (the member of the mesh axis that updates a shard).
An owner's shard is its rows of all groups, side by side.
"""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.exchange.payloads.bucket import Bucket, make_bucket, pack, unpack
from diamond.compiler.exchange.payloads.uncompressed import merge_leaves, select_leaves


class LeafGroup(NamedTuple):
    """Indices of leaves that are packed into one vector, aligned to `block`."""

    indices: tuple[int, ...]
    block: int


def group_leaves(
    blocks: Sequence[int], uncompressed: Sequence[frozenset[int]], num_leaves: int
) -> tuple[LeafGroup, ...]:
    """Chooses a shard layout that is valid for every codec scheduled in a run.

    Optimizer state stays with its owner when the codec changes, so shard boundaries
    must not move. Leaves are grouped by the set of codecs that compress them, and each
    group is aligned to the block sizes of all those codecs.

    Args:
        blocks: Block size of each codec.
        uncompressed: For each codec, the indices of the leaves that it skips.
        num_leaves: Total number of leaves.

    Example:
        >>> group_leaves([4, 6], [frozenset(), frozenset({1})], 3)
        (LeafGroup(indices=(0, 2), block=12), LeafGroup(indices=(1,), block=4))
    """
    indices_by_mask: dict[tuple[bool, ...], list[int]] = {}
    for index in range(num_leaves):
        codec_mask = tuple(index not in skipped for skipped in uncompressed)
        indices_by_mask.setdefault(codec_mask, []).append(index)
    return tuple(
        LeafGroup(tuple(indices), math.lcm(*itertools.compress(blocks, codec_mask)))
        for codec_mask, indices in indices_by_mask.items()
    )


def make_group_bucket(values: Leaves, group: LeafGroup, num_owners: int) -> Bucket:
    """Returns the layout of a group's vector, which splits into one row per owner."""
    shapes = tuple(values[i].shape for i in group.indices)
    return make_bucket(shapes, block=group.block, num_chunks=num_owners)


def pack_rows(values: Leaves, group: LeafGroup, num_owners: int) -> jax.Array:
    """Packs a group of leaves into `[S, m]`, with one row per owner."""
    bucket = make_group_bucket(values, group, num_owners)
    return pack(select_leaves(values, group.indices), bucket).reshape(num_owners, -1)


def unpack_rows(
    rows: jax.Array, groups: tuple[LeafGroup, ...], template: Leaves
) -> Leaves:
    """Rebuilds all leaves from `[S, m]` shards, in which groups are side by side."""
    leaves = list(template)
    start = 0
    for group in groups:
        bucket = make_group_bucket(template, group, len(rows))
        stop = start + bucket.size // len(rows)
        vector = rows[:, start:stop].reshape(-1)
        unpacked = unpack(vector, bucket, select_leaves(template, group.indices))
        leaves = merge_leaves(unpacked, leaves)
        start = stop
    return leaves
