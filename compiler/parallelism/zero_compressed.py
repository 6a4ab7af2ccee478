"""ZeRO with a codec: sends compressed gradients to the owners of their shards.

    p_i  = g_i + e_i        g_i: device i's own gradient, whole, of all microbatches
    e_i <- p_i - C(p_i)     e = 0 unless the codec keeps feedback
    g[j] = (1/N) sum_i C(p_i)[j]  at the device that owns shard j

This is the first of the two phases of `payloads/compressed_mean.py`: parameters are
gathered uncompressed after the update. The gradients of a message are arranged in N
rows, one per owner, and each shard fills whole blocks, so that no block has two owners.
A tensor whose shards are smaller than a block is sent uncompressed.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Codec, Leaves
from diamond.compiler.exchange.payloads.bucket import Bucket, make_bucket, pack, unpack
from diamond.compiler.exchange.payloads.compressed_mean import (
    average_local_chunk,
    block_counts,
    encode_with_residual,
    increment_count,
    rounding_key,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.uncompressed import (
    describe_uncompressed,
    find_uncompressed,
)
from diamond.compiler.exchange.tables import make_codec
from diamond.compiler.exchange.wire import Wire, mesh_wire
from diamond.compiler.parallelism.zero import ZeroGroup, make_zero_group, split_dim
from diamond.compiler.plan import MeshAxis, TensorSpec, local_tensor
from diamond.compiler.plan.scopes import strategy_scope
from diamond.dsl import vocabulary

UNUSED = "not used by the optimizer"


class ZeroCodecState(NamedTuple):
    """The state of a codec on one device.

    Attributes:
        worker: The residual of each message, its N rows concatenated; None without
            feedback.
        uses: `uint32[]`, steps so far, for random codecs.
    """

    worker: tuple[jax.Array | None, ...]
    uses: jax.Array | None


class TensorBucket(NamedTuple):
    """The tensors of one message, with the layout of one device's shards of them."""

    indices: tuple[int, ...]
    dims: tuple[int, ...]
    layout: Bucket


class CompressedReduceScatter(NamedTuple):
    """A reduce-scatter of compressed gradients.

    Attributes:
        key: Key of the residuals in the state.
        zero: The shards; its buckets are those of uncompressed tensors.
        codec: The codec.
        wire: The axis.
        buckets: The compressed tensors, message by message.
        uncompressed: Why tensors are not compressed, by the index of each such tensor.
    """

    key: str
    zero: ZeroGroup
    codec: Codec
    wire: Wire
    buckets: tuple[TensorBucket, ...]
    uncompressed: Mapping[int, str]

    def init(self, dtype: Any) -> ZeroCodecState:
        """Returns the initial residuals."""
        sizes = [bucket.layout.elements * self.wire.size for bucket in self.buckets]
        has_feedback = self.codec.feedback
        worker = [jnp.zeros(size, dtype) if has_feedback else None for size in sizes]
        return ZeroCodecState(
            tuple(worker), jnp.uint32(0) if self.codec.is_random else None
        )

    def mean(
        self, gradients: Sequence[Any], residuals: ZeroCodecState
    ) -> tuple[Leaves, ZeroCodecState]:
        """Returns this device's shards of the mean of everyone's whole gradients."""
        # Only the buckets of uncompressed tensors are reduced here, and tensors without
        # shards, which are all uncompressed.
        shards: Leaves = self.zero.reduce_scatter(
            [
                g * (1 / self.wire.size) if index in self.uncompressed else g
                for index, g in enumerate(gradients)
            ]
        )
        worker = []
        for number, (bucket, residual) in enumerate(
            zip(self.buckets, residuals.worker, strict=True)
        ):
            key = rounding_key(residuals.uses, self.wire, number * self.wire.size)
            with jax.named_scope(self.zero.scope):
                own, residual = self._average(gradients, bucket, residual, key)
            worker.append(residual)
            for index, shard in zip(bucket.indices, own, strict=True):
                shards[index] = shard
        return shards, ZeroCodecState(tuple(worker), increment_count(residuals.uses))

    def _average(
        self,
        gradients: Sequence[Any],
        bucket: TensorBucket,
        residual: jax.Array | None,
        key: jax.Array,
    ) -> tuple[Leaves, jax.Array | None]:
        """Returns this device's shards of a bucket, and the new residual."""
        pieces = [
            split_dim(gradients[index], dim, self.wire.size)
            for index, dim in zip(bucket.indices, bucket.dims, strict=True)
        ]
        # A row for each owner, padded to whole blocks: no block has values of two.
        rows = jax.vmap(lambda piece: pack(piece, bucket.layout))(pieces)
        counts = block_counts(self.codec, bucket.layout)
        if counts is not None:
            counts = jnp.tile(counts, self.wire.size)
        codec = with_block_counts(self.codec, counts)
        payload, residual = encode_with_residual(rows.reshape(-1), residual, codec, key)
        own, _ = average_local_chunk(payload, counts, self.codec, self.wire, rows.dtype)
        return unpack(own, bucket.layout, list(bucket.indices)), residual

    def equations(self) -> Iterator[str]:
        """Writes the step in symbols."""
        feedback, axis = self.codec.feedback, self.wire.axis
        sent = "C(g + e)" if feedback else "C(g)"
        yield self.codec.equation
        yield f"g <- this device's shard of mean over {axis} of {sent}"
        if feedback:
            yield f"e <- g + e - {sent}, of this device's own g"
        crossing = {i: why for i, why in self.uncompressed.items() if why != UNUSED}
        if crossing:
            num_crossing = len(self.zero.dims) - len(self.uncompressed) + len(crossing)
            yield describe_uncompressed(crossing, num_crossing)


