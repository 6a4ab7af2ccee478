"""Shards: the parts of one copy's parameters, which are exchanged separately.

If several devices share a copy, each device's shards are exchanged separately over an
axis of replicas: a codec only sees one device's shard of each leaf. If a leaf is
replicated, all of them exchange the same values in the same way.

    pipeline splits the first dim of stacked blocks, in equal parts
    expert   splits the dim of stacked experts, in equal parts
    tensor   splits the first divisible dim of heads (of keys, too), mlp or vocab
    features splits the dim of the data's columns
    zero     splits the largest divisible dim of the rest, the first of equal ones
"""

import itertools
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from diamond.dsl.vocabulary import (
    Expert,
    Features,
    NoCompression,
    Pipeline,
    Scheme,
    Sequence,
    Tensor,
    Zero,
)
from diamond.runtime.reference.vectors import Layout, Leaves

Slices = tuple[slice, ...]
TENSOR_DIMS = ("heads", "kv_heads", "mlp", "vocab")


@dataclass(frozen=True)
class ReplicaSharding:
    """How one copy is sharded.

    Attributes:
        experts: Devices that hold some experts of each layer.
        tensor: Devices that hold parts of layers.
        zero: Devices that hold shards of the above.
        dims: Path of each leaf -> a name for each of its dims.
        stages: Devices that hold some blocks each.
        features: Devices that hold some columns of the data each.
    """

    tensor: int = 1
    zero: int = 1
    dims: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    stages: int = 1
    experts: int = 1
    features: int = 1

    @property
    def num_devices(self) -> int:
        """Number of devices that share one copy."""
        over = (self.stages, self.experts, self.tensor, self.features, self.zero)
        return math.prod(over)

    def slices_by_device(self, layout: Layout) -> list[tuple[Slices, ...]]:
        """Returns each device's shards of the leaves."""
        leaves = [
            self._leaf_slices(shape, self.dims.get(path, ()))
            for path, shape in zip(layout.paths, layout.shapes, strict=True)
        ]
        return list(zip(*leaves, strict=True))

    def by_layer(self, layout: Layout) -> "ReplicaSharding":
        """Returns only the sharding of a pipeline's stacked blocks."""
        pairs = zip(layout.paths, layout.shapes, strict=True)
        stacked = [s[0] for p, s in pairs if self.dims.get(p, ())[:1] == ("layers",)]
        return ReplicaSharding(dims=self.dims, stages=stacked[0] if stacked else 1)

    def slices_by_owner(self, layout: Layout) -> list[tuple[tuple[Slices, ...], ...]]:
        """Returns the owners' shards within each shard by other strategies."""
        outside, inside = self.stages * self.experts, self.tensor * self.features
        devices = self.slices_by_device(layout)
        return [
            tuple(devices[(o * self.zero + z) * inside + i] for z in range(self.zero))
            for o in range(outside)
            for i in range(inside)
        ]

    def _leaf_slices(
        self, shape: tuple[int, ...], names: tuple[str, ...]
    ) -> list[Slices]:
        """Returns a leaf's shard on each device, with the tensor axis innermost."""
        tensor_dims = [
            dim
            for dim, name in enumerate(names)
            if name in TENSOR_DIMS and shape[dim] % self.tensor == 0
        ]
        cuts: list[tuple[int | None, int]] = [
            (0 if names[:1] == ("layers",) else None, self.stages),
            (names.index("expert") if "expert" in names else None, self.experts),
            (tensor_dims[0] if tensor_dims else None, self.tensor),
            (names.index("features") if "features" in names else None, self.features),
        ]
        sizes = list(shape)
        for dim, num in cuts:
            if dim is not None:
                sizes[dim] //= num
        # `zero` comes last, although its axis is outside the tensor axis.
        dividing = [dim for dim, size in enumerate(sizes) if size % self.zero == 0]
        largest = max(dividing, key=lambda dim: sizes[dim]) if dividing else None
        cuts.append((largest, self.zero))
        ranks = itertools.product(
            range(self.stages),
            range(self.experts),
            range(self.zero),
            range(self.tensor),
            range(self.features),
        )
        return [_slice_dims(shape, cuts, (p, e, t, f, z)) for p, e, z, t, f in ranks]


def _slice_dims(
    shape: tuple[int, ...], cuts: list[tuple[int | None, int]], ranks: tuple[int, ...]
) -> Slices:
    """Splits dims into equal parts, one after another, and returns one part."""
    slices = [slice(0, size) for size in shape]
    for (dim, num), rank in zip(cuts, ranks, strict=True):
        if dim is not None:
            size = (slices[dim].stop - slices[dim].start) // num
            start = slices[dim].start + rank * size
            slices[dim] = slice(start, start + size)
    return tuple(slices)


UNSHARDED = ReplicaSharding()


