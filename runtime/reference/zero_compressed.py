"""NumPy reference for `zero(compression)`: ZeRO with a quantized reduce-scatter.

N devices share one model replica. Device i computes the full gradient g_i of its part
of the examples, and sends shard j of it through a block codec C to device j:

    p_i  = g_i + e_i
    e_i <- p_i - C(p_i)
    g[j] = (sum_i C(p_i)[j]) / N, for every shard j

Without error feedback, e_i stays 0, as in the paper. Other parallelism strategies shard
the model first, and each resulting *ZeRO group* of N devices runs this independently.

The arrays (leaves) of one layer are compressed together as a *bucket* of N pieces.
Piece j holds shard j of each leaf, zero-padded to complete blocks. A leaf is averaged
uncompressed if ZeRO does not shard it, its shards are smaller than a block, or the
codec skips it.

References:
    Wang et al., "ZeRO++: extremely efficient collective communication for giant model
    training", arXiv 2306.10209, 2023.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from diamond.dsl.vocabulary import Expert, NoCompression, Scheme, Term, Zero
from diamond.runtime.reference import compute, shards, vectors
from diamond.runtime.reference.compression import uncompressed
from diamond.runtime.reference.compression.blockwise import Residual
from diamond.runtime.reference.compression.tables import BLOCK_CODECS, init_push
from diamond.runtime.reference.consistency.fragments import get_layer_key
from diamond.runtime.reference.shards import ReplicaSharding, Slices
from diamond.runtime.reference.vectors import ExchangeContext, Layout, Tree, Vector

# One replica's residuals e_i, indexed [ZeRO group][bucket][device].
Residuals = tuple[tuple[tuple[Residual, ...], ...], ...]
# The (leaf index, slices) of every shard in a message, ordered by receiving device.
Bucket = list[tuple[int, Slices]]


@dataclass(frozen=True)
class CompressedReduceScatter:
    """Simulates the quantized gradient reduction within one replica.

    Attributes:
        axis: Name of the ZeRO mesh axis.
        num_devices: Size of that axis, N >= 2.
        codec: Settings of a block codec, e.g. `Int4()`.
        sharding: Layout of the replica over its devices.
        seed: The run's `train.seed`.
        batch_axes: Sizes by name, in mesh order, of the axes that split the replica's
            examples. These are `axis` and any expert-parallel axis.
    """

    axis: str
    num_devices: int
    codec: Term
    sharding: ReplicaSharding
    seed: int
    batch_axes: dict[str, int]

    def init(self, params: Tree) -> Residuals:
        """Returns zero residuals for a replica with parameters shaped like `params`."""
        layout = vectors.get_layout(params)
        leaves = vectors.split_leaves(vectors.flatten(params), layout)

        def init_bucket(bucket: Bucket) -> tuple[Residual, ...]:
            pieces = [leaves[k][span] for k, span in bucket]
            context = self._make_context(layout, bucket, step=0, member=0)
            return tuple(init_push(self.codec, pieces, self.num_devices, context))

        groups = self._list_buckets(layout)
        return tuple(tuple(map(init_bucket, buckets)) for buckets in groups)

    def mean(
        self,
        part_grads: Sequence[Vector],
        residuals: Residuals,
        layout: Layout,
        *,
        step: int,
        member: int,
    ) -> tuple[Vector, Residuals]:
        """Reduces the devices' gradients to the gradient of the replica.

        Args:
            part_grads: A `[num_params]` gradient for each equal part of the replica's
                examples, in row-major order over `batch_axes` and microbatches.
            residuals: Result of `init` or of the previous step.
            layout: Paths and shapes of the parameters.
            step: Current step, which seeds stochastic rounding.
            member: Index of the replica, which also seeds stochastic rounding.

        Returns:
            The unsharded `[num_params]` gradient, and the new residuals.
        """
        # Average over everything but the ZeRO axis first, so that each device quantizes
        # once per step.
        num_params = part_grads[0].size
        grid = np.stack(part_grads).reshape(*self.batch_axes.values(), -1, num_params)
        grid = np.moveaxis(grid, list(self.batch_axes).index(self.axis), 0)
        grads = [  # [device][leaf]
            vectors.split_leaves(compute.mean(list(rows)), layout)
            for rows in grid.reshape(self.num_devices, -1, num_params)
        ]

        # Start from the uncompressed mean, and overwrite the compressed shards.
        means = vectors.average_leaves(grads)
        new_residuals = []
        for buckets, old in zip(self._list_buckets(layout), residuals, strict=True):
            group_residuals = []
            for index, (bucket, states) in enumerate(zip(buckets, old, strict=True)):
                decoded, errors = BLOCK_CODECS[type(self.codec)].push(
                    self.codec,
                    [[leaves[k][span] for k, span in bucket] for leaves in grads],
                    list(states),
                    self._make_context(layout, bucket, step, member),
                    # Every bucket of every device gets a separate noise stream.
                    rank_offset=index * self.num_devices,
                )
                for (k, span), *pieces in zip(bucket, *decoded, strict=True):
                    means[k][span] = vectors.average_decoded(pieces)
                group_residuals.append(tuple(errors))
            new_residuals.append(tuple(group_residuals))
        return vectors.join_leaves(means), tuple(new_residuals)

    def _list_buckets(self, layout: Layout) -> Iterator[list[Bucket]]:
        """Yields each ZeRO group's buckets, one per layer with compressed leaves."""
        block = BLOCK_CODECS[type(self.codec)].block_size(self.codec)
        placeholders = [np.zeros(shape) for shape in layout.shapes]
        for devices in self.sharding.slices_by_zero_group(layout):
            # All devices have shards of the same shapes, so inspect the first one.
            shard = shards.take_slices(placeholders, devices[0])
            is_compressed = uncompressed.are_compressed(self.codec, shard, layout.paths)
            layers: dict[tuple[str, ...], list[int]] = {}
            for k, path in enumerate(layout.paths):
                is_sharded = devices[0][k] != devices[1][k]
                if is_sharded and is_compressed[k] and shard[k].size >= block:
                    layers.setdefault(get_layer_key(path), []).append(k)
            yield [
                [(k, slices[k]) for slices in devices for k in layer]
                for layer in layers.values()
            ]

    def _make_context(
        self, layout: Layout, bucket: Bucket, step: int, member: int
    ) -> ExchangeContext:
        """Returns the paths and seeding inputs for one bucket's exchange."""
        paths = tuple(layout.paths[k] for k, _ in bucket)
        return ExchangeContext(
            self.axis, paths, step, seed=self.seed, outer_rank=member
        )


def make_compressed_reduce_scatter(
    scheme: Scheme, sharding: ReplicaSharding
) -> CompressedReduceScatter | None:
    """Returns the scheme's reduce-scatter, or None if ZeRO compresses nothing.

    Raises:
        ValueError: If ZeRO's codec is not a block codec.
    """
    term, axis, size = shards.find_strategy(scheme, Zero)
    if size == 1 or isinstance(term.compression, NoCompression):
        return None
    if type(term.compression) not in BLOCK_CODECS:
        raise ValueError(f"`zero` requires a block codec, got {term.compression}")
    names = axis, shards.find_strategy(scheme, Expert).name
    batch_axes = {a.name: a.size for a in scheme.mesh if a.name in names}
    return CompressedReduceScatter(
        axis, size, term.compression, sharding, scheme.train.seed, batch_axes
    )
