"""`zero(compression)`: sends compressed gradients to the devices that own their shards.

Of N devices that hold the shards of a copy, device i takes the i-th part of the copy's
examples. With g_i the gradient of its mean loss, whole,

    p_i  = g_i + e_i
    e_i <- p_i - C(p_i)
    g[j] = (sum_i C(p_i)[j]) (1/N), for every shard j

See `shards` for the shards. Other strategies shard first, and each of their shards is
compressed separately. The leaves of a layer are compressed together, as vectors of N
pieces: piece j is shard j of each leaf, padded with zeros to whole blocks. A leaf is
summed uncompressed, sum_i g_i (1/N), if it has no shards, if its shards are smaller
than a block, or if it is dense. A random codec uses the random numbers of member k N +
i for vector k.

Without feedback e stays 0.

Wang et al., "ZeRO++: extremely efficient collective communication for giant model
training", arXiv 2306.10209, 2023, without feedback.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.dsl.vocabulary import NoCompression, Scheme, Zero
from diamond.runtime.reference import compute, shards, vectors
from diamond.runtime.reference.compression import uncompressed
from diamond.runtime.reference.compression.blockwise import Residual, init_push, push
from diamond.runtime.reference.compression.tables import BLOCK_CODECS
from diamond.runtime.reference.consistency.fragments import get_layer_key
from diamond.runtime.reference.shards import ReplicaSharding, Slices
from diamond.runtime.reference.vectors import (
    ExchangeContext,
    Layout,
    LeafIndices,
    Leaves,
    Tree,
    Vector,
    average,
    average_decoded,
)

Owned = tuple[tuple[Slices, ...], ...]  # [owners][leaves]
# The residuals: [shards by other strategies][vectors][devices]
Residuals = tuple[tuple[tuple[Residual, ...], ...], ...]


@dataclass(frozen=True)
class CompressedReduceScatter:
    """A reduce-scatter of compressed gradients.

    Attributes:
        axis: Name of the mesh axis.
        size: Devices along it, N.
        codec: The codec.
        sharding: How one copy is sharded.
        seed: The seed of the run.
    """

    axis: str
    size: int
    codec: Any
    sharding: ReplicaSharding
    seed: int


def make_compressed_reduce_scatter(
    scheme: Scheme, sharding: ReplicaSharding
) -> CompressedReduceScatter | None:
    """Returns the compressed reduce-scatter of a scheme, if it has one.

    Raises:
        ValueError: If the codec is not supported here.
    """
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for clause in scheme.parallelism:
        term, size = clause.strategy, sizes[clause.axis]
        if not isinstance(term, Zero) or size == 1:
            continue
        if isinstance(term.compression, NoCompression):
            continue
        if type(term.compression) not in BLOCK_CODECS:
            raise ValueError(f"the reference engine does not support {term} here")
        return CompressedReduceScatter(
            clause.axis, size, term.compression, sharding, scheme.train.seed
        )
    return None


def init(scatter: CompressedReduceScatter, params: Tree) -> Residuals:
    """Returns the initial residuals of the devices of one copy."""
    layout = vectors.get_layout(params)
    whole = vectors.split_leaves(vectors.flatten(params), layout)
    return tuple(
        tuple(
            tuple(
                init_push(
                    BLOCK_CODECS[type(scatter.codec)],
                    scatter.codec,
                    _take_pieces(whole, owned, leaves),
                    scatter.size,
                    _make_context(scatter, layout, leaves, 0, 0),
                )
            )
            for leaves in _group_leaves(scatter, layout, owned)
        )
        for owned in scatter.sharding.slices_by_owner(layout)
    )


def mean(
    scatter: CompressedReduceScatter,
    grads: Sequence[Vector],
    residuals: Residuals,
    like: Tree,
    *,
    count: int,
    member: int,
) -> tuple[Vector, Residuals]:
    """Returns the gradient of one copy, and the new residuals.

    Args:
        scatter: The reduce-scatter.
        grads: One whole gradient per device.
        residuals: The old residuals.
        like: The copy's parameters.
        count: Number of earlier steps.
        member: Index of the copy.
    """
    layout = vectors.get_layout(like)
    whole = [vectors.split_leaves(grad, layout) for grad in grads]
    # The uncompressed mean; the shards of compressed leaves replace it below.
    result = [average(column) for column in zip(*whole, strict=True)]
    new_residuals = []
    owners = scatter.sharding.slices_by_owner(layout)
    for owned, old_residuals in zip(owners, residuals, strict=True):
        group_residuals = []
        groups = _group_leaves(scatter, layout, owned)
        for number, (leaves, residual) in enumerate(
            zip(groups, old_residuals, strict=True)
        ):
            decoded, new_residual = push(
                BLOCK_CODECS[type(scatter.codec)],
                scatter.codec,
                [_take_pieces(each, owned, leaves) for each in whole],
                list(residual),
                _make_context(scatter, layout, leaves, count, member),
                first=number * scatter.size,
            )
            pieces = (average_decoded(column) for column in zip(*decoded, strict=True))
            for slices in owned:
                for leaf in leaves:
                    result[leaf][slices[leaf]] = next(pieces)
            group_residuals.append(tuple(new_residual))
        new_residuals.append(tuple(group_residuals))
    return vectors.join_leaves(result), tuple(new_residuals)


def of_devices(
    scatter: CompressedReduceScatter, scheme: Scheme, grads: Sequence[Vector]
) -> list[Vector]:
    """Returns the gradient of each device's examples, given those of equal parts.

    Args:
        scatter: The reduce-scatter.
        scheme: The scheme, whose mesh determines the order of the parts.
        grads: The gradients of the parts.
    """
    split = {p.axis for p in scheme.parallelism if shards.splits_examples(p.strategy)}
    axes = [axis for axis in scheme.mesh if axis.name in split]
    names = [axis.name for axis in axes]
    size = grads[0].size
    grid = np.stack(grads).reshape(*[axis.size for axis in axes], -1, size)
    rows = np.moveaxis(grid, names.index(scatter.axis), 0)
    return [compute.mean(list(row)) for row in rows.reshape(scatter.size, -1, size)]


def _group_leaves(
    scatter: CompressedReduceScatter, layout: Layout, owned: Owned
) -> list[LeafIndices]:
    """Returns the compressed leaves, grouped by layer."""
    shapes = [np.zeros(shape) for shape in layout.shapes]
    shard = shards.take_slices(shapes, owned[0])
    is_coded = uncompressed.are_compressed(scatter.codec, shard, layout.paths)
    block = BLOCK_CODECS[type(scatter.codec)].block_size(scatter.codec)
    groups: dict[tuple[str, ...], list[int]] = {}
    for leaf, path in enumerate(layout.paths):
        is_cut = owned[0][leaf] != owned[1][leaf]
        if is_cut and is_coded[leaf] and shard[leaf].size >= block:
            groups.setdefault(get_layer_key(path), []).append(leaf)
    return [tuple(leaves) for leaves in groups.values()]


def _take_pieces(whole: Leaves, owned: Owned, leaves: LeafIndices) -> Leaves:
    """Returns the pieces of some leaves, ordered by owner."""
    return [whole[leaf][slices[leaf]] for slices in owned for leaf in leaves]


def _make_context(
    scatter: CompressedReduceScatter,
    layout: Layout,
    leaves: LeafIndices,
    count: int,
    member: int,
) -> ExchangeContext:
    paths = tuple(layout.paths[leaf] for leaf in leaves) * scatter.size
    return ExchangeContext(
        scatter.axis, paths, count, seed=scatter.seed, outer_rank=member
    )