def make_replica_sharding(
    scheme: Scheme, dims: Mapping[str, tuple[str, ...]]
) -> ReplicaSharding:
    """Returns how a scheme shards one copy."""
    size_of = _sizes_by_strategy(scheme)
    return ReplicaSharding(
        size_of.get(Tensor, 1),
        size_of.get(Zero, 1),
        dims,
        size_of.get(Pipeline, 1),
        size_of.get(Expert, 1),
        size_of.get(Features, 1),
    )


def _sizes_by_strategy(scheme: Scheme) -> dict[type, int]:
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    return {type(clause.strategy): sizes[clause.axis] for clause in scheme.parallelism}


def count_batch_parts(scheme: Scheme, has_variables: bool = False) -> int:
    """Returns the number of parts that a copy's shard of the batch is split into.

    Parts only matter for routing to experts, for devices that compress their own
    gradients, and for layers that write variables.

    Args:
        scheme: The scheme.
        has_variables: Whether the model has variables that are not parameters.
    """
    size_of = _sizes_by_strategy(scheme)
    strategies = [clause.strategy for clause in scheme.parallelism]
    if Expert in size_of:
        devices = size_of[Expert] * size_of.get(Zero, 1)
        in_stages = size_of.get(Pipeline, 1) > 1
        microbatches = [
            t.microbatches for t in strategies if isinstance(t, Pipeline) and in_stages
        ]
        return math.prod((devices, scheme.train.accumulate, *microbatches))
    is_coded = any(
        isinstance(term, Zero) and not isinstance(term.compression, NoCompression)
        for term in strategies
    )
    return size_of.get(Zero, 1) if is_coded or has_variables else 1


def order_microbatches(scheme: Scheme) -> list[int]:
    """Returns the microbatches of a device's share in the order of backward passes.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> from diamond.dsl.vocabulary import Parallel
        >>> stages = Parallel(Pipeline("gpipe", microbatches=3), "stage")
        >>> mesh = (Axis("stage", 2),)
        >>> order_microbatches(Scheme("s", mesh=mesh, parallelism=(stages,)))
        [2, 1, 0]
    """
    inner = [0]
    for clause in scheme.parallelism:
        term = clause.strategy
        if isinstance(term, Pipeline) and _sizes_by_strategy(scheme)[Pipeline] > 1:
            inner = list(range(term.microbatches))
            if term.schedule == "gpipe":
                inner.reverse()
    outer = range(scheme.train.accumulate)
    return [first * len(inner) + place for first in outer for place in inner]


def find_routing_groups(
    scheme: Scheme, batch: Mapping[str, Any]
) -> tuple[tuple[int, ...], ...] | None:
    """Returns the positions in a row that are routed together, one group per device.

    Returns None without routing, or if each device has whole rows. In a ring of N
    devices, device k has the chunks k and 2N-1-k of 2N; otherwise, it has chunk k of N.

    Example:
        >>> import numpy as np
        >>> from diamond.dsl.vocabulary import Axis
        >>> from diamond.dsl.vocabulary import Parallel
        >>> terms = Parallel(Expert(), "a"), Parallel(Sequence("ring"), "b")
        >>> scheme = Scheme("s", mesh=(Axis("a", 2), Axis("b", 2)), parallelism=terms)
        >>> find_routing_groups(scheme, {"x": np.zeros((4, 8))})
        ((0, 1, 6, 7), (2, 3, 4, 5))
    """
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    clauses = {type(clause.strategy): clause for clause in scheme.parallelism}
    sequence = clauses.get(Sequence)
    if Expert not in clauses or sequence is None or sizes[sequence.axis] == 1:
        return None
    num = sizes[sequence.axis]
    is_ring = getattr(sequence.strategy, "method", "") == "ring"
    tokens = len(next(iter(batch.values()))[0])
    size = tokens // (2 * num if is_ring else num)
    chunks = [tuple(range(start, start + size)) for start in range(0, tokens, size)]
    if not is_ring:
        return tuple(chunks)
    return tuple(chunks[k] + chunks[2 * num - 1 - k] for k in range(num))


def splits_examples(term: object) -> bool:
    """Whether the devices of a strategy take different examples."""
    return isinstance(term, Zero | Expert)


def flatten_dims(dims: Any, above: str = "") -> dict[str, tuple[str, ...]]:
    """Returns the names of the dims of each leaf, by the leaf's path.

    Example:
        >>> flatten_dims({"out": {"w": ("mlp", "embed")}})
        {'out/w': ('mlp', 'embed')}
    """
    if not isinstance(dims, dict):
        return {above: tuple(dims)} if above else {}
    return {
        path: names
        for key, child in dims.items()
        for path, names in flatten_dims(
            child, f"{above}/{key}" if above else key
        ).items()
    }


def take_slices(leaves: Leaves, cuts: tuple[Slices, ...]) -> Leaves:
    """Returns slices of some leaves."""
    return [leaf[cut] for leaf, cut in zip(leaves, cuts, strict=True)]


def put_slices(leaves: Leaves, cuts: tuple[Slices, ...], values: Leaves) -> None:
    """Writes values to slices of some leaves."""
    for leaf, cut, value in zip(leaves, cuts, values, strict=True):
        leaf[cut] = value