def make_compressed_reduce_scatter(
    axes: Sequence[MeshAxis], tensors: Sequence[TensorSpec], seed: int = 0
) -> CompressedReduceScatter | None:
    """Returns the compressed reduce-scatter of a mesh, if it has one.

    Args:
        axes: The mesh.
        tensors: The parameters, with their cuts.
        seed: The run's, for random codecs. Copies draw independent random numbers;
            devices of one copy that encode the same values draw equal ones.

    Example:
        >>> term = vocabulary.Zero(compression=vocabulary.Int8(block=4))
        >>> host = MeshAxis("host", 2, strategy=term)
        >>> specs = [
        ...     TensorSpec(n, (k,), "float32", cuts=(("host",),))
        ...     for n, k in (("w", 8), ("b", 2))
        ... ]
        >>> compressed = make_compressed_reduce_scatter([host], specs)
        >>> [bucket.indices for bucket in compressed.buckets], compressed.uncompressed
        ([(0,)], {1: 'with pieces smaller than a block of 4'})
    """
    axis = next((axis for axis in axes if is_compressed_zero(axis)), None)
    zero = None if axis is None else make_zero_group(axis, tensors)
    if axis is None or zero is None:
        return None
    assert isinstance(axis.strategy, vocabulary.Zero)
    term, sizes = axis.strategy.compression, {a.name: a.size for a in axes}
    codec = make_codec(term)
    shards = [local_tensor(tensor, sizes) for tensor in tensors]

    def skip_reason(shape: tuple[int, ...]) -> str:
        # A shard fills whole blocks, so that a smaller one would send mostly padding.
        is_small = math.prod(shape) < codec.block
        small = f"with pieces smaller than a block of {codec.block}" if is_small else ""
        return codec.skip_reason(shape) or small

    uncompressed = find_uncompressed(
        shards,
        codec._replace(skip_reason=skip_reason),
        getattr(term, "exclude", ()),
    )
    uncompressed |= {
        index: "replicated" for index, dim in enumerate(zero.dims) if dim is None
    }
    # Reduced uncompressed, a gradient that nobody reads is dropped by XLA. A codec's
    # residual would keep it.
    uncompressed |= {
        index: UNUSED
        for index, tensor in enumerate(tensors)
        if not tensor.needs_gradient
    }
    buckets, plain_buckets = [], []
    for bucket in zero.buckets:
        plain = tuple(index for index in bucket if index in uncompressed)
        if plain:
            plain_buckets.append(plain)
        indices = tuple(index for index in bucket if index not in uncompressed)
        if indices:
            dims = tuple(d for index in indices if (d := zero.dims[index]) is not None)
            shapes = tuple(shards[index].shape for index in indices)
            layout = make_bucket(shapes, block=codec.block)
            buckets.append(TensorBucket(indices, dims, layout))
    outer = tuple((a.name, a.size) for a in axes if a.holds_replicas)
    return CompressedReduceScatter(
        key=strategy_scope(axis),
        zero=zero._replace(buckets=tuple(plain_buckets)),
        codec=codec,
        wire=mesh_wire(axis.name, axis.size, outer, seed=seed),
        buckets=tuple(buckets),
        uncompressed=uncompressed,
    )


def is_compressed_zero(axis: MeshAxis) -> bool:
    """Whether an axis is one of `zero` with a codec."""
    term = axis.strategy
    if not isinstance(term, vocabulary.Zero) or axis.size == 1:
        return False
    return not isinstance(term.compression, vocabulary.NoCompression)
