"""NumPy reference for `zero(compression)`: ZeRO with a quantized reduce-scatter.

N devices share one model replica. Device i computes the full gradient g_i of its part
of the examples, and sends shard j of it through a block codec C to device j:

    p_i  = g_i + e_i
    e_i <- p_i - C(p_i)
    g[j] = (sum_i C(p_i)[j]) / N, for every shard j

Without error feedback, e_i stays 0, as in the paper. Other parallelism strategies shard
the model first, as do ZeRO's other axes, and each resulting *ZeRO group* of N devices
runs this independently.

The arrays (leaves) of one layer are compressed together as a *bucket* of N pieces.
Piece j holds shard j of each leaf, zero-padded to complete blocks. A leaf is averaged
uncompressed if ZeRO does not shard it, its shards are smaller than a block, or the
codec skips it.

References:
    Wang et al., "ZeRO++: extremely efficient collective communication for giant model
    training", arXiv 2306.10209, 2023.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from diamond.dsl.vocabulary import Expert, Scheme, Term, Zero
from diamond.dsl.vocabulary.plugins import get_term_kind
from diamond.runtime.core.reference import compression, shards, vectors
from diamond.runtime.core.reference.compression.blockwise import Residual
from diamond.runtime.core.reference.compression.leaf_selection import (
    find_compressed_leaves,
)
from diamond.runtime.core.reference.compression.registry import BLOCK_CODECS
from diamond.runtime.core.reference.consistency.fragments import get_layer_key
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.shards import LeafSlices, ReplicaSharding
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.vectors import Layout, Tree, Vector

# One replica's residuals e_i, indexed [ZeRO group][bucket][device].
Residuals = tuple[tuple[tuple[Residual, ...], ...], ...]


@dataclass(frozen=True)
class CompressedReduceScatter:
    """Simulates the quantized gradient reduction within one replica.

    Attributes:
        axis_name: Name of the mesh axis over which the codec acts, of size N >= 2.
        codec: Settings of a block codec, e.g. `Int4()`.
        sharding: Layout of the replica over its devices.
        seed: The run's `train.seed`.
        batch_axes: Sizes by name, in mesh order, of the axes that split the replica's
            examples. These include `axis_name` and any expert-parallel axis.
        frozen: See `ExchangeContext`.
    """

    axis_name: str
    codec: Term
    sharding: ReplicaSharding
    seed: int
    batch_axes: dict[str, int]
    frozen: tuple[str, ...] = ()

    def init(self, params: Tree) -> Residuals:
        """Returns zero residuals for a replica with parameters shaped like `params`."""
        layout = vectors.get_layout(params)
        leaves = vectors.split_leaves(vectors.flatten(params), layout)

        def init_bucket(bucket: LeafSlices) -> tuple[Residual, ...]:
            pieces = shards.take_slices(leaves, bucket)
            context = self._make_context(layout, bucket, step=0, replica_index=0)
            residual = compression.init(self.codec, pieces, 1, context)
            return (residual,) * self.batch_axes[self.axis_name]

        groups = self._iter_buckets(layout)
        return tuple(tuple(map(init_bucket, buckets)) for buckets in groups)

    def reduce(
        self, state: ReferenceState, replica_index: int, part_grads: Sequence[Vector]
    ) -> tuple[Vector, Residuals]:
        """Reduces the devices' gradients to the gradient of the replica.

        Args:
            state: Holds the residuals, and the step that seeds stochastic rounding.
            replica_index: Index of the replica, which also seeds stochastic rounding.
            part_grads: A `[num_params]` gradient for each equal part of the replica's
                examples, in row-major order over `batch_axes` and microbatches.

        Returns:
            The unsharded `[num_params]` gradient, and the new residuals.
        """
        layout = vectors.get_layout(state.params[0])
        # Average over all but the ZeRO axis, so that a device quantizes only once.
        num_params = part_grads[0].size
        grid = np.stack(part_grads).reshape(*self.batch_axes.values(), -1, num_params)
        grid = np.moveaxis(grid, list(self.batch_axes).index(self.axis_name), 0)
        grads = [
            vectors.split_leaves(vectors.average_parts(list(device_grads)), layout)
            for device_grads in grid.reshape(len(grid), -1, num_params)
        ]
        # Start from the uncompressed mean, and overwrite the compressed shards.
        means = vectors.average_leaves(grads)
        residuals = [list(group) for group in state.zero_residuals[replica_index]]
        for group_index, buckets in enumerate(self._iter_buckets(layout)):
            num_sent = 0
            for bucket_index, bucket in enumerate(buckets):
                decoded, new_residuals = BLOCK_CODECS[get_term_kind(self.codec)].push(
                    self.codec,
                    [shards.take_slices(leaves, bucket) for leaves in grads],
                    residuals[group_index][bucket_index],
                    self._make_context(layout, bucket, state.step, replica_index),
                    # Every bucket of every device gets a separate noise stream.
                    rank_offset=num_sent * len(grads),
                )
                num_sent += any(layout.paths[k] not in self.frozen for k, _ in bucket)
                pieces = map(vectors.average_decoded, zip(*decoded, strict=True))
                shards.put_slices(means, bucket, list(pieces))
                residuals[group_index][bucket_index] = tuple(new_residuals)
        return vectors.join_leaves(means), tuple(map(tuple, residuals))

    def _iter_buckets(self, layout: Layout) -> Iterator[list[LeafSlices]]:
        """Yields each ZeRO group's buckets, with shards ordered by receiving device."""
        block_size = BLOCK_CODECS[get_term_kind(self.codec)].block_size(self.codec)
        groups = self.sharding.slices_by_zero_group(layout)
        # All devices have shards of the same shapes, so inspect the first group.
        first, second, *_ = groups[0]
        shard = [np.zeros(shape)[first[k]] for k, shape in enumerate(layout.shapes)]
        layers: dict[tuple[str, ...], list[int]] = {}
        for k in find_compressed_leaves(self.codec, shard, layout.paths):
            is_sharded = first[k] != second[k]
            if is_sharded and shard[k].size >= block_size:
                layers.setdefault(get_layer_key(layout.paths[k]), []).append(k)
        for devices in groups:
            yield [
                [(k, slices[k]) for slices, k in itertools.product(devices, indices)]
                for indices in layers.values()
            ]

    def _make_context(
        self, layout: Layout, bucket: LeafSlices, step: int, replica_index: int
    ) -> ExchangeContext:
        """Returns the paths and seeding inputs for one bucket's exchange."""
        paths = tuple(layout.paths[k] for k, _ in bucket)
        return ExchangeContext(
            axis_name=self.axis_name,
            paths=paths,
            index=step,
            b1=None,
            seed=self.seed,
            outer_rank=replica_index,
            frozen=self.frozen,
        )


def make_compressed_reduce_scatter(
    scheme: Scheme, sharding: ReplicaSharding, frozen: tuple[str, ...] = ()
) -> CompressedReduceScatter | None:
    """Returns the scheme's reduce-scatter, or None if ZeRO compresses nothing.

    Raises:
        ValueError: If ZeRO's codec is not a block codec.
    """
    zero = shards.find_strategy(scheme, Zero)
    axis_name = shards.find_zero_codec_axis(scheme)
    if zero is None or axis_name is None:
        return None
    if get_term_kind(zero.compression) not in BLOCK_CODECS:
        raise ValueError(f"`zero` requires a block codec, got {zero.compression}")
    batch_axes = shards.find_batch_axes(scheme, Zero, Expert)
    return CompressedReduceScatter(
        axis_name, zero.compression, sharding, scheme.train.seed, batch_axes, frozen
    )
